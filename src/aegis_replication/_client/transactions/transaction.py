"""Optimistic transactions: buffered writes commit atomically if the keys that were read are unchanged."""

import asyncio
import builtins
import os
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from copy import copy
from itertools import chain
from random import Random
from typing import Any, Final, Self, TypeAlias

from msgspec.structs import astuple, replace

from aegis_replication._base.arguments import several
from aegis_replication._base.forks import is_inherited, require_own
from aegis_replication._base.interruptions import is_interruption
from aegis_replication._base.short_paths import loop_time, move_to_loop, running_loop
from aegis_replication._client.arguments import (
    Text,
    async_form,
    comparison,
    key_range,
    range_to_delete,
    value_bytes,
    whole,
)
from aegis_replication._client.guards import Fence, Guards, LeaseLike, Ttl, ttl_ms_of
from aegis_replication._client.rpc.groups import Write
from aegis_replication._client.rpc.levels import QUORUM, READ_OPTIONS
from aegis_replication._client.spans import at_most, range_query, scan_pages, scan_query
from aegis_replication._client.transactions.confirmation import (
    CONFIRM_SECONDS_MIN,
    Confirmation,
    LeaderChanged,
    Leaders,
)
from aegis_replication._client.transactions.decisions import LogKeys
from aegis_replication._client.transactions.enclosing import Ending, note_entry
from aegis_replication._client.transactions.enlistment import Enlistment
from aegis_replication._client.transactions.ranges import Keyspace, Ranges
from aegis_replication._client.transactions.resources import Resource
from aegis_replication._client.transactions.tickets import ReadAhead, Ticket
from aegis_replication._client.transactions.upkeep import IndexUpkeep
from aegis_replication._core.transactions.atomic_commit import TransactionState
from aegis_replication.errors import (
    AegisError,
    Conflict,
    DeadlineExceeded,
    InvalidArgument,
    InvalidValue,
    LimitExceeded,
    NotAnInteger,
    NotEverywhere,
    OutcomeUnknown,
    Retryable,
    TransactionEnded,
    Unavailable,
    UniqueViolation,
)
from aegis_replication.state_machine.commands import (
    OPERATIONS_PER_BATCH_MAX,
    Batch,
    BatchResult,
    CheckRange,
    Condition,
    Delete,
    Increment,
    KeyValue,
    Operation,
    Page,
    Put,
    Range,
    Store,
    keys_of,
    text_key,
)
from aegis_replication.state_machine.limits import INTEGER_HIGHEST, INTEGER_LOWEST, incremented
from aegis_replication.state_machine.message import NO_KEYS, Footprint, Span, contains, intersection

PAUSE_SECONDS: Final = 0.002
PAUSE_SECONDS_MAX: Final = 0.25

IMMEDIATE_RETRIES_MAX: Final = 10
"""How many retries begin as soon as their keys are reserved. Later ones pause first."""

_UNCOMMITTED: Final = (TransactionState.PREPARING, TransactionState.ABORTED)
_CAUSED_BY_VALUES: Final = (InvalidValue, NotAnInteger, UniqueViolation)

OWN_WRITE_ATTEMPTS_MAX: Final = 2
"""How many attempts may write through the client to a key that they have read."""

OWN_WRITE_ADVICE: Final = "write through tx, or through collection.within(tx)"

# What errors call the requests of a transaction: its caller knows of no batch.
READ: Final = "a read of the transaction"
COMMIT: Final = "the transaction's commit"

Found: TypeAlias = list[KeyValue | None]


class Transaction:
    """An optimistic, serializable transaction over keys. Create one with `db.transaction()`.

        async with db.transaction() as tx:
            if await tx.increment("stock", -1) < 0:
                raise LookupError("sold out")
            await tx.put("order/17", "teapot")

    The transaction commits at the end of its block. If the block raises, nothing is written. Reads go to the cluster
    immediately. Writes are buffered until the commit and are visible to the transaction's own reads.
    If another writer changed a key or range that was read, the commit writes nothing and raises Conflict.

    Separate reads may see inconsistent values, from before and after another transaction. The commit then fails, but
    the block's code still runs with those values, so read related keys with one `get_many`. Reading and writing more
    than 10,000 keys raises LimitExceeded. The keys may be in any shards, but a read is a consistent snapshot only
    within one shard.
    """

    __slots__ = (
        "__weakref__",
        "_ahead",
        "_begun_at",
        "_bypassed_keys",
        "_confirmation",
        "_conflict",
        "_deadline",
        "_endings",
        "_enlistment",
        "_expiring",
        "_get_many",
        "_guards",
        "_has_outdated_itself",
        "_incremented",
        "_is_bypassed",
        "_is_confined",
        "_keyspace",
        "_log_keys",
        "_process",
        "_random",
        "_ranges",
        "_read",
        "_reserved",
        "_seconds",
        "_state",
        "_submitted_at",
        "_successor",
        "_ticket",
        "_tries",
        "_upkeep",
        "_write_batch",
        "_write_commit",
        "_written",
    )

    def __init__(
        self,
        get_many: Callable[..., Awaitable[Found]],
        write: Write,
        *,
        timeout: float | None,
        random: Random,
        log_keys: Callable[[], LogKeys] | None = None,
        keyspace: Keyspace | None = None,
    ) -> None:
        self._log_keys = log_keys
        self._get_many, self._write_batch = get_many, write
        self._random = random
        self._seconds = timeout  # for the whole transaction, from its first request on; None: each has the client's
        self._deadline: float | None = None  # by the loop's clock
        self._tries = 0  # that ended with a conflict
        self._keyspace = keyspace
        # From the first conflict on: the last conflict, the transaction's place in the queues, and the reserved keys.
        self._conflict: Conflict | None = None
        self._ticket: Ticket | None = None
        self._reserved = NO_KEYS
        self._bypassed_keys: tuple[bytes, ...] = ()  # one for each attempt with `_is_bypassed`
        self._process = 0  # that has entered or used the transaction first
        self._endings: builtins.list[Ending] | None = None  # None outside the transaction's block
        self._successor: Transaction | None = None  # the result of `next_attempt`
        self._begin()

    def _begin(self, earlier: Confirmation | None = None) -> None:
        """Forget all reads and writes: the transaction begins, or runs again."""
        self._state = TransactionState.PREPARING
        self._guards = Guards()
        self._expiring: dict[bytes, Store] = {}  # the written keys that get a ttl or a lease
        self._incremented: set[bytes] = set()  # the written keys that keep the expiry of the item that was read
        # Each key as it was read from the cluster.
        self._read: dict[bytes, KeyValue | None] = {}
        self._confirmation = Confirmation(earlier)
        # The new value of each key that is to be written; None: it is to be removed.
        self._written: dict[bytes, bytes | None] = {}
        self._is_confined = False  # whether only the event loop may change `_written`
        self._enlistment: Enlistment | None = None
        self._write_commit: Write | None = None  # replaces `_write_batch` if the commit also ends jobs of a queue
        self._ranges = Ranges()
        self._upkeep: IndexUpkeep | None = None  # from the first use of an index on
        self._ahead: ReadAhead | None = None
        self._begun_at: float | None = None  # the time of this attempt's first request
        self._submitted_at: float | None = None
        self._is_bypassed = False  # whether this attempt's own code has written through the client to a key it read
        self._has_outdated_itself = False  # whether it has done so after its rollback, which is legitimate

    @property
    def state(self) -> TransactionState:
        """The current state of the transaction, such as PREPARING (before the commit) or COMMITTED."""
        return self._state

    # --- reads ---

    async def get(self, key: Text) -> KeyValue | None:
        """Return the value of `key` with its version, or None when the key is absent.

        A value that this transaction has written has the version 0, since it gets one only at the commit.
        """
        self._require_open()
        name = text_key(key)
        if name not in self._read and name not in self._written and not self._ranges.is_cleared(name):
            await self._fetch([name])
        return self._visible_item(name)

    async def get_many(self, keys: Iterable[Text]) -> Found:
        """Return a list with the value and version of each of `keys`, in their order; None for absent ones.

        Keys read for the first time form a consistent snapshot if they fit one shard's reply (1 MiB).
        """
        self._require_open()
        names = [text_key(key) for key in several("keys", keys)]
        missing = [*dict.fromkeys(name for name in names if name not in self._read and name not in self._written)]
        if self._ranges.cleared:
            missing = [name for name in missing if not self._ranges.is_cleared(name)]
        await self._fetch(missing)
        return [self._visible_item(name) for name in names]

    async def _fetch(self, missing: Sequence[bytes]) -> None:
        """Read keys from the cluster, and record them for validation."""
        if not missing:
            return
        self._require_capacity(len(missing))
        attempt, seconds = self._tries, self._time_left()
        found = None if self._ahead is None else self._ahead.take(missing)
        if found is None:
            if seconds is not None and missing[0] in self._confirmation.repeated:
                seconds = max(seconds, CONFIRM_SECONDS_MIN)
            try:
                found = await self._read_keys([*missing], seconds)
            except LimitExceeded as error:
                raise _too_large(error, READ) from None
            self._require_attempt(attempt)
        self._confirmation.is_due |= self._confirmation.is_deferred and bool(self._confirmation.leaders)
        for name, item in zip(missing, found, strict=True):
            self._read.setdefault(name, item)  # another task of this transaction may have read it meanwhile

    async def _read_keys(self, names: builtins.list[bytes], seconds: float | None) -> Found:
        """Return the items of `names`, without confirmation if that is allowed and possible."""
        confirmation = self._confirmation
        if confirmation.is_deferred and self._keyspace is not None and self._keyspace.offers_unconfirmed():
            await move_to_loop()
            read = await self._keyspace.get_unconfirmed(names, seconds)
            if read and confirmation.is_deferred:  # otherwise `_confirm_early` has missed this read
                confirmation.leaders, confirmation.loop = confirmation.leaders | read[1], running_loop()
                return read[0]
            seconds = self._time_left()
        return await self._get_many(names, READ_OPTIONS[QUORUM], seconds, name=READ)

    async def _still_lead(self, leaders: Leaders) -> bool:
        """Return whether majorities confirm `leaders`, even after the deadline."""
        assert self._keyspace is not None, "only a keyspace makes unconfirmed reads"
        return await self._keyspace.still_lead(leaders, max(self._time_left() or 0.0, CONFIRM_SECONDS_MIN))

    async def _confirm_early(self) -> None:
        """Confirm the reads now, and all later ones at once, before a step that a rerun couldn't undo.

        Raises TransactionEnded if the function must run again. A nested retry loop would take a Conflict for its own.
        """
        if self._state not in _UNCOMMITTED or is_inherited(self._process):
            return
        if self._confirmation.loop not in (None, running_loop()):  # the step is that of a client on another event loop
            return
        self._confirmation.is_deferred = False
        try:
            await self._confirmation.confirm(self._still_lead)
        except LeaderChanged as error:
            if self._state in _UNCOMMITTED:  # otherwise the commit validates the reads
                raise TransactionEnded(TransactionState.ABORTED.value) from error

    def _visible_item(self, name: bytes) -> KeyValue | None:
        """Return the item that this transaction sees for a key that it has read or written."""
        if name not in self._written:
            return None if self._ranges.cleared and self._ranges.is_cleared(name) else self._read[name]
        value = self._written[name]
        return None if value is None else KeyValue(name, value, 0)

    # --- ranges ---

    async def list(
        self,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        limit: int = 1_000,
        cursor: bytes | None = None,
        reverse: bool = False,
    ) -> Page:
        """Return one page of a range, including this transaction's writes. The arguments are those of `Client.list`.

        If another writer adds, changes or removes a key in the part of the range that the page covers, the commit
        raises Conflict.
        """
        return await self._page(range_query(key_range(prefix, start, end), limit, reverse, cursor))

    async def scan(
        self,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        page_size: int | None = None,
        max_items: int | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> AsyncIterator[KeyValue]:
        """Iterate over a range as in `Client.scan`. Each page is read and validated as by `list`.

        A write made during the iteration appears only if its page has not been fetched yet.
        """
        query = scan_query(key_range(prefix, start, end), reverse, page_size, max_items, limit)
        async for item in at_most(max_items, scan_pages(query, self._page)):
            yield item

    async def count(self, *, prefix: Text | None = None, start: Text | None = None, end: Text | None = None) -> int:
        """Return the number of keys in a range, including this transaction's writes.

        If another writer changes any key of the range, the commit raises Conflict.
        """
        keyspace, attempt, span = self._open_keyspace(), self._tries, key_range(prefix, start, end)
        exists = {name: self._written[name] is not None for name in self._ranges.written_in(span, self._written)}
        replaced = [name for name in exists if not self._ranges.is_cleared(name)]
        stored = await self._ranges.count(keyspace, span, self._time_left)
        self._require_attempt(attempt)
        self._require_capacity(0)
        await self._fetch([name for name in replaced if name not in self._read])
        return max(stored - sum(self._read[name] is not None for name in replaced), 0) + sum(exists.values())

    async def delete_range(
        self, *, prefix: Text | None = None, start: Text | None = None, end: Text | None = None
    ) -> int:
        """Remove all keys of a range when the transaction commits, and return their `count`.

        Raises InvalidArgument if no range is given; `start=""` removes everything.
        """
        span = range_to_delete(prefix, start, end)
        self._require_open()
        while True:
            changes = self._ranges.changes_in(span, self._written)
            if not (total := await self.count(prefix=prefix, start=start, end=end)):
                return 0
            if changes == self._ranges.changes_in(span, self._written):  # else another task has outdated the count
                self._require_capacity(1)
                self._ranges.clear(span, self._written)
                return total

    async def _page(self, query: Range) -> Page:
        """Return the first page of `query` as this transaction sees it."""
        attempt = self._tries
        page = await self._ranges.page(self._open_keyspace(), query, self._written, self._time_left)
        self._require_attempt(attempt)
        self._require_capacity(0)
        return page

    # --- writes ---

    async def put(self, key: Text, value: Text, *, ttl: Ttl | None = None, lease: LeaseLike | None = None) -> None:
        """Set `key` to `value` when the transaction commits. `ttl` and `lease` are those of `Client.put`."""
        await self._write_from_any_thread(text_key(key), value_bytes(value), ttl, lease)

    def fence(self, held: Fence) -> Self:
        """Commit writes only if the lock `held` is still held. Otherwise the commit raises LeaseLost."""
        self._require_open()
        self._guards.fence(held)
        return self

    async def delete(self, key: Text) -> None:
        """Remove `key` when the transaction commits."""
        await self._write_from_any_thread(text_key(key), None)

    async def cas(
        self,
        key: Text,
        new: Text | None,
        *,
        expect: Text | None = None,
        expect_version: int | None = None,
        ttl: Ttl | None = None,
        lease: LeaseLike | None = None,
    ) -> bool:
        """Compare and set: set `key` to `new` if it holds `expect`, or has the version `expect_version`.

        With `new=None` the key is removed. `expect_version=0` means that it must be absent. If both are given, both
        must hold; if neither is, it raises InvalidArgument. Returns whether the key will be set; the transaction
        continues in either case. As with `put`, the key becomes permanent unless `ttl` or `lease` is given.
        """
        wanted, wanted_version = comparison(expect, expect_version)
        name, value = text_key(key), None if new is None else value_bytes(new)
        found = await self.get(name)
        # A value that this transaction wrote has no version yet, so it is none that could be expected.
        version = 0 if found is None else found.version or None
        if wanted is not None and (found is None or found.value != wanted):
            return False
        if wanted_version not in (None, version):
            return False
        self._write(name, value, ttl, lease)
        return True

    async def increment(self, key: Text, by: int = 1, *, ttl: Ttl | None = None) -> int:
        """Add `by` to the decimal integer that `key` holds, and return the sum. An absent key counts as 0.

        An existing key keeps its ttl or lease, and a new one expires `ttl` seconds after the commit.

        Raises NotAnInteger if the key holds anything else, or the sum doesn't fit 64 bits.
        """
        name = text_key(key)
        by = whole("by", by)
        if ttl is not None:
            ttl_ms_of(ttl)  # also if the key exists
        found = await self.get(name)
        total = incremented(b"0" if found is None else found.value, by)
        if total is None:
            raise NotAnInteger(
                f"{name!r} holds {found and found.value[:40]!r}: adding {by} doesn't give a 64-bit integer"
            )
        if found is None:
            self._write(name, b"%d" % total, ttl)
        else:
            if name not in self._written:
                self._write(name, found.value)
                self._incremented.add(name)
            self._written[name] = b"%d" % total
        return total

    def _write(self, name: bytes, value: bytes | None, ttl: Ttl | None = None, lease: LeaseLike | None = None) -> None:
        """Buffer a write until the commit; None removes the key."""
        self._require_open()
        if name not in self._written:
            self._require_capacity(1)
        if value is not None and (ttl is not None or lease is not None):
            self._expiring[name] = Store(name, value, *self._guards.expiry(name, ttl, lease))
        else:
            self._expiring.pop(name, None)
        self._incremented.discard(name)
        self._written[name] = value
        if self._upkeep is not None:
            self._upkeep.note_write(name)

    def _index_upkeep(self) -> IndexUpkeep:
        """Return what indexed collections add to this attempt. Must be called on the event loop."""
        self._require_open()
        if self._upkeep is None:
            self._upkeep = IndexUpkeep(self._written)
        return self._upkeep

    async def _write_from_any_thread(
        self, name: bytes, value: bytes | None, ttl: Ttl | None = None, lease: LeaseLike | None = None
    ) -> None:
        """Buffer a write. A plain one stays on a blocking caller's thread, until the loop has used this transaction."""
        written = self._written
        is_short = not self._is_confined and ttl is None and lease is None and running_loop() is None
        if is_short:
            self._require_open()
            if name not in written:
                self._require_capacity(1)
            written[name] = value  # the only change, so that an interrupt can't leave half of it
            if not self._is_confined:
                return
        await move_to_loop()
        if not (is_short and name in self._written and self._written[name] is value):  # else the loop's copy has it
            self._write(name, value, ttl, lease)

    def _operations(self) -> Iterator[Operation]:
        """Yield the operations that apply the buffered writes."""
        for name, value in self._written.items():
            if value is None:
                yield Delete(name)
            elif name in self._incremented and (found := self._read[name]):
                yield from _increments(name, int(value) - int(found.value))
            else:
                yield replace(self._expiring[name], value=value) if name in self._expiring else Put(name, value)

    # --- commit and rollback ---

    async def enlist(self, resource: Resource) -> Any:
        """Commit `resource`, such as another database, atomically with this transaction.

        Returns the result of the resource's `begin`: for a DbApiResource, the connection to use. Enlisting a resource
        again returns the same result. After a crash, `Client.recover_resources` finishes the commit. The resource and
        the keys have no common isolation; see docs/how-to/external-resources.md.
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
        has_writes = self._written or self._ranges.cleared or self._enlistment or self._write_commit
        if not (has_writes or self._needs_validation()):
            self._state = TransactionState.ABORTED  # unless the confirmation succeeds
            self._release()
            await self._confirmation.confirm(self._still_lead)
            self._state = TransactionState.COMMITTED
            return
        self._state, is_conflict = TransactionState.COMMITTING, False
        try:
            await (self._enlistment.commit(self._submit) if self._enlistment else self._submit())
        except NotEverywhere:  # committed on a majority, although not applied by every voter
            self._state = TransactionState.COMMITTED
            raise
        except (OutcomeUnknown, asyncio.CancelledError):
            self._state = TransactionState.UNKNOWN
            raise
        except BaseException as error:
            self._state, is_conflict = TransactionState.ABORTED, isinstance(error, Conflict)
            raise
        finally:
            if is_conflict:  # the error itself says that the reads were outdated
                self._confirmation.is_due = False
            else:  # a retry that lost its turn would disturb the next owner
                self._release()
        self._state = TransactionState.COMMITTED

    async def _submit(self, decision: Batch | None = None) -> None:
        """Send the writes as one batch, conditional on the versions that were read. `decision` joins that batch."""
        self._submitted_at = asyncio.get_running_loop().time()
        if self._deadline is not None and self._submitted_at >= self._deadline:
            raise DeadlineExceeded(
                f"the transaction timed out after {self._seconds:g} s, before its commit; nothing was written: run it "
                "again, or give it a longer timeout"
            )
        operations = [*self._ranges.operations(), *self._operations()]
        conditions = [
            Condition(name, expect_version=0 if item is None else item.version)
            for name, item in self._read.copy().items()  # another thread's `get` may be adding a key
        ]
        conditions += self._guards.fences
        await self._guards.prepare(self._time_left())
        if self._upkeep is not None:
            operations += await self._upkeep.operations(self)
        if decision is not None:
            operations += decision.operations
            conditions += decision.conditions
        if self._ticket is not None:
            operations += self._ticket.priorities()
        try:
            command = Batch(tuple(operations), tuple(conditions))
            write = self._write_commit or self._write_batch
            result: BatchResult = await write(command, None, self._time_left(), name=COMMIT)
        except LimitExceeded as error:
            raise _too_large(error, "a transaction") from None
        if not result:
            assert result.failed is not None, "a batch that was not carried out names no condition"
            failed = (command.conditions + command.operations)[result.failed]
            self._guards.check(failed)
            if not (index := self._upkeep and self._upkeep.index_of(failed)):
                raise _conflict_at(failed)
            self._read[index.status_key] = await index.renew(self)
            await self._submit(decision)

    async def rollback(self) -> None:
        """End the transaction without writing anything. Does nothing if it has already ended."""
        if self._state is TransactionState.PREPARING and not is_inherited(self._process):
            self._state = TransactionState.ABORTED
            self._release()
            if self._enlistment:
                await self._enlistment.rollback()

    async def next_attempt(self, error: Exception) -> "Transaction":
        """If another client's write caused `error`, reserve the keys and return a new attempt. The deadline stays.

        `transact` calls this; call it only in a retry loop of your own. This transaction stays ended, so tasks or
        threads that still use it get TransactionEnded. Besides a Conflict, an InvalidValue, NotAnInteger,
        UniqueViolation or exception of your own code is retried if the transaction had read outdated values. Raises
        Conflict if the timeout leaves no time for that. Raises `error` if it has another cause, and always after a
        commit, including one of unknown outcome. An exception with which a signal handler has interrupted a blocking
        call is never retried.
        """
        attempt = copy(self)
        attempt._endings = attempt._successor = None
        await attempt.restart_after(error)
        self._successor = attempt
        return attempt

    def _latest_attempt(self) -> "Transaction":
        """Return the attempt that decides the outcome of this transaction."""
        attempt = self
        while attempt._successor is not None:
            attempt = attempt._successor
        return attempt

    async def restart_after(self, error: Exception) -> None:
        """Reopen this transaction under the conditions of `next_attempt`, which is the safer choice.

        All tasks and threads of the failed attempt must have ended: their later writes would join the new attempt.
        """
        try:
            await self._restart_after(error)
        except AegisError as final:
            if self._bypassed_keys:
                text = re.sub("nothing was written|wrote nothing", "did not commit", str(final))
                key = self._bypassed_keys[-1][:60]
                final.args = (f"{text}. The function's writes through the client remain, such as that of key {key!r}",)
            raise

    async def _restart_after(self, error: Exception) -> None:
        """Reopen this transaction, or raise the error that ends it."""
        if self._conflict is not None and isinstance(error, DeadlineExceeded | Unavailable | OutcomeUnknown):
            error.args = (f"{error} (attempt {self._tries + 1}, after a conflict on key {self._conflict.key[:60]!r})",)
        if self._state is not TransactionState.ABORTED or (self._is_bypassed and isinstance(error, Warning)):
            raise error
        if is_interruption(error):
            raise error
        if len(self._bypassed_keys) >= OWN_WRITE_ATTEMPTS_MAX:
            self._release()
            if not isinstance(error, Conflict):
                raise error
            raise InvalidArgument(
                f"transact: the function aborted {OWN_WRITE_ATTEMPTS_MAX} attempts by writing through the client to a "
                f"key that they had read: {OWN_WRITE_ADVICE}"
            ) from None
        if await self._confirmation.may_have_caused(error, self._still_lead):
            # A reservation would make a reader wait for writers, and the retry's validation would need a write.
            self._tries += 1
            repeated = self._read.keys()
            self._begin()
            self._confirmation.repeated = repeated
            return
        keys = self._keys_to_reserve()
        is_final = isinstance(error, AegisError) and not isinstance(error, _CAUSED_BY_VALUES)
        if isinstance(error, Conflict):
            self._conflict = error
        elif is_final or self._has_outdated_itself or (conflict := await self._validate_reads()) is None:
            raise error
        elif self._deadline is not None and self._deadline <= loop_time():
            raise conflict from error
        else:
            conflict.__cause__, error = error, conflict  # the time may still run out before the retry
        self._tries += 1
        if self._tries > IMMEDIATE_RETRIES_MAX:  # reservations don't help, as when the function itself raises Conflict
            self._release()
            await self._pause(self._tries - IMMEDIATE_RETRIES_MAX, error)
        is_reserved = await self._reserve(keys)
        if not is_reserved:
            await self._pause(self._tries, error)
        earlier, has_read_ahead = self._read, self._has_read_ahead
        self._begin(self._confirmation)
        # An attempt whose own code changes a key before reading it would fail after every read-ahead.
        if is_reserved and self._ticket is not None and not has_read_ahead:
            self._ahead = ReadAhead(self._ticket.values, earlier)

    async def _pause(self, failures: int, error: Exception) -> None:
        """Sleep for a random time that grows with `failures`. Raises `error` if that would pass the deadline."""
        self._time_left()  # starts the timeout if the attempt has sent no request
        pause = min(PAUSE_SECONDS * 2.0 ** min(failures, 10), PAUSE_SECONDS_MAX) * self._random.random()
        if self._deadline is not None and self._deadline <= asyncio.get_running_loop().time() + pause:
            raise error
        await asyncio.sleep(pause)

    async def _confirm_before(self, write: Footprint) -> None:
        """Confirm the reads if this attempt's own code is about to change one of their keys through a client."""
        if _first_written(write, self._read, ()) is not None:
            await self._confirm_early()

    def _note_own_write(self, write: Footprint, seconds: float) -> float:
        """Record a write that this attempt's own code sends through the client, and return that write's timeout."""
        if self._state not in _UNCOMMITTED:
            return seconds
        held = self._reserved
        key = _first_written(write, self._read, [(each.start, each.end) for each in self._ranges.checks])
        if self._state is TransactionState.ABORTED:
            self._has_outdated_itself |= key is not None
            return seconds
        if key is None and _first_written(write, {*held.read, *held.written}, held.scanned + held.cleared) is None:
            return seconds
        if key is not None and not self._is_bypassed:
            self._is_bypassed, self._bypassed_keys = True, (*self._bypassed_keys, key)
        self._release()  # the write would wait until the attempt's own reservation has lapsed
        return min(seconds, self._time_left() or seconds)

    def _keys_to_reserve(self) -> Footprint:
        """Return what this attempt has accessed, together with the earlier attempts unless that is too much."""
        # The next commit record has another key, but this one queues the retry behind a scan that covers both.
        written = (*self._written, *(self._enlistment.written if self._enlistment else ()))
        own: tuple[Collection[Any], ...] = (self._read, written, self._ranges.scanned, self._ranges.cleared)
        earlier = astuple(self._reserved)
        if sum(map(len, own + earlier)) > OPERATIONS_PER_BATCH_MAX:
            earlier = astuple(NO_KEYS)
        return Footprint(*[tuple(dict.fromkeys([*old, *new])) for old, new in zip(earlier, own, strict=True)])

    async def _reserve(self, keys: Footprint) -> bool:
        """Wait until `keys` are reserved for the next attempt. Return False on timeout, or if that is impossible."""
        if self._keyspace is None or self._begun_at is None:
            return False
        self._ticket, self._reserved = self._ticket or Ticket(), keys
        work_seconds = (self._submitted_at or asyncio.get_running_loop().time()) - self._begun_at
        return await self._keyspace.reserve(self._ticket, keys, work_seconds, self._time_left())

    def _release(self) -> None:
        """Release the reservations of this attempt."""
        if self._ticket is not None:
            self._ticket.release()

    @property
    def _has_read_ahead(self) -> bool:
        """Whether this attempt has used values that came with its reservations."""
        return self._ahead is not None and self._ahead.was_used

    def _needs_validation(self) -> bool:
        """Return whether the reads may be outdated or show different moments. A single linearizable read does not."""
        return len(self._read) + len(self._ranges.checks) > 1 or self._has_read_ahead

    async def _validate_reads(self) -> Conflict | None:
        """Return the conflict if a read is outdated, even after the deadline. Raises if the cluster can't tell now."""
        if not self._needs_validation():
            return None
        self._written = {}  # a range read that is still running needs the old dict unchanged
        self._ranges.cleared.clear()
        self._write_commit, self._guards = None, Guards()
        if (deadline := self._deadline) is not None:
            self._deadline = max(deadline, loop_time() + CONFIRM_SECONDS_MIN)
        try:
            await self._submit()
        except Conflict as conflict:
            return conflict
        except OutcomeUnknown as error:  # of a batch without writes
            raise Unavailable(f"{READ} could not be validated ({error.why}); nothing was written: try again") from error
        except AegisError as error:
            if isinstance(error, Retryable | DeadlineExceeded):
                raise
        finally:
            self._deadline = deadline
        return None

    async def __aenter__(self) -> Self:
        self._process = self._process or os.getpid()
        self._endings = self._endings or []
        note_entry(self)
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        try:
            if error is not None:
                await self.rollback()
            elif self._state is TransactionState.PREPARING and not is_inherited(self._process):
                await self.commit()
            elif self._state is TransactionState.ABORTED and not is_inherited(self._process):
                await self._confirmation.confirm(self._still_lead)  # the function has returned after its rollback
        except BaseException as failure:
            await self._run_endings(failure)
            raise
        await self._run_endings(error)

    async def _run_endings(self, error: BaseException | None) -> None:
        """Mark the block as left, and do the work that has waited for that."""
        endings, self._endings = self._endings, None
        if endings and not is_inherited(self._process):
            for ending in endings:
                await ending(error)

    # --- limits ---

    def _require_open(self) -> None:
        """Raise TransactionEnded after the commit or a rollback. The first call on the loop confines the writes."""
        if self._process != os.getpid():
            require_own(self._process, "transaction")  # a child's reads and writes would never reach the commit
            self._process = os.getpid()
        if not self._is_confined and running_loop() is not None:
            self._is_confined = True
            self._written = self._written.copy()  # `_write_from_any_thread` may still change the original
        if self._state is not TransactionState.PREPARING:
            raise TransactionEnded(self._state.value)

    def _require_attempt(self, attempt: int) -> None:
        """Raise TransactionEnded if the attempt with this number ended during a read."""
        if attempt != self._tries:
            raise TransactionEnded(TransactionState.ABORTED.value)
        self._require_open()

    def _open_keyspace(self) -> Keyspace:
        """Return the Keyspace for reading ranges. Raises TransactionEnded after the commit or a rollback."""
        self._require_open()
        if self._keyspace is None:
            raise InvalidArgument("this transaction has no client: create it with db.transaction()")
        return self._keyspace

    def _require_capacity(self, more: int) -> None:
        """Raise LimitExceeded if `more` keys are too many for one commit."""
        count = len(self._read) + len(self._written) + len(self._ranges) + more
        if count > OPERATIONS_PER_BATCH_MAX and self._upkeep is not None:
            count -= len(self._upkeep.indexes)  # the caller hasn't asked for the reads of their status
        if count > OPERATIONS_PER_BATCH_MAX:
            raise LimitExceeded("a transaction", count, OPERATIONS_PER_BATCH_MAX, "keys read and written")

    def _time_left(self) -> float | None:
        """Return the timeout of the next request; None for the client's default."""
        now = loop_time()
        self._begun_at = self._begun_at or now
        if self._seconds is None:
            return None
        if self._deadline is None:
            self._deadline = now + self._seconds
        return max(self._deadline - now, 0.001)  # a request that is late already ends at once, and says why


def defer_confirmation(tx: Any) -> None:
    """Let the async or blocking `tx` read keys from leaders alone, and validate them at its end.

    The caller must run it in its block, and pass every exception to `next_attempt`, as `transact` does.
    """
    async_form(tx)._confirmation.is_deferred = True


def _increments(key: bytes, by: int) -> list[Increment]:
    """Return the operations that add `by` to `key`. The difference of two 64-bit numbers may need more than one."""
    first = min(max(by, INTEGER_LOWEST), INTEGER_HIGHEST)
    return [Increment(key, first), *(_increments(key, by - first) if by != first else ())]


def _first_written(write: Footprint, keys: Collection[bytes], spans: Sequence[Span]) -> bytes | None:
    """Return a key of `keys` or `spans` that `write` may change, or None if there is none."""
    found = chain(
        (key for key in write.written if key in keys or any(contains(span, key) for span in spans)),
        (key for cleared in write.cleared for key in keys if contains(cleared, key)),
        (shared[0] for cleared in write.cleared for span in spans if (shared := intersection(cleared, span))),
    )
    return next(found, None)


def _conflict_at(failed: Condition | Operation) -> Conflict:
    """Return the error for the condition or range check that failed at the commit."""
    if not isinstance(failed, CheckRange):
        return Conflict(keys_of(failed)[0])
    end = "the last" if failed.end is None else repr(failed.end[:60])
    why = (
        f"the keys from {failed.start[:60]!r} to {end} were changed by another writer since this transaction read them"
    )
    return Conflict(failed.start, why)


def _too_large(error: LimitExceeded, what: str) -> LimitExceeded:
    """Reword a size error about "a request" to name `what`, because the caller sees no requests."""
    return LimitExceeded(what, error.size, error.limit, error.unit) if error.what == "a request" else error
