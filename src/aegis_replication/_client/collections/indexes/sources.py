"""The interfaces of the client and of the readers that the index code uses, and the reader of live data."""

from collections.abc import Awaitable, Callable, Sequence
from functools import cached_property
from typing import Final, Protocol, cast

from aegis_replication._client.arguments import async_form, seconds_until
from aegis_replication._client.base import ClientBase
from aegis_replication._client.dispatcher import Dispatcher
from aegis_replication._client.rpc.levels import QUORUM, READ_OPTIONS, ReadOptions
from aegis_replication._client.sharding.layouts import Layout
from aegis_replication._client.spans import range_query
from aegis_replication._client.transactions.attempt import Found
from aegis_replication._client.transactions.transaction import Transaction
from aegis_replication.state_machine.commands import Count, Get, KeyValue, Page

LINEARIZABLE: Final = READ_OPTIONS[QUORUM]


class Transactions(Protocol):
    """The public methods of an async client that run transactions."""

    def transaction(self, *, timeout: float | None = None) -> Transaction: ...
    async def transact[Result](self, work: Callable[[Transaction], Awaitable[Result]]) -> Result: ...


class IndexClient:
    """The parts of an async or blocking client that collections use: its transactions and its dispatcher."""

    def __init__(self, client: object) -> None:
        self.transactions: Transactions = async_form(client)

    @cached_property
    def dispatcher(self) -> Dispatcher:
        """The client's dispatcher. A collection without indexes also accepts a substitute for a client, with none."""
        return cast(ClientBase, self.transactions)._dispatcher


def layout_of(dispatcher: Dispatcher) -> Layout | None:
    """Return the shards as `dispatcher` knows them; None without shards."""
    return None if dispatcher.routes.map is None or dispatcher.key_router is None else dispatcher.key_router.layout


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
        item = await self.client.dispatcher.read(Get(key), options, self.timeout)
        return None if item is None else KeyValue(key, item.value, item.version)

    async def get_many(self, keys: Sequence[bytes]) -> Found:
        """Read several keys."""
        return await self.client.dispatcher.get_many([*keys], LINEARIZABLE, self.timeout) if keys else []

    async def count(self, *, start: bytes, end: bytes | None) -> int:
        """Count the keys of a range."""
        return int(await self.client.dispatcher.read(Count(start, end), LINEARIZABLE, self.timeout))

    async def end_of_keys(self, *, start: bytes, end: bytes | None) -> bytes | None:
        """Return the lowest end of a range that includes all of its present keys; `end` if it has none."""
        page = await self.list(start=start, end=end, limit=1, reverse=True)
        return page.items[0].key + b"\0" if page.items else end

    async def list(
        self, *, start: bytes, end: bytes | None, limit: int, cursor: bytes | None = None, reverse: bool = False
    ) -> Page:
        """Read one page."""
        query = range_query((start, end), limit, reverse, cursor)
        page: Page = await self.client.dispatcher.read(query, LINEARIZABLE, self.timeout)
        return page
