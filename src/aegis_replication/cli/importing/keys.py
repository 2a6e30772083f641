"""Compare the lines of an import with the cluster's keys, and turn them into writes."""

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator
from typing import Final, Literal, TypeAlias

from aegis_replication._client.client import Client
from aegis_replication._client.coordination.lease_requests import is_tracking, scan_unleased
from aegis_replication._client.guards import Guards
from aegis_replication._client.sharding.topology import Topology
from aegis_replication.cli.reading import Line
from aegis_replication.errors import InvalidArgument
from aegis_replication.shard.map import Shard
from aegis_replication.state_machine.commands import KeyValue, Put, Store
from aegis_replication.state_machine.coordination import Select, Selection, WholeItem
from aegis_replication.state_machine.limits import TTL_MS_MAX

State: TypeAlias = Literal["missing", "differing", "equal", "not compared"]

EXPIRY_TOLERANCE_MS: Final = 1_000
"""A write can give a key only a ttl, so an imported key expires later than its line says, by the write's latency."""


class CurrentKeys:
    """Reads keys with their expiry. It doesn't make a cluster track expiry unless one of its shards already does."""

    def __init__(self, database: Client, topology: Topology, has_expiry: bool) -> None:
        self._database, self._topology, self._has_expiry = database, topology, has_expiry
        self._rechecking, self._is_rechecked = asyncio.Lock(), False

    @classmethod
    async def of(cls, database: Client) -> CurrentKeys:
        """Return the reader for the cluster of `database`."""
        topology = await database._dispatcher.topology("import")
        return cls(database, topology, await is_tracking(topology))

    async def note_expiry(self) -> None:
        """Record that the import has written a key with a ttl, which makes a cluster track expiry if it can."""
        async with self._rechecking:
            if not (self._has_expiry or self._is_rechecked):
                self._has_expiry, self._is_rechecked = await is_tracking(self._topology), True

    def scan(self, prefix: bytes) -> AsyncIterator[tuple[KeyValue, int]]:
        """Yield the unleased items with `prefix`, each with its `expires_ms`."""
        return scan_unleased(self._topology, prefix, self._database.scan(prefix=prefix), Counter())

    async def get(self, key: bytes) -> WholeItem | None:
        """Return the item at `key`, read linearizably."""
        if not self._has_expiry:
            found = await self._database.get(key, consistency="quorum")
            return None if found is None else WholeItem(found.value, found.version)
        span = key, key + b"\0"

        async def select(shard: Shard) -> Selection:
            """Read the key in one shard."""
            page: Selection = await self._topology.ask(shard, Select(*span))
            return page

        pages = await self._topology.each(select, span)
        return next((item for page in pages.values() for _, item in page.items), None)


def compare(line: Line, current: WholeItem | None) -> State:
    """Return how the cluster's item compares with `line`, in value, lease and expiry."""
    if current is None:
        return "missing"
    tolerance_ms = EXPIRY_TOLERANCE_MS if current.expires_ms and line.expires_ms else 0
    has_same_expiry = abs(current.expires_ms - line.expires_ms) <= tolerance_ms
    return "equal" if current.value == line.value and has_same_expiry and not current.lease else "differing"


def outlives(current: WholeItem, line: Line) -> bool:
    """Return whether the cluster's item can live longer than the expired or leased `line` allowed."""
    if line.is_leased:
        return not current.lease  # a restarted owner has another lease
    return not current.expires_ms or current.expires_ms > line.expires_ms + EXPIRY_TOLERANCE_MS


def ttl_of(line: Line) -> float | None:
    """Return the seconds until `line` expires, or None if it is permanent. Raises InvalidArgument."""
    if line.expires_ms and line.expires_ms > time.time() * 1000 + TTL_MS_MAX:
        raise InvalidArgument(f"expires_ms of {quoted(line.key)} is over 100 years away: omit it for a permanent key")
    return max(line.expires_ms / 1000 - time.time(), 0.001) if line.expires_ms else None


def put_of(line: Line) -> Put | Store:
    """Return the operation that writes `line` with its expiry."""
    return Guards().put(line.key, line.value, ttl_of(line), None)


def quoted(key: bytes) -> str:
    """Return the start of `key` for a message."""
    return repr(key[:200].decode(errors="backslashreplace"))
