"""Write the concurrent lines of an import in batches, which cost the cluster much less than a put for each."""

import asyncio
from collections import defaultdict
from typing import Final, NamedTuple

from aegis_replication._base.ids import GroupId
from aegis_replication._client.client import Client
from aegis_replication._client.sharding.topology import Topology
from aegis_replication.cli.importing.keys import put_of, ttl_of
from aegis_replication.cli.reading import Line
from aegis_replication.errors import InvalidArgument, PermissionDenied

LINE_BYTES_MAX: Final = 2048
"""A larger key and value are written alone. With the limit of --in-flight, this bounds the size of a batch."""


class _Batch(NamedTuple):
    """Lines for one shard, and whether they were written together. The future is cancelled if the write fails."""

    lines: list[Line]
    is_written: asyncio.Future[bool]


class BatchedPuts:
    """Joins concurrent puts of different keys. Each shard has one batch under way, while the next one fills."""

    def __init__(self, database: Client, topology: Topology) -> None:
        self._database, self._topology = database, topology
        self._filling: dict[GroupId, _Batch] = {}
        self._turns = defaultdict[GroupId, asyncio.Lock](asyncio.Lock)

    async def put(self, line: Line) -> None:
        """Write `line` with its expiry. A line that the cluster refuses raises the error of its own put.

        Any other error of a batch is raised for its first line, and cancels the calls for the others.
        """
        if len(line.key) + len(line.value) <= LINE_BYTES_MAX:
            shard = self._topology.layout.id_of(line.key)
            if batch := self._filling.get(shard):
                batch.lines.append(line)
            if await (batch.is_written if batch else self._lead(shard, line)):
                return
        await self._database.put(line.key, line.value, ttl=ttl_of(line))

    async def _lead(self, shard: GroupId, first: Line) -> bool:
        """Begin a batch, send it in its turn, and return whether it was written."""
        batch = self._filling[shard] = _Batch([first], asyncio.get_running_loop().create_future())
        try:
            async with self._turns[shard]:
                await asyncio.sleep(0)  # the callers of the previous batch add their next lines
                del self._filling[shard]
                is_written = len(batch.lines) > 1 and await self._write(batch.lines)
            if not batch.is_written.cancelled():
                batch.is_written.set_result(is_written)
            return is_written
        finally:
            batch.is_written.cancel()

    async def _write(self, lines: list[Line]) -> bool:
        """Write all `lines` and return True, or none if the cluster refuses one."""
        try:
            return bool(await self._database.write_batch(map(put_of, lines)))
        except InvalidArgument, PermissionDenied:
            return False
