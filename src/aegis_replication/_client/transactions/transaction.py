"""Optimistic transactions: buffered writes commit atomically if the keys that were read are unchanged."""

import asyncio
from collections.abc import Callable, Iterable
from copy import copy
from random import Random
from types import TracebackType
from typing import Any, Final, Protocol, Self

from aegis_replication._base.arguments import several
from aegis_replication._client.arguments import Text, value_bytes, whole
from aegis_replication._client.guards import Fence, Guards, LeaseLike
from aegis_replication._client.rpc.levels import QUORUM, READINGS, Reading
from aegis_replication._client.transactions.decisions import Keys
from aegis_replication._client.transactions.enlistment import Enlistment
from aegis_replication._client.transactions.resources import Resource
from aegis_replication._core.transactions.atomic_commit import TransactionState
from aegis_replication.errors import (
    AegisError,
    Conflict,
    DeadlineExceeded,
    InvalidArgument,
    LimitExceeded,
    NotAnInteger,
    NotEverywhere,
    OutcomeUnknown,
    TransactionEnded,
)
from aegis_replication.state_machine.commands import (
    OPERATIONS_PER_BATCH_MAX,
    Batch,
    BatchResult,
    Condition,
    Delete,
    KeyValue,
    Operation,
    Put,
    text_key,
)
from aegis_replication.state_machine.limits import incremented

PAUSE_SECONDS: Final = 0.002
PAUSE_SECONDS_MAX: Final = 0.25

# What errors call the requests of a transaction: its caller knows of no batch.
READ: Final = "a read of the transaction"
COMMIT: Final = "the transaction's commit"


class GetMany(Protocol):
    """The request by which a transaction reads."""

    async def __call__(
        self, names: list[bytes], reading: Reading | None, timeout: float | None, *, name: str
    ) -> list[KeyValue | None]:
        """Return what each key holds, in their order; None for absent ones. `name` is used in errors."""


class Write(Protocol):
    """The request by which a transaction commits."""

    async def __call__(self, command: Batch, consistency: str | None, timeout: float | None, *, name: str) -> Any:
        """Execute the command, and return its BatchResult. `name` is used in errors."""


class Transaction:
    """An optimistic, serializable transaction over keys. Create one with `db.transaction()`.

        async with db.transaction() as tx:
            if await tx.increment("stock", -1) < 0:
                raise LookupError("sold out")
            await tx.put("order/17", "teapot")

    The transaction commits at the end of its block. If the block raises, nothing is written. Reads go to the cluster
    immediately and are repeatable. Writes are buffered until the commit and are visible to the transaction's own reads.
    If another writer changed a key that was read, the commit writes nothing and raises Conflict.

    Separate reads may see inconsistent values, from before and after another transaction. The commit then fails, but
    the block's code still runs with those values, so read related keys with one `get_many`. Reading and writing more
    than 10,000 keys raises LimitExceeded. The keys may be in any shards, but a read is a consistent snapshot only
    within one shard.
    """

    __slots__ = (
        "_deadline",
        "_enlistment",
        "_expiring",
        "_get_many",
        "_guards",
        "_log_keys",
        "_random",
        "_read",
        "_seconds",
        "_state",
        "_tries",
        "_write_batch",
        "_written",
    )

    def __init__(
        self,
        get_many: GetMany,
        write: Write,
        *,
        timeout: float | None,
        random: Random,
        log_keys: Callable[[], Keys] | None = None,
    ) -> None:
        self._log_keys = log_keys
        self._get_many, self._write_batch = get_many, write
        self._random = random
        self._seconds = timeout  # for the whole transaction, from its first request on; None: each has the client's
        self._deadline: float | None = None  # by the loop's clock
        self._tries = 0  # that ended with a conflict
        self._begin()

    def _begin(self) -> None:
        """Forget all reads and writes: the transaction begins, or runs again."""
        self._state = TransactionState.PREPARING
        self._guards = Guards()
        self._expiring: dict[bytes, Operation] = {}  # the written keys that have a ttl or a lease
        # Each key as it was read from the cluster.
        self._read: dict[bytes, KeyValue | None] = {}
        # The new value of each key that is to be written; None: it is to be removed.
        self._written: dict[bytes, bytes | None] = {}
        self._enlistment: Enlistment | None = None

    @property
    def state(self) -> TransactionState:
        """The current state of the transaction, such as PREPARING (before the commit) or COMMITTED."""
        return self._state

    # --- reads ---

    async def get(self, key: Text) -> KeyValue | None:
        """Return the value of `key` with its version, or None when the key is absent.

        A value that this transaction has written has the version 0, since it gets one only at the commit.
        """
        return (await self.get_many([key]))[0]

    async def get_many(self, keys: Iterable[Text]) -> list[KeyValue | None]:
        """Return a list with the value and version of each of `keys`, in their order; None for absent ones.

        Keys read for the first time form a consistent snapshot if they fit one shard's reply (1 MiB).
        """
        self._require_open()
        names = [text_key(key) for key in several("keys", keys)]
        missing = [*dict.fromkeys(name for name in names if name not in self._read and name not in self._written)]
        if missing:
            self._require_capacity(len(missing))
            attempt = self._tries
            try:
                found = await self._get_many(missing, READINGS[QUORUM], self._time_left(), name=READ)
            except LimitExceeded as error:
                raise _too_large(error, READ) from None
            if attempt != self._tries:
                raise TransactionEnded(TransactionState.ABORTED.value)
            self._require_open()
            for name, item in zip(missing, found, strict=True):
                self._read.setdefault(name, item)  # another task of this transaction may have read it meanwhile
        return [self._shown(name) for name in names]

    def _shown(self, name: bytes) -> KeyValue | None:
        """Return what this transaction sees at a key that it has read or written."""
        if name not in self._written:
            return self._read[name]
        value = self._written[name]
        return None if value is None else KeyValue(name, value, 0)

    # --- writes ---

    async def put(self, key: Text, value: Text, *, ttl: float | None = None, lease: LeaseLike | None = None) -> None:
        """Set `key` to `value` when the transaction commits. `ttl` and `lease` are those of `Client.put`."""
        self._write(text_key(key), value_bytes(value), ttl, lease)

    def fence(self, held: Fence) -> Self:
        """Commit writes only if the lock `held` is still held. Otherwise the commit raises LeaseLost."""
        self._require_open()
        self._guards.fence(held)
        return self

    async def delete(self, key: Text) -> None:
        """Remove `key` when the transaction commits."""
        self._write(text_key(key), None)

    async def cas(
        self,
        key: Text,
        new: Text | None,
        *,
        expect: Text | None = None,
        expect_version: int | None = None,
        ttl: float | None = None,
        lease: LeaseLike | None = None,
    ) -> bool:
        """Compare and set: set `key` to `new` if it holds `expect`, or has the version `expect_version`.

        With `new=None` the key is removed. `expect_version=0` means that it must be absent. If both are given, both
        must hold; if neither is, it raises InvalidArgument. Returns whether the key is going to be set; the transaction
        goes on in either case.
        """
        if expect is None and expect_version is None:
            raise InvalidArgument("nothing to compare with: give expect=, or expect_version= (0: the key is absent)")
        name, value = text_key(key), None if new is None else value_bytes(new)
        wanted = None if expect is None else value_bytes(expect)
        found = await self.get(name)
        # A value that this transaction wrote has no version yet, so it is none that could be expected.
        version = 0 if found is None else found.version or None
        if wanted is not None and (found is None or found.value != wanted):
            return False
        if expect_version is not None and whole("expect_version", expect_version) != version:
            return False
        self._write(name, value, ttl, lease)
        return True

    async def increment(self, key: Text, by: int = 1) -> int:
        """Add `by` to the decimal integer that `key` holds, and return the sum. An absent key counts as 0.

        Raises NotAnInteger if the key holds anything else, or the sum doesn't fit 64 bits.
        """
        name = text_key(key)
        by = whole("by", by)
        found = await self.get(name)
        total = incremented(b"0" if found is None else found.value, by)
        if total is None:
            raise NotAnInteger(f"{name!r} holds {found and found.value[:40]!r}: no 64-bit integer comes of adding {by}")
        self._write(name, b"%d" % total)
        return total

    def _write(
        self, name: bytes, value: bytes | None, ttl: float | None = None, lease: LeaseLike | None = None
    ) -> None:
        """Keep a write until the commit; None removes the key."""
        self._require_open()
        if name not in self._written:
            self._require_capacity(1)
        if value is not None and (ttl is not None or lease is not None):
            self._expiring[name] = self._guards.put(name, value, ttl, lease)
        else:
            self._expiring.pop(name, None)
        self._written[name] = value

    # --- commit and rollback ---

    async def enlist(self, resource: Resource) -> Any:
        """Commit `resource`, such as another database, atomically with this transaction.

        Returns the result of the resource's `begin`: for a DbApiResource, the connection to use. Enlisting a resource
        again returns the same result. After a crash, `Client.recover_resources` finishes the commit. The resource and
        the keys have no common isolation; see docs/external-resources.md.
        """
        self._require_open()
        if self._log_keys is None:
            raise InvalidArgument("this transaction has no client: create it with db.transaction()")
        self._enlistment = self._enlistment or Enlistment(self._log_keys(), self._time_left)
        return await self._enlistment.add(resource)

    async def commit(self) -> None:
        """Apply all writes atomically. Leaving the transaction's block calls this method.

        If a key that was read has changed, nothing is written and Conflict is raised. If no reply arrives in time,
        OutcomeUnknown is raised: the writes may have been applied, or may still be.
        """
        self._require_open()
        if not self._written and not self._enlistment and len(self._read) <= 1:  # a single read needs no validation
            self._state = TransactionState.COMMITTED
            return
        self._state = TransactionState.COMMITTING
        try:
            await (self._enlistment.commit(self._submit) if self._enlistment else self._submit())
        except NotEverywhere:  # committed on a majority, although not applied by every voter
            self._state = TransactionState.COMMITTED
            raise
        except (OutcomeUnknown, asyncio.CancelledError):
            self._state = TransactionState.UNKNOWN
            raise
        except BaseException:
            self._state = TransactionState.ABORTED
            raise
        self._state = TransactionState.COMMITTED

    async def _submit(self, decision: Batch | None = None) -> None:
        """Send the writes as one batch, conditional on the versions that were read. `decision` joins that batch."""
        if self._deadline is not None and asyncio.get_running_loop().time() >= self._deadline:
            raise DeadlineExceeded(
                f"the transaction timed out after {self._seconds:g} s, before its commit; nothing was written: run it "
                "again, or give it a longer timeout"
            )
        operations: list[Operation] = [
            Delete(name) if value is None else self._expiring.get(name) or Put(name, value)
            for name, value in self._written.items()
        ]
        conditions = [
            Condition(name, expect_version=0 if item is None else item.version) for name, item in self._read.items()
        ]
        conditions += self._guards.fences
        await self._guards.prepare()
        if decision is not None:
            operations += decision.operations
            conditions += decision.conditions
        try:
            command = Batch(tuple(operations), tuple(conditions))
            result: BatchResult = await self._write_batch(command, None, self._time_left(), name=COMMIT)
        except LimitExceeded as error:
            raise _too_large(error, "a transaction") from None
        if not result:
            assert result.failed is not None, "a batch that was not carried out names no condition"
            self._guards.check((command.conditions + command.operations)[result.failed])
            raise Conflict(conditions[result.failed].key)

    async def rollback(self) -> None:
        """End the transaction without writing anything. Does nothing if it has ended already."""
        if self._state is TransactionState.PREPARING:
            self._state = TransactionState.ABORTED
            if self._enlistment:
                await self._enlistment.rollback()

    async def next_attempt(self, error: Exception) -> "Transaction":
        """If another client's write caused `error`, pause and return a new transaction with the same deadline.

        `transact` calls this; call it only in a retry loop of your own. This transaction stays ended, so tasks or
        threads that still use it get TransactionEnded. Besides a Conflict, an exception of your own code is retried if
        the transaction had read outdated values. Raises `error` if it has another cause, if the timeout leaves no time,
        and always after a commit, including one of unknown outcome.
        """
        attempt = copy(self)
        await attempt.restart_after(error)
        return attempt

    async def restart_after(self, error: Exception) -> None:
        """Reopen this transaction under the conditions of `next_attempt`, which is the safer choice.

        All tasks and threads of the failed attempt must have ended: their later writes would join the new attempt.
        """
        if self._state is not TransactionState.ABORTED:
            raise error
        if not isinstance(error, Conflict) and (isinstance(error, AegisError) or not await self._is_outdated()):
            raise error
        self._tries += 1
        pause = min(PAUSE_SECONDS * 2.0 ** min(self._tries, 10), PAUSE_SECONDS_MAX) * self._random.random()
        left = self._time_left()
        if left is not None and left <= pause:
            raise error
        await asyncio.sleep(pause)
        self._begin()

    async def _is_outdated(self) -> bool:
        """Ask whether a key that was read has surely changed since; False if the cluster doesn't answer."""
        if len(self._read) <= 1:
            return False
        self._written.clear()
        try:
            await self._submit()
        except Conflict:
            return True
        except AegisError:
            return False
        return False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if error is not None:
            await self.rollback()
        elif self._state is TransactionState.PREPARING:
            await self.commit()

    # --- limits ---

    def _require_open(self) -> None:
        """Raise TransactionEnded after the commit or a rollback."""
        if self._state is not TransactionState.PREPARING:
            raise TransactionEnded(self._state.value)

    def _require_capacity(self, more: int) -> None:
        """Raise LimitExceeded if `more` keys are too many for one commit."""
        count = len(self._read) + len(self._written) + more
        if count > OPERATIONS_PER_BATCH_MAX:
            raise LimitExceeded("a transaction", count, OPERATIONS_PER_BATCH_MAX, "keys read and written")

    def _time_left(self) -> float | None:
        """Return the timeout of the next request; None for the client's default."""
        if self._seconds is None:
            return None
        now = asyncio.get_running_loop().time()
        if self._deadline is None:
            self._deadline = now + self._seconds
        return max(self._deadline - now, 0.001)  # a request that is late already ends at once, and says why


def _too_large(error: LimitExceeded, what: str) -> LimitExceeded:
    """Reword a size error about "a request" to name `what`, because the caller sees no requests."""
    return LimitExceeded(what, error.size, error.limit, error.unit) if error.what == "a request" else error
