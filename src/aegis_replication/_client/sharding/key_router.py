"""The interface through which a client reaches keys, with or without shards, and the loops that follow splits."""

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Protocol, TypeAlias

from aegis_replication._base.ids import DATA_GROUP
from aegis_replication._base.loop_thread import page_items
from aegis_replication._client.arguments import Result, deadline_in, seconds_until
from aegis_replication._client.rpc.calls import ShardSplit
from aegis_replication._client.rpc.groups import Group
from aegis_replication._client.rpc.levels import ReadOptions
from aegis_replication._client.sharding.layouts import Layout
from aegis_replication._client.spans import cursor_after, resumed
from aegis_replication._client.transactions.unresolved import UnsettledTransactions
from aegis_replication._core.transactions.commands import TransactionId
from aegis_replication.errors import ProtocolError
from aegis_replication.shard.map import Shard, ShardMap
from aegis_replication.state_machine._instances.messages import QueryInstance
from aegis_replication.state_machine.commands import Count, Get, KeyValue, Range
from aegis_replication.state_machine.message import Message

KeyQuery: TypeAlias = Get | QueryInstance | Range | Count
"""The queries that a KeyRouter can route, and whose replies from several shards it can merge."""


class KeyRouter(Protocol):
    """Sends each read and write to the groups that hold its keys. `name` overrides a request's name in errors."""

    @property
    def layout(self) -> Layout:
        """The newest known layout."""

    async def after_split(self, shard: Shard, name: str, deadline: float) -> Layout:
        """Return a layout in which `shard` has split. Raises Unavailable at `deadline`."""

    async def read(self, query: KeyQuery, options: ReadOptions | None, seconds: float) -> Any:
        """Run a query, and return its result."""

    async def get_many(
        self, keys: list[bytes], options: ReadOptions | None, seconds: float, name: str = ""
    ) -> list[KeyValue | None]:
        """Return the items of `keys`, in their order."""

    async def write(self, command: Message, consistency: str | None, seconds: float, name: str = "") -> Any:
        """Execute a command, and return its result."""

    async def unsettled(self, only: TransactionId | None, seconds: float) -> UnsettledTransactions:
        """Return all unsettled cross-shard transactions, or `only` one."""

    async def resolve(self, transaction: TransactionId, seconds: float) -> bool | None:
        """Resolve a cross-shard transaction now, and return whether it committed; None if it isn't unsettled."""

    async def close(self) -> None:
        """Release the locks of this client's last transactions."""


class SingleGroupRouter:
    """The KeyRouter of a cluster without shards. Its layout has one shard, which never splits."""

    def __init__(self, group: Group) -> None:
        self.layout = Layout(ShardMap("range", [Shard(DATA_GROUP)]), {DATA_GROUP: group})
        self.read, self.get_many, self.write = group.read, group.get_many, group.write

    async def after_split(self, shard: Shard, name: str, deadline: float) -> Layout:
        """Raise ProtocolError."""
        raise ProtocolError(f"{name}: a node has reported a split, but the cluster has no shards")

    async def unsettled(self, only: TransactionId | None, seconds: float) -> UnsettledTransactions:
        """Return an empty result: a single group commits each transaction in one step."""
        return UnsettledTransactions()

    async def resolve(self, transaction: TransactionId, seconds: float) -> bool | None:
        """Return None, because no transaction is ever unsettled."""
        return None

    async def close(self) -> None:
        """Do nothing, because no transaction holds locks."""


async def retry_on_split(
    router: KeyRouter, attempt: Callable[[Layout, float], Awaitable[Result]], seconds: float
) -> Result:
    """Return `attempt(layout, seconds_left)`. After ShardSplit, which means no effect, retry with a newer layout."""
    layout, deadline = router.layout, deadline_in(seconds)
    while True:
        try:
            return await attempt(layout, seconds)
        except ShardSplit as split:
            layout = await router.after_split(layout.map[split.shard], split.what, deadline)
        seconds = seconds_until(deadline)


async def scan_range(
    router: KeyRouter,
    query: Range,
    options: ReadOptions | None,
    seconds: float,
    make_query: Callable[[Range], Message] = lambda page: page,
) -> AsyncIterator[KeyValue]:
    """Yield all items of a range, fetching about `query.limit` at a time. Each fetch may take `seconds`.

    `make_query` returns the query to send for each page. Its result must be a Page.
    """
    layout = router.layout
    merge = layout.merge_for(query)
    while not merge.is_done:
        deadline = deadline_in(seconds)
        queries = {shard: make_query(page) for shard, page in merge.requests(query.limit).items()}
        try:
            items = merge.add(await layout.read_each(queries, options, deadline))
        except ShardSplit as split:
            layout = await router.after_split(layout.map[split.shard], split.what, deadline)
            merge = layout.merge_for(query)
        else:
            query = resumed(query, cursor_after(query, items[-1].key)) if items else query
            for item in page_items(items):
                yield item
