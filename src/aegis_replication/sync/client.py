"""The client of a cluster without `await`, for any number of threads.

Written by `make sync` (tools/make_sync.py) from the async twins: change those.
"""

from collections.abc import Callable, Iterable, Iterator
from types import TracebackType
from typing import Any, Self

from aegis_replication._base.ids import GroupId
from aegis_replication._base.loop_thread import CurrentBackground, LoopThread
from aegis_replication._client import batch, client
from aegis_replication._client.arguments import LEADER, TIMEOUT_SECONDS, Result, Text, blocking_result
from aegis_replication._client.client import Found, NamesAndTypes
from aegis_replication._client.rpc.statuses import NodeStatus
from aegis_replication._client.transactions import transaction
from aegis_replication._client.transactions.unresolved import UnsettledTransactions
from aegis_replication._core.protocol.management import ManagementRequest, ShardOverview
from aegis_replication._core.transactions.atomic_commit import TransactionState
from aegis_replication.shard.map import ShardMap
from aegis_replication.state_machine._user.api import StateMachine
from aegis_replication.state_machine.commands import BatchResult, Condition, KeyValue, Operation, Page, Swap
from aegis_replication.sync.machines import MachineProxy
from aegis_replication.sync.objects import ObjectHandle
from aegis_replication.sync.operations import BackupClient, UsersClient
from aegis_replication.transport.tls import Tls


class WriteBatch:
    """Writes that happen together, in the order in which they were added, or not at all. `db.batch()` makes one.

        batch = db.batch().require("a", expect_version=3).put("a", "1").delete("b")
        done = batch.commit()

    Each method but `commit` returns the batch itself and sends nothing. A batch may be committed more than once; each
    time it does all of it again.
    """

    _inner: batch.WriteBatch
    _thread: LoopThread

    @classmethod
    def around(cls, inner: Any, thread: LoopThread) -> Self:
        """Return the blocking form of `inner`, which lives on the event loop of `thread`."""
        self = cls.__new__(cls)
        self._inner, self._thread = inner, thread
        return self

    def __len__(self) -> int:
        return len(self._inner)

    def require(
        self, key: bytes | str, *, expect: bytes | str | None = None, expect_version: int | None = None
    ) -> Self:
        """Carry out the batch only if `key` holds `expect`, or has the version `expect_version`.

        `expect_version=0` means that the key must be absent. If both are given, both must hold; if neither is, it
        raises InvalidArgument.
        """
        self._inner.require(key, expect=expect, expect_version=expect_version)
        return self

    def put(self, key: bytes | str, value: bytes | str) -> Self:
        """Set `key` to `value`."""
        self._inner.put(key, value)
        return self

    def delete(self, key: bytes | str) -> Self:
        """Remove `key`."""
        self._inner.delete(key)
        return self

    def increment(self, key: bytes | str, by: int = 1) -> Self:
        """Add `by` to the decimal integer that `key` holds; an absent key counts as 0.

        If the key holds anything else, `commit` raises NotAnInteger, and nothing of the batch is done.
        """
        self._inner.increment(key, by)
        return self

    def delete_prefix(self, prefix: bytes | str) -> Self:
        """Remove all keys that begin with `prefix`."""
        self._inner.delete_prefix(prefix)
        return self

    def commit(self, *, consistency: str | None = None, timeout: float | None = None) -> BatchResult:
        """Carry out the batch if all its conditions hold.

        The result is true if all was done; `results` then has the new version for a put, the former version for a
        delete, the sum for an increment, and the number of removed keys for a prefix. It is false, and nothing was
        done, if a condition doesn't hold; `failed` is its position, from 0.
        """
        return self._thread.call(self._inner.commit(consistency=consistency, timeout=timeout))


class Transaction:
    """Reads and writes of keys that happen at one point in time, or not at all. `db.transaction()` makes one.

        with db.transaction() as tx:
            if tx.increment("stock", -1) < 0:
                raise LookupError("sold out")
            tx.put("order/17", "teapot")

    The transaction is committed at the end of its block. If the block raises, nothing is written. Reads ask the cluster
    at once, and give the same again when repeated. Writes wait until the commit; reads of this transaction see them.
    The commit raises Conflict, and nothing is written, if somebody else has changed a key that was read.

    A block that reads several keys one by one may see one from before and another from after somebody else's
    transaction. It can't commit then, but its code runs on with both: read keys that must fit together by one
    `get_many`. A transaction may read and write 10,000 keys; one more raises LimitExceeded. In a sharded cluster they
    may be in any shards, but only those of one shard are read at one moment.
    """

    _inner: transaction.Transaction
    _thread: LoopThread

    @classmethod
    def around(cls, inner: Any, thread: LoopThread) -> Self:
        """Return the blocking form of `inner`, which lives on the event loop of `thread`."""
        self = cls.__new__(cls)
        self._inner, self._thread = inner, thread
        return self

    @property
    def state(self) -> TransactionState:
        """How far the transaction is, such as PREPARING until its commit, or COMMITTED."""
        return self._thread.call_function(lambda: self._inner.state)

    def get(self, key: Text) -> KeyValue | None:
        """Return the value of `key` with its version, or None when the key is absent.

        A value that this transaction has written has the version 0, since it gets one only at the commit.
        """
        return self._thread.call(self._inner.get(key))

    def get_many(self, keys: Iterable[Text]) -> list[KeyValue | None]:
        """Return a list with the value and version of each of `keys`, in their order; None for absent ones.

        Those that this transaction had not read before are of one moment if they fit one shard's reply (1 MiB).
        """
        return self._thread.call(self._inner.get_many(keys))

    def put(self, key: Text, value: Text) -> None:
        """Set `key` to `value` at the end of the transaction."""
        self._thread.call(self._inner.put(key, value))

    def delete(self, key: Text) -> None:
        """Remove `key` at the end of the transaction."""
        self._thread.call(self._inner.delete(key))

    def cas(
        self, key: Text, new: Text | None, *, expect: Text | None = None, expect_version: int | None = None
    ) -> bool:
        """Compare and set: set `key` to `new` if it holds `expect`, or has the version `expect_version`.

        With `new=None` the key is removed. `expect_version=0` means that it must be absent. If both are given, both
        must hold; if neither is, it raises InvalidArgument. Returns whether the key is going to be set; the transaction
        goes on in either case.
        """
        return self._thread.call(self._inner.cas(key, new, expect=expect, expect_version=expect_version))

    def increment(self, key: Text, by: int = 1) -> int:
        """Add `by` to the decimal integer that `key` holds, and return the sum. An absent key counts as 0.

        Raises NotAnInteger if the key holds anything else, or the sum doesn't fit 64 bits.
        """
        return self._thread.call(self._inner.increment(key, by))

    def commit(self) -> None:
        """Carry out all writes if no key that was read has changed since. The end of the block does this by itself.

        Raises Conflict if one has; nothing was written then. Raises OutcomeUnknown when no answer came in time: the
        writes may have been, or may still be, carried out.
        """
        self._thread.call(self._inner.commit())

    def rollback(self) -> None:
        """End the transaction without writing anything. Does nothing if it has ended already."""
        self._thread.call(self._inner.rollback())

    def next_attempt(self, error: Exception) -> "Transaction":
        """If another client's write caused `error`, pause and return a new transaction with the same deadline.

        `transact` calls this; call it only in a retry loop of your own. This transaction stays ended, so tasks or
        threads that still use it get TransactionEnded. Besides a Conflict, an exception of your own code is retried if
        the transaction had read outdated values. Raises `error` if it has another cause, if the timeout leaves no time,
        and always after a commit, including one of unknown outcome.
        """
        return Transaction.around(self._thread.call(self._inner.next_attempt(error)), self._thread)

    def restart_after(self, error: Exception) -> None:
        """Reopen this transaction under the conditions of `next_attempt`, which is the safer choice.

        All tasks and threads of the failed attempt must have ended: their later writes would join the new attempt.
        """
        self._thread.call(self._inner.restart_after(error))

    def __enter__(self) -> Self:
        self._thread.call(self._inner.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        call = self._thread.call if error is None else self._thread.call_close
        call(self._inner.__aexit__(kind, error, traceback))


class Client(UsersClient, BackupClient):
    """A client of one cluster: its keys and values, its members, and its backups.

    `connect`, `open` and `LocalCluster.client` make one. Any number of threads may use it at a time.

        version = db.put("greeting", "hello")
        found = db.get("greeting")  # KeyValue(key=b'greeting', value=b'hello', version=1)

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

    _inner: client.Client
    _thread: LoopThread

    @classmethod
    def around(cls, inner: Any, thread: LoopThread) -> Self:
        """Return the blocking form of `inner`, which lives on the event loop of `thread`."""
        self = cls.__new__(cls)
        self._inner, self._thread = inner, thread
        return self

    def put(self, key: Text, value: Text, *, consistency: str | None = None, timeout: float | None = None) -> int:
        """Set `key` to `value`, and return the key's new version.

        It returns when a majority of the nodes has the write on disk. With consistency="all" it returns when every
        voter shows the write, too, and raises NotEverywhere, naming the others, if some don't in time.
        """
        return self._thread.call(self._inner.put(key, value, consistency=consistency, timeout=timeout))

    def get(
        self,
        key: Text,
        *,
        consistency: str | None = None,
        replica: str = LEADER,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> KeyValue | None:
        """Return the value of `key` with its version, or None when the key is absent.

            found = db.get("greeting")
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
        return self._thread.call(
            self._inner.get(key, consistency=consistency, replica=replica, max_staleness=max_staleness, timeout=timeout)
        )

    def get_many(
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
        return self._thread.call(
            self._inner.get_many(
                keys, consistency=consistency, replica=replica, max_staleness=max_staleness, timeout=timeout
            )
        )

    def delete(self, key: Text, *, consistency: str | None = None, timeout: float | None = None) -> int:
        """Remove `key`, and return the version that it had; 0 if it was absent."""
        return self._thread.call(self._inner.delete(key, consistency=consistency, timeout=timeout))

    def take(self, key: Text, *, consistency: str | None = None, timeout: float | None = None) -> KeyValue | None:
        """Remove `key`, and return the value and version that it had; None if it was absent."""
        return self._thread.call(self._inner.take(key, consistency=consistency, timeout=timeout))

    def cas(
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

            version = db.put("greeting", "hello")
            if not db.cas("greeting", "bye", expect_version=version):
                print("somebody else has changed it since")

        With `new=None` the key is removed. `expect_version=0` means that it must be absent. If both are given, both
        must hold; if neither is, it raises InvalidArgument. The result is true if the key was set, and its `version` is
        the version that the key has now.
        """
        return self._thread.call(
            self._inner.cas(
                key, new, expect=expect, expect_version=expect_version, consistency=consistency, timeout=timeout
            )
        )

    def increment(self, key: Text, by: int = 1, *, consistency: str | None = None, timeout: float | None = None) -> int:
        """Add `by` to the decimal integer that `key` holds, and return the sum. An absent key counts as 0.

        Raises NotAnInteger, and changes nothing, if the key holds anything else or the sum doesn't fit 64 bits.
        """
        return self._thread.call(self._inner.increment(key, by, consistency=consistency, timeout=timeout))

    def list(
        self,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        limit: int = 1000,
        cursor: bytes | None = None,
        consistency: str | None = None,
        replica: str = LEADER,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> Page:
        """Return one page of keys and values, in the order of the keys' bytes. `scan` goes through all pages.

            page = db.list(prefix="user/")
            more = db.list(prefix="user/", cursor=page.cursor)  # unless page.cursor is None: that was the last

        The range is all keys that begin with `prefix`; or those from `start` up to `end`, without `end` itself; or all
        keys. A page ends after `limit` keys (at most 10,000) or about 1 MiB for each shard. Each page is current by
        itself. The other options are those of `get`.
        """
        return self._thread.call(
            self._inner.list(
                prefix=prefix,
                start=start,
                end=end,
                limit=limit,
                cursor=cursor,
                consistency=consistency,
                replica=replica,
                max_staleness=max_staleness,
                timeout=timeout,
            )
        )

    def scan(
        self,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        limit: int = 1000,
        consistency: str | None = None,
        replica: str = LEADER,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> Iterator[KeyValue]:
        """Go through all keys and values of a range, in the order of the keys' bytes.

            for item in db.scan(prefix="user/"):
                print(item.key, item.value)

        The range and the options are those of `list`. The keys are fetched in pages of `limit`, and `timeout` is for
        each page. A key that is written meanwhile appears if its page was not fetched yet.
        """
        return self._thread.iterate(
            self._inner.scan(
                prefix=prefix,
                start=start,
                end=end,
                limit=limit,
                consistency=consistency,
                replica=replica,
                max_staleness=max_staleness,
                timeout=timeout,
            )
        )

    def count(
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
        return self._thread.call(
            self._inner.count(
                prefix=prefix,
                start=start,
                end=end,
                consistency=consistency,
                replica=replica,
                max_staleness=max_staleness,
                timeout=timeout,
            )
        )

    def delete_range(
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
        return self._thread.call(
            self._inner.delete_range(
                prefix=prefix, start=start, end=end, limit=limit, consistency=consistency, timeout=timeout
            )
        )

    def batch(self) -> WriteBatch:
        """Return an empty batch, for writes that happen together or not at all.

            batch = db.batch().require("a", expect_version=3).put("a", "1").delete("b")
            done = batch.commit()

        Nothing is sent before `commit`. To read keys and write what follows from them, use `transaction`.
        """
        return WriteBatch.around(self._inner.batch(), self._thread)

    def write_batch(
        self,
        operations: Iterable[Operation],
        conditions: Iterable[Condition] = (),
        *,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> BatchResult:
        """Carry out all `operations` in this order if all `conditions` hold, and else none. `batch` is easier to write.

            from aegis_replication.state_machine.commands import Condition, Delete, Put

            done = db.write_batch([Put(b"a", b"1"), Delete(b"b")], [Condition(b"a", expect_version=3)])

        The result is true if all was done, and its `results` are those of the operations. It is false, and nothing was
        done, if a condition doesn't hold or a CompareAndSet among the operations fails; then `failed` is the position
        of the first of these, with conditions counted before operations, from 0. Raises NotAnInteger, and nothing was
        done, if an Increment fails. Over several shards, the failure that is reported need not be the first.
        """
        return self._thread.call(
            self._inner.write_batch(operations, conditions, consistency=consistency, timeout=timeout)
        )

    def transaction(self, *, timeout: float | None = None) -> Transaction:
        """Return a transaction, which is committed at the end of its block. If the block raises, nothing is written.

            with db.transaction() as tx:
                if tx.increment("stock", -1) < 0:
                    raise LookupError("sold out")
                tx.put("order/17", "teapot")

        The end of the block raises Conflict, and nothing is written, if a key that the transaction has read was changed
        by somebody else: `transact` runs it again then. `timeout` is for the whole transaction; without it, each of its
        requests may take as long as any call of this client.
        """
        return Transaction.around(self._inner.transaction(timeout=timeout), self._thread)

    def transact(self, work: Callable[[Transaction], Result], *, timeout: float | None = None) -> Result:
        """Run `work(tx)` in a transaction, commit it, and return what `work` returned.

            def reserve(tx):
                if (left := tx.increment("seats", -1)) < 0:
                    raise LookupError("sold out")
                return left

            left = db.transact(reserve)

        After a Conflict, `work` runs again, with pauses, until it is committed or `timeout` seconds are over. So keep
        everything out of it that must not happen several times, such as sending mail. It never runs again after an
        OutcomeUnknown. Each attempt gets a new `tx`. If `work` returns a lazy result, such as a generator, nothing is
        written and InvalidArgument is raised.
        """
        tx = self.transaction(timeout=self._inner.timeout if timeout is None else timeout)
        while True:
            try:
                with tx:
                    return blocking_result(work, tx)
            except Exception as error:
                tx = tx.next_attempt(error)

    def machine(self, cls: type[StateMachine]) -> MachineProxy:
        """Return an object with the commands and queries of `cls`, the StateMachine class that the nodes replicate.

            shop = db.machine(Inventory)
            is_reserved = shop.reserve("teapot", 3)

        Each method also takes `timeout=`, and queries take the options of `get`. What it raises is that of `call` and
        `query`. A sharded cluster has no such class: InvalidCommand is raised, here or by the first method.
        """
        return MachineProxy.around(self._inner.machine(cls), self._thread)

    def call(self, method: Callable[..., Any], *args: Any, timeout: float | None = None, **kwargs: Any) -> Any:
        """Carry out a @command of the replicated StateMachine class, and return what it returned.

            is_reserved = db.call(Inventory.reserve, "teapot", 3)  # or db.machine(Inventory).reserve(...)

        Raises CommandFailed if the command raised; the state is as it was before then.
        """
        return self._thread.call(self._inner.call(method, *args, timeout=timeout, **kwargs))

    def query(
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

            count = db.query(Inventory.available, "teapot")  # or db.machine(Inventory).available(...)

        The options are those of `get`. Raises CommandFailed if the query raised.
        """
        return self._thread.call(
            self._inner.query(
                method,
                *args,
                consistency=consistency,
                replica=replica,
                max_staleness=max_staleness,
                timeout=timeout,
                **kwargs,
            )
        )

    def crdt(self, name: str, kind: type | str, *, consistency: str = "one", node: str | None = None) -> ObjectHandle:
        """Return the object `name`, of a type of `aegis_replication.crdt`. Its first change makes it.

            visits = db.crdt("visits", PNCounter)
            visits.increment()
            print(visits.value())

        Any node changes and reads objects, also one that is cut off. The client stays with the first that answers.

        * `consistency`: how many nodes take part in calls that name no level: "one", "quorum" or "all".
        * `node`: the name of the only node to ask.
        """
        return ObjectHandle.around(self._inner.crdt(name, kind, consistency=consistency, node=node), self._thread)

    def crdts(
        self, prefix: str = "", *, limit: int | None = None, node: str | None = None, timeout: float | None = None
    ) -> NamesAndTypes:
        """Return the name and the type's name of each object of one node whose name begins with `prefix`.

        They are ordered by name; `limit` is how many are returned at most.
        """
        return self._thread.call(self._inner.crdts(prefix, limit=limit, node=node, timeout=timeout))

    def export_crdts(
        self, *, consistency: str = "quorum", node: str | None = None, timeout: float | None = None
    ) -> bytes:
        """Return all objects as of one moment at one node, for `import_crdts`. `timeout` is for each step.

        The node first fetches the changes of as many members as `consistency` says. Raises NotEverywhere if it can't.
        """
        return self._thread.call(self._inner.export_crdts(consistency=consistency, node=node, timeout=timeout))

    def import_crdts(
        self, export: bytes, *, consistency: str = "quorum", node: str | None = None, timeout: float | None = None
    ) -> int:
        """Merge an export of any cluster into this one, and return how many objects it holds. Safe to repeat.

        Nothing counts twice, and no later change is undone. Returns when as many members as `consistency` says have
        all of it. `timeout` is for each step. Raises UndecodableBytes, with nothing changed, for a damaged export.
        """
        return self._thread.call(self._inner.import_crdts(export, consistency=consistency, node=node, timeout=timeout))

    def shard_map(self, *, timeout: float | None = None) -> ShardMap | None:
        """Return the shards with the nodes that should hold each; None if the cluster isn't sharded.

        Any node answers, from its copy of the catalog, which may be a moment behind. No leader is needed.
        """
        return self._thread.call(self._inner.shard_map(timeout=timeout))

    def shard_of(self, key: Text, *, timeout: float | None = None) -> GroupId:
        """Return the id of the shard that holds `key` by this client's last map; 1 if the cluster isn't sharded."""
        return self._thread.call(self._inner.shard_of(key, timeout=timeout))

    def manage(self, request: ManagementRequest, *, timeout: float | None = None) -> ShardOverview:
        """Send the catalog's leader a request, such as `cluster.MoveReplica`, and return the shards and nodes.

            overview = db.manage(SetNodeState("n2", "draining"))

        It returns when the request is accepted; the moves follow. `Cluster` makes the same requests and waits for them.
        Raises InvalidCommand if the cluster isn't sharded, ChangeRefused if the request can't be met, and ChangePending
        if other moves were in its way until the call timed out.
        """
        return self._thread.call(self._inner.manage(request, timeout=timeout))

    def unsettled_transactions(self, only: str | None = None, *, timeout: float | None = None) -> UnsettledTransactions:
        """Return the transactions over several shards that hold locks or are on record, or `only` the one of this id.

        Each shard names its oldest 1,000 of either kind. Shards that don't answer in time are named in the result.
        """
        return self._thread.call(self._inner.unsettled_transactions(only, timeout=timeout))

    def resolve_transaction(self, id: str, *, timeout: float | None = None) -> bool | None:
        """Settle a transaction now, as leaders do after a second: complete it if it is committed, else abort it.

        Returns whether it is committed; None if no shard holds anything of it any more. Its anchor must have a leader.
        """
        return self._thread.call(self._inner.resolve_transaction(id, timeout=timeout))

    def status(self, *, timeout: float | None = None) -> tuple[NodeStatus, ...]:
        """Ask every known node how it is, and return a NodeStatus of each, ordered by name.

            for node in db.status():
                print(node.node or node.address, node.role, node.error)

        A node that doesn't answer within `timeout` has an `error`; nothing is raised. The default is 1 second plus time
        for the node's distance, after up to 4 seconds for the client's first connection.
        """
        return self._thread.call(self._inner.status(timeout=timeout))

    def close(self) -> None:
        """Close all connections; `with` does it at its end.

        Calls that still wait raise OutcomeUnknown if they are writes on their way, and Unavailable or DeadlineExceeded
        otherwise. Any event loop may close the client, and a cancelled `close` still closes it.
        """
        self._thread.call_close(self._inner.close())

    def __enter__(self) -> Self:
        self._thread.call(self._inner.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._thread.call_close(self._inner.__aexit__(kind, error, traceback))


def connect(
    addresses: str,
    *,
    cluster: str = "",
    timeout: float = TIMEOUT_SECONDS,
    tls: Tls | None = None,
    token: str = "",
    insecure: bool = False,
) -> Client:
    """Return a client of the cluster whose nodes listen at `addresses`, such as "aegis://n1:7480,n2:7480".

        with sync.connect("aegis://n1:7480,n2:7480") as db:
            db.put("greeting", "hello")

    One address is enough, since the cluster names the other nodes; with several, one of them may be down. Without a
    port, 7480 is taken. "grpc://" is for nodes that speak gRPC. Nothing is sent before the first call.

    * `cluster`: the cluster's name. Calls raise Refused when the nodes belong to another one. "": any cluster.
    * `timeout`: seconds that a call may take which names no `timeout` itself.
    * `tls`: the client's certificate, as `Tls("certs/alice.crt")`. Without it connections are plain.
    * `token`: a user's token, for a cluster that has users. It goes before the name in a certificate.
    * `insecure=True`: send the token to other machines although TLS isn't required.

    Raises InvalidArgument when `addresses` can't be read, and ConfigError when the files of `tls` can't be used.
    """
    return Client.around(
        client.connect(addresses, cluster=cluster, timeout=timeout, tls=tls, token=token, insecure=insecure),
        CurrentBackground(),
    )
