"""The protocols of the client and of the readers that the index code uses, and the reader of live data."""

from collections.abc import Awaitable, Callable, Sequence
from random import Random
from typing import Any, Final, Protocol

from aegis_replication._client.arguments import Result, seconds_until
from aegis_replication._client.indexed_ranges import IndexedRanges
from aegis_replication._client.rpc.exchange import Exchange
from aegis_replication._client.rpc.groups import Group
from aegis_replication._client.rpc.levels import QUORUM, READ_OPTIONS, ReadOptions
from aegis_replication._client.rpc.routes import RouteTable
from aegis_replication._client.sharding.keyspace import OnLayout
from aegis_replication._client.sharding.layouts import Layout
from aegis_replication._client.sharding.shards import KeyQuery, ShardedRouter
from aegis_replication._client.sharding.topology import Topology
from aegis_replication._client.spans import range_query
from aegis_replication._client.transactions.attempt import Found
from aegis_replication._client.transactions.transaction import Transaction
from aegis_replication.state_machine.commands import Count, Get, KeyValue, Page
from aegis_replication.state_machine.message import Message

LINEARIZABLE: Final = READ_OPTIONS[QUORUM]


class IndexClient(Protocol):
    """The part of an async client that collections use internally. `ClientBase` describes its members."""

    _exchange: Exchange
    _indexed: IndexedRanges
    _key_router: ShardedRouter | None
    _random: Random
    _routes: RouteTable
    _takes_rewrites: bool
    _unsharded: Group

    @property
    def _on_layout(self) -> OnLayout: ...
    def _seconds(self, timeout: float | None) -> float: ...
    def _deadline(self, timeout: float | None) -> float: ...
    def _may_be_local(self, options: ReadOptions | None) -> bool: ...
    async def _route(self, request: object, timeout: float | None) -> tuple[ShardedRouter, float]: ...
    async def _topology(self, name: str, timeout: float | None = None) -> Topology: ...
    async def _write_if_supported(
        self, command: Message, consistency: str | None, timeout: float | None, *, name: str
    ) -> Any: ...
    async def _write(
        self, command: Message, consistency: str | None, timeout: float | None, *, name: str = ""
    ) -> Any: ...
    async def _read(self, query: KeyQuery, options: ReadOptions | None, timeout: float | None) -> Any: ...
    async def _get_many(self, names: list[bytes], options: ReadOptions | None, timeout: float | None) -> Found: ...
    async def _read_locally(
        self, query: Any, keys: list[bytes], options: ReadOptions | None, timeout: float | None
    ) -> bytes | None: ...
    def transaction(self, *, timeout: float | None = None) -> Transaction: ...
    async def transact(self, work: Callable[[Transaction], Awaitable[Result]]) -> Result: ...


class BlockingClient(Protocol):
    """A client of the blocking API."""

    @property
    def _inner(self) -> IndexClient: ...


def layout_of(client: IndexClient) -> Layout | None:
    """Return the shards as `client` knows them; None without shards."""
    return None if client._routes.map is None or client._key_router is None else client._key_router.layout


class Keys(Protocol):
    """Reads keys: a transaction, a snapshot or LiveReads."""

    async def get_many(self, keys: Sequence[bytes], /) -> Sequence[KeyValue | None]: ...


class Source(Keys, Protocol):
    """Reads keys and ranges: a transaction, a snapshot or LiveReads."""

    async def get(self, key: bytes, /) -> KeyValue | None: ...
    async def count(self, *, start: bytes, end: bytes | None) -> int: ...
    async def list(
        self, *, start: bytes, end: bytes | None, limit: int, cursor: bytes | None = None, reverse: bool = False
    ) -> Page: ...


class LiveReads:
    """A Source that reads from the leaders. The reads share `deadline`; without one, each has the client's timeout."""

    def __init__(self, client: IndexClient, deadline: float | None = None) -> None:
        self.client, self.deadline = client, deadline

    @property
    def timeout(self) -> float | None:
        """The timeout of the next request."""
        return None if self.deadline is None else seconds_until(self.deadline)

    async def get(self, key: bytes, options: ReadOptions = LINEARIZABLE) -> KeyValue | None:
        """Read one key."""
        item = await self.client._read(Get(key), options, self.timeout)
        return None if item is None else KeyValue(key, item.value, item.version)

    async def get_many(self, keys: Sequence[bytes]) -> Found:
        """Read several keys."""
        return await self.client._get_many([*keys], LINEARIZABLE, self.timeout) if keys else []

    async def count(self, *, start: bytes, end: bytes | None) -> int:
        """Count the keys of a range."""
        return int(await self.client._read(Count(start, end), LINEARIZABLE, self.timeout))

    async def list(
        self, *, start: bytes, end: bytes | None, limit: int, cursor: bytes | None = None, reverse: bool = False
    ) -> Page:
        """Read one page."""
        query = range_query((start, end), limit, reverse, cursor)
        page: Page = await self.client._read(query, LINEARIZABLE, self.timeout)
        return page
