"""The client of a cluster. Every call finds the leader, is safe to repeat, and ends in time."""

import asyncio
import sys
import warnings
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from functools import cached_property, partial
from random import Random
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, TypeAlias  # noqa: TID251  # objects are imported at first use

import msgspec

from aegis_replication._base.arguments import several
from aegis_replication._base.forks import in_children, keep_inherited
from aegis_replication._base.ids import DATA_GROUP, GroupId, NodeId
from aegis_replication._client.admin.backup import BackupClient
from aegis_replication._client.admin.users import UsersClient
from aegis_replication._client.arguments import (
    LEADER,
    TIMEOUT_SECONDS,
    Result,
    Text,
    awaitable_result,
    key_range,
    page_limit,
    seconds_of,
    seconds_until,
    value_bytes,
    whole,
)
from aegis_replication._client.batch import WriteBatch
from aegis_replication._client.machines import MachineProxy, marked
from aegis_replication._client.rpc.address_book import AddressBook
from aegis_replication._client.rpc.calls import Refusal
from aegis_replication._client.rpc.endpoints import parse_endpoints
from aegis_replication._client.rpc.exchange import ASK_SECONDS, Exchange
from aegis_replication._client.rpc.groups import Group
from aegis_replication._client.rpc.identity import ClusterIdentity
from aegis_replication._client.rpc.levels import Reading, check_writing, reading_of
from aegis_replication._client.rpc.links import Connector, Dialer
from aegis_replication._client.rpc.local_ports import CLIENT_HELLO
from aegis_replication._client.rpc.locators import HomeLocator, ShardLocator
from aegis_replication._client.rpc.replicas import Replicas
from aegis_replication._client.rpc.routes import RouteTable
from aegis_replication._client.rpc.statuses import NodeStatus as NodeStatus
from aegis_replication._client.rpc.statuses import ask_statuses
from aegis_replication._client.rpc.tokens import Login
from aegis_replication._client.sharding.shards import Shards
from aegis_replication._client.transactions.transaction import Transaction
from aegis_replication._client.transactions.unresolved import UnsettledTransactions
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.management import (
    ManagementRequest,
    SetNodeState,
    ShardOverview,
    decode_overview,
    encode_management,
)
from aegis_replication._core.transactions.commands import parse_id
from aegis_replication.errors import ConfigError, InvalidArgument, InvalidCommand
from aegis_replication.shard.map import Shard, ShardMap
from aegis_replication.state_machine._user.api import COMMAND_KIND, QUERY_KIND, StateMachine, call
from aegis_replication.state_machine.commands import (
    Batch,
    BatchResult,
    Command,
    CompareAndSet,
    Condition,
    Count,
    Delete,
    DeleteRange,
    Get,
    Increment,
    Item,
    KeyValue,
    Operation,
    Page,
    Put,
    Range,
    Swap,
    Take,
    decode_result,
    text_key,
)
from aegis_replication.transport.client_connection import ClientConnection, OnLost, OnReplies, connect_tcp
from aegis_replication.transport.kinds import TransportKind, check_kind, kind_of
from aegis_replication.transport.tls import Credentials, Tls, load_credentials

if TYPE_CHECKING:
    from aegis_replication._client.objects.calls import ObjectCalls
    from aegis_replication._client.objects.handle import ObjectHandle

NamesAndTypes: TypeAlias = list[tuple[str, str]]
Found: TypeAlias = list[KeyValue | None]


def connect(
    addresses: str,
    *,
    cluster: str = "",
    timeout: float = TIMEOUT_SECONDS,
    tls: Tls | None = None,
    token: str = "",
    insecure: bool = False,
) -> "Client":
    """Return a client of the cluster whose nodes listen at `addresses`, such as "aegis://n1:7480,n2:7480".

        async with aegis.connect("aegis://n1:7480,n2:7480") as db:
            await db.put("greeting", "hello")

    One address is enough, since the cluster names the other nodes; with several, one of them may be down. Without a
    port, 7480 is taken. "grpc://" is for nodes that speak gRPC. Nothing is sent before the first call.

    * `cluster`: the cluster's name. Calls raise Refused when the nodes belong to another one. "": any cluster.
    * `timeout`: seconds that a call may take which names no `timeout` itself.
    * `tls`: the client's certificate, as `Tls("certs/alice.crt")`. Without it connections are plain.
    * `token`: a user's token, for a cluster that has users. It goes before the name in a certificate.
    * `insecure=True`: send the token to other machines although TLS isn't required.

    Raises InvalidArgument when `addresses` can't be read, and ConfigError when the files of `tls` can't be used.
    """
    endpoints = parse_endpoints(addresses)
    dialer = TcpDialer(cluster, load_credentials(tls), kind=kind_of(addresses))
    client = Client(dialer, endpoints, timeout=timeout, login=Login(token, tls, insecure=insecure))
    client._closes_when_collected = True
    return client


class TcpDialer:
    """Connects a client to nodes over TCP, or gRPC on it. Nodes of another `cluster` refuse it; "": any cluster."""

    def __init__(
        self, cluster: str = "", credentials: Credentials | None = None, *, kind: TransportKind = "tcp"
    ) -> None:
        self.kind = kind
        self._credentials = credentials
        self._hello = msgspec.structs.replace(CLIENT_HELLO, cluster=cluster)

    async def dial(self, address: str, *, timeout: float, on_replies: OnReplies, on_lost: OnLost) -> ClientConnection:
        """Return a connection to the node at `address`. Raises Unavailable, Refused or ProtocolError."""
        return await connect_tcp(
            address,
            self._hello,
            timeout=timeout,
            on_replies=on_replies,
            on_lost=on_lost,
            credentials=self._credentials,
            kind=self.kind,
        )


class Client(UsersClient, BackupClient):
    """A client of one cluster: its keys and values, its members, and its backups.

    `connect`, `open` and `LocalCluster.client` make one. Any number of tasks of one event loop may use it at a time.

        version = await db.put("greeting", "hello")
        found = await db.get("greeting")  # KeyValue(key=b'greeting', value=b'hello', version=1)

    Keys and values are bytes, or text, which is stored as UTF-8. A key's version is the number of the write that set
    it, counted over all keys; 0 stands for a key that is absent.

    In a sharded cluster each shard counts its own versions. A call over several shards is current in each of them, but
    not of one moment. Batches and transactions are atomic over any shards.

    Every call takes `timeout=` in seconds; without it, the client's own counts. Until then the client looks for the
    leader, follows it when it changes, and repeats what was refused or lost. No write is applied twice by that.

    Errors that any call may raise:

    * `InvalidArgument`, also in the forms `LimitExceeded` and `InvalidCommand`: correct the arguments.
    * `Unavailable`: no node leads, or none can be reached. The call had no effect.
    * `Overloaded`, `DiskFull`: the nodes had no room for the call until it timed out. It had no effect.
    * `OutcomeUnknown`: a write was sent, and no answer came in time. It may have been applied, or may still be: its
      `settle()` finds out. A write that you cancel yourself is in the same state.
    * `DeadlineExceeded`: a read was sent, and no answer came in time.
    * `Refused`: the nodes don't serve this client, and say why, or they belong to another cluster than at first.
    * `Unauthenticated`, `PermissionDenied`: this client is no user of the cluster, or its user lacks a role.
    """

    _closes_when_collected = False  # set by `connect`; other clients are closed with their node or cluster

    def __init__(
        self,
        dialer: Dialer,
        endpoints: Iterable[str],
        *,
        timeout: float = TIMEOUT_SECONDS,
        login: Login | None = None,
        random: Random | None = None,
        on_close: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._random = random or Random()
        self._login = login or Login()
        self._connector = Connector(dialer, ClusterIdentity(), self._login.log_in)
        self._on_close = on_close
        self._assemble(AddressBook(endpoints))
        super().__init__(self._router, timeout=timeout)

    def _assemble(self, addresses: AddressBook) -> None:
        """Create the parts that belong to one process: connections, sessions and routes."""
        self._exchange = Exchange(self._connector, addresses)
        self._replicas = Replicas(self._connector, self._random)
        self._all_links = self._exchange.links, self._replicas.links
        self._routes = RouteTable(self._exchange, self._random)
        self._home = Group(self._exchange, self._replicas, HomeLocator(self._exchange), self._random)
        self._router = self._home.router
        self._is_routed = False  # whether a node has said which shards there are
        self._shards: Shards | None = None  # None: the home group holds all keys
        in_children(self, Client._on_forked)

    def _on_forked(self) -> None:
        """Give a forked child its own connections and sessions, unless the client's node runs in the parent."""
        dialer = self._connector.dialer
        if not isinstance(dialer, TcpDialer):
            return
        inherited = self._exchange
        keep_inherited(vars(self).copy())
        self._random = Random()
        self._assemble(inherited.addresses)
        self._exchange.is_closed = inherited.is_closed
        self._exchange.consistency_level = inherited.consistency_level
        if "_object_calls" in vars(self):  # existing handles refer to it
            self._object_calls.attach(self._exchange)
        try:
            check_kind(dialer.kind, "transport")
        except ConfigError as error:  # gRPC doesn't survive a fork
            self._refuse(partial(ConfigError, str(error)))

    # --- one key ---

    async def put(self, key: Text, value: Text, *, consistency: str | None = None, timeout: float | None = None) -> int:
        """Set `key` to `value`, and return the key's new version.

        It returns when a majority of the nodes has the write on disk. With consistency="all" it returns when every
        voter shows the write, too, and raises NotEverywhere, naming the others, if some don't in time.
        """
        version: int = await self._write(Put(text_key(key), value_bytes(value)), consistency, timeout)
        return version

    async def get(
        self,
        key: Text,
        *,
        consistency: str | None = None,
        replica: str = LEADER,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> KeyValue | None:
        """Return the value of `key` with its version, or None when the key is absent.

            found = await db.get("greeting")
            print("absent" if found is None else found.value)

        The answer shows every write that was acknowledged before the call. All reads take these options:

        * `consistency`: "quorum" is what was just said; "one" lets any node answer at once, with a state of any age;
          "all" returns when every voter shows the same, and raises NotEverywhere if some don't in time. None: as the
          nodes are configured, which is "quorum" unless somebody changed it.
        * `replica="any"`: any node answers, instead of the leader. It first asks the leader up to where it must have
          applied the log, so its answer is as current; the leader has less to do.
        * `max_staleness`: any node may answer at once if its state surely holds every write that was acknowledged more
          than so many seconds ago.
        """
        name = text_key(key)
        item: Item | None = await self._read(Get(name), reading_of(consistency, replica, max_staleness), timeout)
        return None if item is None else KeyValue(name, item.value, item.version)

    async def get_many(
        self,
        keys: Iterable[Text],
        *,
        consistency: str | None = None,
        replica: str = LEADER,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> Found:
        """Return a list with the value and version of each of `keys`, in their order; None for absent ones.

        All are of one moment if they are in one shard and fit one reply (about 1 MiB, 10,000 keys). Otherwise each is
        current by itself. The options are those of `get`.
        """
        names = [text_key(key) for key in several("keys", keys)]
        where = reading_of(consistency, replica, max_staleness)
        if not names:
            return []
        seconds = await self._route("get many", timeout)
        return await (self._shards or self._home).get_many(names, where, seconds)

    async def _get_named(
        self, names: list[bytes], reading: Reading | None, timeout: float | None, *, name: str
    ) -> Found:
        """Return what the keys `names` hold, for a transaction. Errors call the read `name`."""
        seconds = await self._route(name, timeout)
        return await (self._shards or self._home).get_many(names, reading, seconds, name)

    async def delete(self, key: Text, *, consistency: str | None = None, timeout: float | None = None) -> int:
        """Remove `key`, and return the version that it had; 0 if it was absent."""
        version: int = await self._write(Delete(text_key(key)), consistency, timeout)
        return version

    async def take(self, key: Text, *, consistency: str | None = None, timeout: float | None = None) -> KeyValue | None:
        """Remove `key`, and return the value and version that it had; None if it was absent."""
        name = text_key(key)
        item: Item | None = await self._write(Take(name), consistency, timeout)
        return None if item is None else KeyValue(name, item.value, item.version)

    async def cas(
        self,
        key: Text,
        new: Text | None,
        *,
        expect: Text | None = None,
        expect_version: int | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> Swap:
        """Compare and set: set `key` to `new` if it holds `expect`, or has the version `expect_version`.

            version = await db.put("greeting", "hello")
            if not await db.cas("greeting", "bye", expect_version=version):
                print("somebody else has changed it since")

        With `new=None` the key is removed. `expect_version=0` means that it must be absent. If both are given, both
        must hold; if neither is, it raises InvalidArgument. The result is true if the key was set, and its `version` is
        the version that the key has now.
        """
        if expect is None and expect_version is None:
            raise InvalidArgument("nothing to compare with: give expect=, or expect_version= (0: the key is absent)")
        command = CompareAndSet(
            text_key(key),
            None if new is None else value_bytes(new),
            None if expect is None else value_bytes(expect),
            None if expect_version is None else whole("expect_version", expect_version),
        )
        swap: Swap = await self._write(command, consistency, timeout)
        return swap

    async def increment(
        self, key: Text, by: int = 1, *, consistency: str | None = None, timeout: float | None = None
    ) -> int:
        """Add `by` to the decimal integer that `key` holds, and return the sum. An absent key counts as 0.

        Raises NotAnInteger, and changes nothing, if the key holds anything else or the sum doesn't fit 64 bits.
        """
        total: int = await self._write(Increment(text_key(key), whole("by", by)), consistency, timeout)
        return total

    # --- ranges ---

    async def list(
        self,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        limit: int = 1_000,
        cursor: bytes | None = None,
        consistency: str | None = None,
        replica: str = LEADER,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> Page:
        """Return one page of keys and values, in the order of the keys' bytes. `scan` goes through all pages.

            page = await db.list(prefix="user/")
            more = await db.list(prefix="user/", cursor=page.cursor)  # unless page.cursor is None: that was the last

        The range is all keys that begin with `prefix`; or those from `start` up to `end`, without `end` itself; or all
        keys. A page ends after `limit` keys (at most 10,000) or about 1 MiB for each shard. Each page is current by
        itself. The other options are those of `get`.
        """
        first, after = key_range(prefix, start, end)
        limit = page_limit(limit)
        where = reading_of(consistency, replica, max_staleness)
        page: Page = await self._read(Range(first if cursor is None else cursor, after, limit), where, timeout)
        return page

    async def scan(
        self,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        limit: int = 1_000,
        consistency: str | None = None,
        replica: str = LEADER,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> AsyncIterator[KeyValue]:
        """Go through all keys and values of a range, in the order of the keys' bytes.

            async for item in db.scan(prefix="user/"):
                print(item.key, item.value)

        The range and the options are those of `list`. The keys are fetched in pages of `limit`, and `timeout` is for
        each page. A key that is written meanwhile appears if its page was not fetched yet.
        """
        query = Range(*key_range(prefix, start, end), page_limit(limit))
        where = reading_of(consistency, replica, max_staleness)
        await self._route(query, timeout)
        if self._shards is not None:
            seconds = self.timeout if timeout is None else seconds_of(timeout)
            async for items in self._shards.scan(query, where, seconds):
                for item in items:
                    yield item
            return
        cursor: bytes | None = query.start
        while cursor is not None:
            page: Page = await self._read(Range(cursor, query.end, query.limit), where, timeout)
            for item in page.items:
                yield item
            cursor = page.cursor

    async def count(
        self,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        consistency: str | None = None,
        replica: str = LEADER,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> int:
        """Return how many keys there are in a range, given as in `list`. The other options are those of `get`."""
        where = reading_of(consistency, replica, max_staleness)
        total: int = await self._read(Count(*key_range(prefix, start, end)), where, timeout)
        return total

    async def delete_range(
        self,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        limit: int = 0,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> int:
        """Remove the keys of a range, and return how many there were.

        The range is all keys that begin with `prefix`, or those from `start` up to `end`, without `end` itself. With
        `limit`, only the first `limit` of them are removed. Raises InvalidArgument if no range is given; `start=""`
        removes everything.

        In a sharded cluster each shard removes its keys by itself. If only some do, it raises OutcomeUnknown.
        """
        if prefix is None and start is None and end is None:
            raise InvalidArgument("no range was named: give prefix= or start= and end= (start='' for everything)")
        total: int = await self._write(
            DeleteRange(*key_range(prefix, start, end), limit=whole("limit", limit)), consistency, timeout
        )
        return total

    # --- several at once ---

    def batch(self) -> WriteBatch:
        """Return an empty batch, for writes that happen together or not at all.

            batch = db.batch().require("a", expect_version=3).put("a", "1").delete("b")
            done = await batch.commit()

        Nothing is sent before `commit`. To read keys and write what follows from them, use `transaction`.
        """
        return WriteBatch(self.write_batch)

    async def write_batch(
        self,
        operations: Iterable[Operation],
        conditions: Iterable[Condition] = (),
        *,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> BatchResult:
        """Carry out all `operations` in this order if all `conditions` hold, and else none. `batch` is easier to write.

            from aegis_replication.state_machine.commands import Condition, Delete, Put

            done = await db.write_batch([Put(b"a", b"1"), Delete(b"b")], [Condition(b"a", expect_version=3)])

        The result is true if all was done, and its `results` are those of the operations. It is false, and nothing was
        done, if a condition doesn't hold or a CompareAndSet among the operations fails; then `failed` is the position
        of the first of these, with conditions counted before operations, from 0. Raises NotAnInteger, and nothing was
        done, if an Increment fails. Over several shards, the failure that is reported need not be the first.
        """
        result: BatchResult = await self._write(Batch(tuple(operations), tuple(conditions)), consistency, timeout)
        return result

    def transaction(self, *, timeout: float | None = None) -> Transaction:
        """Return a transaction, which is committed at the end of its block. If the block raises, nothing is written.

            async with db.transaction() as tx:
                if await tx.increment("stock", -1) < 0:
                    raise LookupError("sold out")
                await tx.put("order/17", "teapot")

        The end of the block raises Conflict, and nothing is written, if a key that the transaction has read was changed
        by somebody else: `transact` runs it again then. `timeout` is for the whole transaction; without it, each of its
        requests may take as long as any call of this client.
        """
        seconds = None if timeout is None else seconds_of(timeout)
        return Transaction(self._get_named, self._write, timeout=seconds, random=self._random)

    async def transact(
        self, work: Callable[[Transaction], Awaitable[Result]], *, timeout: float | None = None
    ) -> Result:
        """Run `work(tx)` in a transaction, commit it, and return what `work` returned.

            async def reserve(tx):
                if (left := await tx.increment("seats", -1)) < 0:
                    raise LookupError("sold out")
                return left

            left = await db.transact(reserve)

        After a Conflict, `work` runs again, with pauses, until it is committed or `timeout` seconds are over. So keep
        everything out of it that must not happen several times, such as sending mail. It never runs again after an
        OutcomeUnknown. Each attempt gets a new `tx`. If `work` returns a lazy result, such as a generator, nothing is
        written and InvalidArgument is raised.
        """
        tx = self.transaction(timeout=self.timeout if timeout is None else timeout)
        while True:
            try:
                async with tx:
                    return await awaitable_result(work, tx)
            except Exception as error:
                tx = await tx.next_attempt(error)

    # --- a machine of your own ---

    def machine(self, cls: type[StateMachine]) -> MachineProxy:
        """Return an object with the commands and queries of `cls`, the StateMachine class that the nodes replicate.

            shop = db.machine(Inventory)
            is_reserved = await shop.reserve("teapot", 3)

        Each method also takes `timeout=`, and queries take the options of `get`. What it raises is that of `call` and
        `query`. A sharded cluster has no such class: InvalidCommand is raised, here or by the first method.
        """
        self._require_one_group()
        return MachineProxy(cls, self.call, self.query)

    async def call(self, method: Callable[..., Any], *args: Any, timeout: float | None = None, **kwargs: Any) -> Any:
        """Carry out a @command of the replicated StateMachine class, and return what it returned.

            is_reserved = await db.call(Inventory.reserve, "teapot", 3)  # or db.machine(Inventory).reserve(...)

        Raises CommandFailed if the command raised; the state is as it was before then.
        """
        found = marked(method, kind=COMMAND_KIND)
        command = call(method, *args, **kwargs)
        seconds = await self._route(command, timeout)
        self._require_one_group()
        return found.result.decode(await self._home.writer.write(command, seconds).future)

    async def query(
        self,
        method: Callable[..., Any],
        *args: Any,
        consistency: str | None = None,
        replica: str = LEADER,
        max_staleness: float | None = None,
        timeout: float | None = None,
        **kwargs: Any,
    ) -> Any:
        """Ask a @query of the replicated StateMachine class, and return what it returned.

            count = await db.query(Inventory.available, "teapot")  # or db.machine(Inventory).available(...)

        The options are those of `get`. Raises CommandFailed if the query raised.
        """
        found = marked(method, kind=QUERY_KIND)
        where = reading_of(consistency, replica, max_staleness)
        query = call(method, *args, **kwargs)
        seconds = await self._route(query, timeout)
        self._require_one_group()
        return found.result.decode(await self._home.ask(query, where, seconds))

    def _require_one_group(self) -> None:
        """Raise InvalidCommand if the cluster is known to be sharded."""
        if self._exchange.links.is_sharded:
            raise InvalidCommand(
                "machine(), call() and query() need a replicated class, and a sharded cluster holds only keys and "
                "values: use put() and get(), or run the class in a cluster without [sharding]"
            )

    # --- objects ---

    def crdt(self, name: str, kind: type | str, *, consistency: str = "one", node: str | None = None) -> "ObjectHandle":
        """Return the object `name`, of a type of `aegis_replication.crdt`. Its first change makes it.

            visits = db.crdt("visits", PNCounter)
            await visits.increment()
            print(await visits.value())

        Any node changes and reads objects, also one that is cut off. The client stays with the first that answers.

        * `consistency`: how many nodes take part in calls that name no level: "one", "quorum" or "all".
        * `node`: the name of the only node to ask.
        """
        from aegis_replication._client.objects.handle import ObjectHandle

        return ObjectHandle(self._object_calls, name, kind, node=node, consistency=consistency, timeout=self.timeout)

    async def crdts(
        self, prefix: str = "", *, limit: int | None = None, node: str | None = None, timeout: float | None = None
    ) -> NamesAndTypes:
        """Return the name and the type's name of each object of one node whose name begins with `prefix`.

        They are ordered by name; `limit` is how many are returned at most.
        """
        from aegis_replication._client.objects.handle import list_objects

        seconds = self.timeout if timeout is None else seconds_of(timeout)
        return await list_objects(self._object_calls, prefix, limit, node, seconds)

    async def export_crdts(
        self, *, consistency: str = "quorum", node: str | None = None, timeout: float | None = None
    ) -> bytes:
        """Return all objects as of one moment at one node, for `import_crdts`. `timeout` is for each step.

        The node first fetches the changes of as many members as `consistency` says. Raises NotEverywhere if it can't.
        """
        from aegis_replication._client.objects.transfers import export_objects

        seconds = self.timeout if timeout is None else seconds_of(timeout)
        return await export_objects(self._object_calls, consistency, node, seconds)

    async def import_crdts(
        self, export: bytes, *, consistency: str = "quorum", node: str | None = None, timeout: float | None = None
    ) -> int:
        """Merge an export of any cluster into this one, and return how many objects it holds. Safe to repeat.

        Nothing counts twice, and no later change is undone. Returns when as many members as `consistency` says have
        all of it. `timeout` is for each step. Raises UndecodableBytes, with nothing changed, for a damaged export.
        """
        from aegis_replication._client.objects.transfers import import_objects

        seconds = self.timeout if timeout is None else seconds_of(timeout)
        return await import_objects(self._object_calls, export, consistency, node, seconds)

    async def _hand_over_objects(self, node: NodeId, deadline: float) -> None:
        """If `node` is a member that answers and has objects, wait until another one has all its changes."""
        nodes = await ask_statuses(self._exchange, seconds_until(deadline) / 4, is_adaptive=True)
        leaving = next((each for each in nodes if each.node == node and each.object_count), None)
        if leaving is None:
            return
        members = await self.members(timeout=seconds_until(deadline))
        if members.find(node) and len(members.members) > 1:
            from aegis_replication._client.objects.transfers import hand_over_objects

            others = [each.address for each in nodes if each.node != node and members.find(each.node or "")]
            await hand_over_objects(self._object_calls, node, leaving.address, others, deadline)

    @cached_property
    def _object_calls(self) -> "ObjectCalls":
        """The calls of this client about objects."""
        from aegis_replication._client.objects.calls import ObjectCalls

        return ObjectCalls(self._exchange, self)

    # --- shards ---

    async def shard_map(self, *, timeout: float | None = None) -> ShardMap | None:
        """Return the shards with the nodes that should hold each; None if the cluster isn't sharded.

        Any node answers, from its copy of the catalog, which may be a moment behind. No leader is needed.
        """
        await self._routes.fetch("shard map", self.timeout if timeout is None else seconds_of(timeout))
        return self._routes.map

    async def shard_of(self, key: Text, *, timeout: float | None = None) -> GroupId:
        """Return the id of the shard that holds `key` by this client's last map; 1 if the cluster isn't sharded."""
        name = text_key(key)
        await self._route("shard map", timeout)
        return DATA_GROUP if self._shards is None else self._shards.id_of(name)

    async def manage(self, request: ManagementRequest, *, timeout: float | None = None) -> ShardOverview:
        """Send the catalog's leader a request, such as `cluster.MoveReplica`, and return the shards and nodes.

            overview = await db.manage(SetNodeState("n2", "draining"))

        It returns when the request is accepted; the moves follow. `Cluster` makes the same requests and waits for them.
        Raises InvalidCommand if the cluster isn't sharded, ChangeRefused if the request can't be met, and ChangePending
        if other moves were in its way until the call timed out.
        """
        try:
            body = encode_management(request)
        except (TypeError, OverflowError) as error:
            raise InvalidArgument(f"{request!r} is not a request about shards: {error}") from None
        deadline = self._deadline(timeout)
        if isinstance(request, SetNodeState) and request.state == "leaving" and not request.is_dry_run:
            await self._hand_over_objects(request.node, deadline)
        return decode_overview(await self._request(wire.MANAGE, request, body, deadline))

    async def unsettled_transactions(
        self, only: str | None = None, *, timeout: float | None = None
    ) -> UnsettledTransactions:
        """Return the transactions over several shards that hold locks or are on record, or `only` the one of this id.

        Each shard names its oldest 1,000 of either kind. Shards that don't answer in time are named in the result.
        """
        transaction = None if only is None else parse_id(only)
        seconds = await self._route("list transactions", timeout)
        return UnsettledTransactions() if self._shards is None else await self._shards.unsettled(transaction, seconds)

    async def resolve_transaction(self, id: str, *, timeout: float | None = None) -> bool | None:
        """Settle a transaction now, as leaders do after a second: complete it if it is committed, else abort it.

        Returns whether it is committed; None if no shard holds anything of it any more. Its anchor must have a leader.
        """
        transaction = parse_id(id)
        seconds = await self._route("resolve transaction", timeout)
        return None if self._shards is None else await self._shards.resolve(transaction, seconds)

    # --- the cluster ---

    async def status(self, *, timeout: float | None = None) -> tuple[NodeStatus, ...]:
        """Ask every known node how it is, and return a NodeStatus of each, ordered by name.

            for node in await db.status():
                print(node.node or node.address, node.role, node.error)

        A node that doesn't answer within `timeout` has an `error`; nothing is raised. The default is 1 second plus time
        for the node's distance, after up to 4 seconds for the client's first connection.
        """
        seconds = max(self.timeout, ASK_SECONDS) if timeout is None else seconds_of(timeout)
        return await ask_statuses(self._exchange, seconds, is_adaptive=timeout is None)

    async def close(self) -> None:
        """Close all connections; `async with` does it at its end.

        Calls that still wait raise OutcomeUnknown if they are writes on their way, and Unavailable or DeadlineExceeded
        otherwise. Any event loop may close the client, and a cancelled `close` still closes it.
        """
        exchange = self._exchange
        try:
            if not exchange.has_loop:
                exchange.close()
            elif exchange.loop is asyncio.get_running_loop():
                await self._close_on_own_loop()
            elif exchange.loop.is_running():
                closing = asyncio.run_coroutine_threadsafe(self._close_on_own_loop(), exchange.loop)
                await asyncio.shield(asyncio.wrap_future(closing))
            else:
                self._replicas.close()
                exchange.close()
        finally:
            if self._on_close is not None:
                on_close, self._on_close = self._on_close, None
                await on_close()

    async def _close_on_own_loop(self) -> None:
        """Release the locks of the last transactions, close everything, and wait for the background tasks to end."""
        try:
            if self._shards is not None:
                await self._shards.close()
        finally:
            self._replicas.close()
            self._exchange.close()
        await self._exchange.wait_closed()
        await self._replicas.links.wait_closed()

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        """Have the event loop close a client that was dropped while open. This never waits, on any thread."""
        if not self._closes_when_collected or is_finalizing():
            return
        exchange = self._exchange
        if exchange.is_closed or not exchange.has_loop:
            return
        is_connected = any(links.all() for links in self._all_links)
        with suppress(RuntimeError):  # the loop has ended, and its sockets are collected with this client
            exchange.loop.call_soon_threadsafe(lambda: asyncio.create_task(self.close()))
        if is_connected:
            message = f"unclosed client of {', '.join(exchange.endpoints)}: call close(), or use a with block"
            warnings.warn(message, ResourceWarning, stacklevel=2, source=self)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    # --- how it is done ---

    def _refuse(self, refusal: Refusal | None) -> None:
        """Fail all calls with the error that `refusal` makes, those that wait and those to come; None: take calls."""
        self._exchange.refuse(refusal)
        self._replicas.refuse(refusal)

    async def _route(self, asked: Any, timeout: float | None) -> float:
        """Find out which shards there are, unless that is known; return the seconds left for the call `asked`."""
        seconds = self.timeout if timeout is None else seconds_of(timeout)
        if not self._is_routed:
            seconds = await self._routes.fetch(asked, seconds)
            if self._shards is None and self._routes.map is not None:
                self._shards = Shards(self._routes, self._make_group)
            self._is_routed = True
        return seconds

    def _make_group(self, shard: Shard) -> Group:
        """Return the Group through which this client uses `shard`."""
        return Group(self._exchange, self._replicas, ShardLocator(self._exchange, self._routes, shard), self._random)

    def _write(
        self, command: Command, consistency: str | None, timeout: float | None, *, name: str = ""
    ) -> Coroutine[Any, Any, Any]:
        """Return the coroutine that carries out a command, which errors call `name`; "": as it describes itself.

        Every write passes here, so this is no coroutine of its own.
        """
        check_writing(consistency)
        if not self._is_routed:
            return self._write_first(command, consistency, timeout, name)
        seconds = self.timeout if timeout is None else seconds_of(timeout)
        return (self._shards or self._home).write(command, consistency, seconds, name)

    async def _write_first(self, command: Command, consistency: str | None, timeout: float | None, name: str) -> Any:
        """Find out which shards there are, carry out a command, and return its result."""
        return await self._write(command, consistency, await self._route(name or command, timeout), name=name)

    async def _read(self, query: Get | Range | Count, reading: Reading | None, timeout: float | None) -> Any:
        """Ask a query about keys and values, and return its result."""
        seconds = self.timeout if timeout is None else seconds_of(timeout)
        if not self._is_routed:
            seconds = await self._route(query, seconds)
        if self._shards is not None:
            return await self._shards.read(query, reading, seconds)
        return decode_result(type(query), await self._home.ask(query, reading, seconds))
