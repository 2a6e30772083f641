"""The reads of one lookup outside a transaction or snapshot."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

from aegis_replication._client.arguments import seconds_until
from aegis_replication._client.collections.indexes.layout import IndexSet, StoredIndex
from aegis_replication._client.collections.indexes.records import FEW_KEYS, LINEARIZABLE, read_first
from aegis_replication._client.collections.indexes.statuses import learn_status, status_key_beside
from aegis_replication._client.rpc.levels import ReadOptions
from aegis_replication._client.sharding.snapshot import Snapshot
from aegis_replication._client.spans import range_query
from aegis_replication.errors import DiskFull
from aegis_replication.state_machine.commands import (
    Get,
    KeyValue,
)
from aegis_replication.state_machine.message import Span


class LookupReads:
    """Linearizable reads through the client, which share a deadline. Each `get_many` also updates `status`."""

    def __init__(self, indexes: IndexSet, index: StoredIndex, timeout: float | None) -> None:
        self.indexes, self._index, self.client = indexes, index, indexes.client
        self.deadline: float = self.client._deadline(timeout)
        self.status_key: bytes = self.client._random.choice(index.status_keys)
        self.status: bytes | None = None

    @property
    def seconds(self) -> float:
        """The timeout of the next request."""
        return seconds_until(self.deadline)

    @property
    def may_be_local(self) -> bool:
        """Whether an embedded node may answer gets without a request."""
        return bool(self.client._may_be_local(LINEARIZABLE))

    def choose_status_key(self, beside: bytes) -> None:
        """Use a status key in the shard of the key `beside`, if that shard has one."""
        self.status_key = status_key_beside(self.indexes, self._index, [beside])

    def learn_status(self) -> None:
        """Remember `status` for later calls, and start a repair if the index needs one."""
        learn_status(
            self.indexes, self._index, None if self.status is None else KeyValue(self.status_key, self.status, 0)
        )

    async def get(self, key: bytes, options: ReadOptions = LINEARIZABLE) -> KeyValue | None:
        """Read one key."""
        item = await self.client._read(Get(key), options, self.seconds)
        return None if item is None else KeyValue(key, item.value, item.version)

    async def get_entry(self, key: bytes) -> tuple[KeyValue | None, bool]:
        """Read one entry, and also return whether `status` is of the same moment. That takes a single shard."""
        if (shards := self.client._routes.map) is not None:
            self.choose_status_key(key)
            if shards.shard_for_key(key) is not shards.shard_for_key(self.status_key):
                return await self.get(key), False
        return (await self.get_many([key]))[0], self.client._routes.map is shards

    async def list(self, *, start: bytes, end: bytes | None, limit: int, cursor: bytes | None, reverse: bool) -> Any:
        """Read one page."""
        query = range_query((start, end), limit, reverse, cursor)
        return await self.client._read(query, LINEARIZABLE, self.seconds)

    async def get_many(self, keys: Sequence[bytes]) -> Any:
        """Read the status key, and `keys`; only the first of them if their values are large."""
        names, seconds = [self.status_key, *keys], self.seconds
        if len(keys) <= FEW_KEYS:
            status, *found = await self.client._get_many(names, LINEARIZABLE, seconds)
        else:
            status, *found = await read_first(self.client, names, seconds)
        self.status = status.value if status else None
        return found

    def spans_shards(self, span: Span) -> bool:
        """Return whether a read of `span` goes to several shards."""
        return self.client._routes.map is not None and len(self.client._key_router.layout.ids_of_range(*span)) > 1

    @asynccontextmanager
    async def snapshot(self, *spans: Span) -> AsyncIterator[Snapshot]:
        """Open a snapshot of `spans`, whose reads end at the deadline."""
        client, deadline = self.client, self.deadline
        view = Snapshot(
            client._on_layout, client._write, (b"", None), seconds_until(deadline), parts=spans, deadline=deadline
        )
        try:
            async with view:
                yield view
        except DiskFull as error:
            error.args = (f"unlike other reads, this lookup needs a write to the log, for a snapshot: {error}",)
            raise
