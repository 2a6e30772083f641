"""The base class of `Client` and its feature classes: connections, the default timeout, and the routing of keys."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from random import Random
from typing import Any, Final
from weakref import WeakValueDictionary

from aegis_replication._base.forks import notice_fork
from aegis_replication._base.ids import GroupId
from aegis_replication._base.short_paths import move_to_loop, running_loop
from aegis_replication._client.arguments import Result, deadline_in, seconds_of, seconds_until
from aegis_replication._client.held_jobs import HeldJobs
from aegis_replication._client.indexed_ranges import IndexedRanges
from aegis_replication._client.rpc.address_book import AddressBook, ClusterIdentity
from aegis_replication._client.rpc.calls import ShardSplit
from aegis_replication._client.rpc.dialing import Dialer
from aegis_replication._client.rpc.direct import DirectCalls
from aegis_replication._client.rpc.exchange import Exchange
from aegis_replication._client.rpc.groups import Group
from aegis_replication._client.rpc.levels import QUORUM, READ_OPTIONS, UNCONFIRMED, ReadOptions, check_write_level
from aegis_replication._client.rpc.links import Connector
from aegis_replication._client.rpc.locators import UNSHARDED, HomeLocator, ShardLocator, UnshardedLocator
from aegis_replication._client.rpc.polls import Polls
from aegis_replication._client.rpc.replicas import Replicas
from aegis_replication._client.rpc.routes import RouteTable
from aegis_replication._client.rpc.tokens import Login
from aegis_replication._client.sharding.key_router import retry_on_split
from aegis_replication._client.sharding.layouts import Layout
from aegis_replication._client.sharding.shards import KeyQuery, ShardedRouter
from aegis_replication._client.sharding.topology import Topology
from aegis_replication._client.transactions.own_writes import RUNNING, note_write
from aegis_replication._core.consensus.peer_info import JOINS_RECORDS
from aegis_replication.errors import InvalidCommand, PermissionDenied
from aegis_replication.shard.map import Shard
from aegis_replication.state_machine.commands import Get, KeyValue
from aegis_replication.state_machine.message import Message

UNSUPPORTED_SECONDS: Final = 1.0
"""For how long a client presumes that a cluster still lacks the entry format that it has just lacked."""


class ClientBase:
    """The state and the internal requests that all features of a client share."""

    def __init__(self, dialer: Dialer, endpoints: Iterable[str], timeout: float, login: Login, random: Random) -> None:
        self.timeout = seconds_of(timeout)
        self._login, self._random = login, random
        self._connector = Connector(dialer, ClusterIdentity(), login.log_in)
        self._indexed = IndexedRanges()
        self._takes_rewrites = False  # whether the cluster is known to have the entry format for Rewrite
        self._unsupported_until = 0.0  # in event loop time; see `_write_if_supported`
        self._assemble(AddressBook(endpoints))

    def _assemble(self, addresses: AddressBook) -> None:
        """Create the parts that belong to one process: connections, sessions and routes."""
        self._exchange = Exchange(self._connector, addresses)
        self._replicas = Replicas(self._exchange, self._random)
        self._polls = Polls(self._exchange, self._random)
        self._routes = RouteTable(self._exchange, self._random)
        self._home = Group(self._exchange, self._replicas, HomeLocator(self._exchange), self._random)
        locator = UnshardedLocator(self._exchange, self._routes)
        # Calls on keys go directly to this group while there is no shard map, which saves the router's work.
        self._unsharded = Group(self._exchange, self._replicas, locator, self._random)
        open_channel = getattr(self._connector.dialer, "open_channel", None)  # only some dialers have channels
        self._direct = DirectCalls(self._exchange, open_channel and partial(open_channel, self._login))
        self._key_router: ShardedRouter | None = None  # None: no node has reported yet whether there are shards
        self._queue_clocks: dict[bytes, Any] = {}  # by prefix, the least recently used first
        self._claimers = WeakValueDictionary[tuple[bytes, int], Any]()  # kept alive by their callers and tasks
        self._held_jobs = HeldJobs()

    def _seconds(self, timeout: float | None) -> float:
        """Return the validated `timeout` of a call, or the client's default for None.

        Calls begin with this, so it also gives a forked child its own parts before a call refers to any.
        """
        notice_fork()
        return self.timeout if timeout is None else seconds_of(timeout)

    def _deadline(self, timeout: float | None) -> float:
        """Return the deadline, in event loop time, of a call that starts now."""
        return deadline_in(self._seconds(timeout))

    # --- routing ---

    async def _route(self, request: object, timeout: float | None) -> tuple[ShardedRouter, float]:
        """Return the router, and the seconds left for the call `request`. The first call fetches the shard map."""
        seconds = self._seconds(timeout)
        if self._key_router is None or (self._routes.map is None and self._exchange.links.is_sharded):
            await move_to_loop()
            seconds = await self._routes.fetch(request, seconds)
        if self._key_router is None:  # a concurrent call may have created it meanwhile
            self._key_router = ShardedRouter(self._routes, self._new_group)
        return self._key_router, seconds

    def _new_group(self, shard: Shard) -> Group:
        """Return a Group for one generation of `shard`."""
        if shard is UNSHARDED:
            return self._unsharded
        return Group(self._exchange, self._replicas, ShardLocator(self._exchange, self._routes, shard), self._random)

    def _direct_group(self, router: ShardedRouter, request: Message) -> Group | None:
        """Return the group of a request that has begun off the loop, if it is to go through `DirectCalls`."""
        if not self._direct.admit():
            return None
        return self._unsharded if self._routes.map is None else router.known_group(request)

    def _may_be_local(self, options: ReadOptions | None) -> bool:
        """Return False: only an embedded database can answer a read without a request."""
        return False

    async def _read_locally(
        self, query: Any, keys: list[bytes], options: ReadOptions | None, timeout: float | None
    ) -> bytes | None:
        """Return None. An embedded database returns the reply body of a query on `keys`, if it needs no request."""
        return None

    def _offers_unconfirmed(self) -> bool:
        """Return whether the nodes are known to answer GetWithTerm, and a confirmed read would need a request."""
        if self._key_router is None or self._may_be_local(READ_OPTIONS[QUORUM]):
            return False
        return self._exchange.links.all_support(JOINS_RECORDS)

    # --- requests ---

    async def _write(self, command: Message, consistency: str | None, timeout: float | None, *, name: str = "") -> Any:
        """Execute a command, and return its result. `name` overrides its description in errors."""
        if consistency is not None:
            check_write_level(consistency)
        seconds = self._seconds(timeout)
        if (router := self._key_router) is None:
            router, seconds = await self._route(name or command, seconds)
        if running_loop() is None:
            group = self._direct_group(router, command)
            if group and not group.is_level_all(consistency) and not RUNNING.get():
                try:
                    return await self._direct.write(group, command, consistency, seconds, name)
                except ShardSplit as split:
                    seconds = seconds_until(split.deadline)
            await move_to_loop()
        if attempts := RUNNING.get():
            seconds = await note_write(attempts, self._write, command, seconds)
        if self._routes.map is None:
            try:
                return await self._unsharded.write(command, consistency, seconds, name)
            except ShardSplit as split:
                seconds = await _wait_for_shards(router, split)
        return await router.write(command, consistency, seconds, name)

    async def _write_if_supported(
        self, command: Message, consistency: str | None, timeout: float | None, *, name: str
    ) -> Any:
        """Execute a command as `_write` does. If the cluster can't take it, write nothing and return None."""
        if self._key_router is None:  # only a connection tells what the nodes support
            _, timeout = await self._route(name or command, timeout)
        links = self._exchange.links
        if not links.all_have_format(command.format_lowest) or deadline_in(0) < self._unsupported_until:
            return None
        try:
            return await self._write(command, consistency, timeout, name=name)
        except InvalidCommand:
            self._unsupported_until = deadline_in(UNSUPPORTED_SECONDS)
        except PermissionDenied:  # a node also denies a user the commands that it doesn't know
            if links.all_have_format(command.format_lowest):
                raise
        return None

    async def _read(self, query: KeyQuery, options: ReadOptions | None, timeout: float | None) -> Any:
        """Run a query, and return its result."""
        seconds = self._seconds(timeout)
        if (router := self._key_router) is None:
            router, seconds = await self._route(query, seconds)
        if running_loop() is None:
            group = self._direct_group(router, query) if type(query) is Get else None
            if group and (options or READ_OPTIONS.get(self._exchange.consistency_level)) == READ_OPTIONS[QUORUM]:
                try:
                    return await self._direct.read(group, query, seconds)
                except ShardSplit as split:
                    seconds = seconds_until(split.deadline)
            await move_to_loop()
        if self._routes.map is None:
            try:
                return await self._unsharded.read(query, options, seconds)
            except ShardSplit as split:
                seconds = await _wait_for_shards(router, split)
        return await router.read(query, options, seconds)

    async def _get_many(
        self, names: list[bytes], options: ReadOptions | None, timeout: float | None, *, name: str = "get many"
    ) -> list[KeyValue | None]:
        """Return the items of the keys `names`, in their order. `name` is used in errors."""
        router, seconds = await self._route(name, timeout)
        await move_to_loop()
        if self._routes.map is None:
            try:
                return await self._unsharded.get_many(names, options, seconds, name)
            except ShardSplit as split:
                seconds = await _wait_for_shards(router, split)
        return await router.get_many(names, options, seconds, name)

    async def _ask_leaders(
        self, layout: Layout, queries: Mapping[GroupId, Message], is_confirmed: bool, seconds: float, name: str
    ) -> dict[GroupId, Any]:
        """Send the leader of each shard its query, and return the results by shard. A single query may be direct."""
        if running_loop() is None and len(queries) == 1 and self._direct.admit():
            [(shard, query)] = queries.items()
            return {shard: await self._direct.read(layout.groups[shard], query, seconds, name, is_confirmed)}
        await move_to_loop()
        options = READ_OPTIONS[QUORUM] if is_confirmed else UNCONFIRMED
        return await layout.read_each(queries, options, deadline_in(seconds), name)

    async def _on_layout(
        self, attempt: Callable[[Layout, float], Awaitable[Result]], timeout: float | None, name: str
    ) -> Result:
        """Return `attempt(layout, seconds)`, repeating it after a split. `name` is used in errors."""
        router, seconds = await self._route(name, timeout)
        return await retry_on_split(router, attempt, seconds)

    async def _topology(self, name: str, timeout: float | None = None) -> Topology:
        """Return a Topology, through which the operation `name` addresses individual shards."""
        router, _ = await self._route(name, timeout)
        return Topology(self._exchange, self._polls, router, name, self._seconds(timeout))


async def _wait_for_shards(router: ShardedRouter, split: ShardSplit) -> float:
    """Fetch the first map of a cluster that has gained shards. Return the seconds left for the call of `split`."""
    await router.after_split(UNSHARDED, split.what, split.deadline)
    return seconds_until(split.deadline)
