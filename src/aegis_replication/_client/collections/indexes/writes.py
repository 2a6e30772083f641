"""The writes of an indexed collection. They have the signatures of the client's and the transaction's writes."""

from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, Final

from aegis_replication._client.arguments import NOTHING_TO_COMPARE, async_form, seconds_until, whole
from aegis_replication._client.collections.indexes.cleanup import sweep_for_write
from aegis_replication._client.collections.indexes.layout import EXPIRING, PERMANENT, IndexSet, StoredIndex
from aegis_replication._client.collections.indexes.live import LiveReads
from aegis_replication._client.collections.indexes.statuses import (
    await_registration,
    learn_status,
    maintained,
    status_key_beside,
)
from aegis_replication._client.collections.indexes.uses import IndexUse
from aegis_replication._client.guards import Guards, LeaseLike, Ttl, ttl_ms_of
from aegis_replication._client.outcomes import convert_settled
from aegis_replication._client.rpc.cancelled_writes import unknown_if_interrupted
from aegis_replication._client.rpc.levels import UNCONFIRMED
from aegis_replication._client.rpc.locators import UNSHARDED
from aegis_replication._client.transactions.transaction import Transaction
from aegis_replication.errors import (
    AegisError,
    Conflict,
    InvalidArgument,
    InvalidValue,
    LimitExceeded,
    NotEverywhere,
    OutcomeUnknown,
)
from aegis_replication.state_machine.commands import (
    OPERATIONS_PER_BATCH_MAX,
    Batch,
    BatchResult,
    CheckRange,
    Condition,
    Delete,
    Get,
    KeyValue,
    Operation,
    Put,
    Store,
    Swap,
    keys_of,
)
from aegis_replication.state_machine.index_commands import MARKED
from aegis_replication.state_machine.limits import TTL_MS_MAX

TTL_MARGIN_MS: Final = 1_000  # keys with one deadline may be removed in several steps
DELETE_STEP_KEYS: Final = 2_000  # records and entries

BLIND_INSERTS_AFTER: Final = 16
"""After so many inserts in a row, a put presumes that its key is new too. That saves a bulk load its reads."""

_Entries = dict[bytes, tuple[StoredIndex, bool]]  # by its key, the index of an entry and whether the entry is unique
_Expiry = tuple[Ttl | None, LeaseLike | None]


class TransactionWrites:
    """Adds records to a transaction, together with the changes of their entries.

    The transaction `is_one_call` if it commits within the call of its user that has begun it.
    """

    def __init__(self, indexes: IndexSet, tx: Any, *, is_one_call: bool = False) -> None:
        self._indexes, self._is_one_call = indexes, is_one_call
        self._tx: Transaction = async_form(tx)

    async def put(
        self, key: bytes, data: bytes | None, *, ttl: Ttl | None = None, lease: LeaseLike | None = None
    ) -> None:
        """Set the record at `key`, or remove it if `data` is None. After an error, the transaction is unchanged."""
        await self._write(key, data, _entries_of(self._indexes, key, data), (ttl, lease))

    async def delete(self, key: bytes) -> KeyValue | None:
        """Remove the record at `key`, and return it."""
        return await self._write(key, None, {}, (None, None))

    async def cas(
        self, key: bytes, new: bytes | None, *, expect: bytes | None, expect_version: int | None = None, **expiry: Any
    ) -> bool:
        """Call `put` if the record is as expected, and return whether it was."""
        _check_comparison(expect, expect_version)
        found, entries = await self._tx.get(key), _entries_of(self._indexes, key, new)
        is_expected = partial(_is_expected, expect, expect_version)
        return is_expected(found) and is_expected(
            await self._write(key, new, entries, (expiry.get("ttl"), expiry.get("lease")), is_expected)
        )

    async def touch(self, key: bytes, ttl: Ttl | None) -> KeyValue | None:
        """Give the record at `key` and its entries a new ttl, and return the record."""
        if found := await self._tx.get(key):
            await self._write(key, found.value, _stored_entries(self._indexes, found), (ttl, None))
        return found

    async def delete_range(self, *, start: bytes, end: bytes | None, limit: int | None = None) -> int:
        """Remove the records of a range, or the first `limit` of them, all or none, and return their number."""
        most = limit or OPERATIONS_PER_BATCH_MAX + 1  # enough to exceed the transaction's capacity
        keys = [each.key async for each in self._tx.scan(start=start, end=end, page_size=limit, max_items=most)]
        found = [each for each in await self._tx.get_many(keys) if each]
        with self._indexes:  # one request reads all unique entries
            entries = [pair for each in found for pair in _stored_entries(self._indexes, each).items()]
            await self._tx.get_many([entry for entry, (_, is_unique) in entries if is_unique])
        self._tx._require_capacity(len(keys) + len(entries))
        for key in keys:
            await self.delete(key)
        return len(keys)

    async def _write(
        self,
        key: bytes,
        data: bytes | None,
        new: _Entries,
        expiry: _Expiry,
        is_expected: Callable[[KeyValue | None], bool] = lambda found: True,
    ) -> KeyValue | None:
        """Replace the record at `key` and its entries if the record `is_expected`. Return the previous record."""
        Guards().expiry(key, *expiry)
        tx, (found, old, owners) = self._tx, await self._read(key, new)
        if not is_expected(found[key]):
            return found[key]
        taken = _taken(key, new, old, owners)
        for entry, index in taken.items():
            if (owner := owners.get(entry, key)) != key and not index.is_stale(entry, found[owner]):
                raise index.violation(key, owner, "nothing was written")
            for other in self._unindexed(index, entry):
                if other != key and (stored := found[other]) and index.entry_if_valid(stored) == entry:
                    raise index.violation(key, other, "nothing was written")
        lifetime, ttl, lease = _expiry_of_entries(self._indexes, *expiry)
        checks = checks_for(self._indexes.root, lifetime)
        tx._require_capacity(1 + len(old | new) + len(checks))
        tx._ranges.checks |= dict.fromkeys(checks)
        await (tx.delete(key) if data is None else tx.put(key, data, ttl=expiry[0], lease=expiry[1]))
        for entry, (index, _) in new.items():
            value, held = index.value_of(key, lifetime), found[entry]
            if held is None or held.value != value or lifetime == EXPIRING:
                await tx.put(entry, value, ttl=ttl, lease=lease)
        for entry in old:
            if entry not in new and owners.get(entry, key) == key:
                await tx.delete(entry)
        upkeep = tx._index_upkeep()
        upkeep.note_maintained((key, *new, *old), None if data is None else maintained(self._indexes, key))
        for entry, index in taken.items():
            IndexUse.of(tx, self._indexes, index).taken.add(entry)
        return found[key]

    def _unindexed(self, index: StoredIndex, entry: bytes) -> list[bytes]:
        """Return the keys of the records that might have the values of a unique `entry` without owning it."""
        marked = IndexUse.of(self._tx, self._indexes, index).marked or {}
        return [*marked.get(entry, ()), *self._tx._index_upkeep().bypassed(index.schema.prefix, index.name.encode())]

    async def _read(
        self, key: bytes, new: _Entries
    ) -> tuple[dict[bytes, KeyValue | None], _Entries, dict[bytes, bytes]]:
        """Return the items on which a write depends, the record's old entries, and the owner of each entry read.

        The last round reads all items again from the transaction, so that none of its other tasks can intervene.
        """
        tx, indexes = self._tx, self._indexes
        uses = {index: IndexUse.of(tx, indexes, index, (key, *new)) for index in _to_check(new)}
        statuses = [use.status_key for use in uses.values()]
        needed, is_first = [key, *new, *statuses], True
        while True:
            with indexes:
                found = dict(zip(needed, await tx.get_many(needed), strict=True))
            old = _stored_entries(self._indexes, found[key])
            owners = {
                each: index.owner_of(held) for each, (index, _) in (old | new).items() if (held := found.get(each))
            }
            unique = [entry for entry, (_, is_unique) in old.items() if is_unique]
            taken, is_complete = _taken(key, new, old, owners), True
            for index, use in uses.items():
                learn_status(indexes, index, found[use.status_key])
                if index.known.state == MARKED and use.marked is None and index in taken.values():
                    await use.read_marked(tx, again_at_commit=not self._is_one_call)
                    is_complete = False
                elif index.known.is_unregistered and is_first and not index.known.repair_at:
                    await await_registration(indexes, index, tx._time_left())  # an entry that it adds fails the commit
                    is_complete = False
            is_first = False
            others = [other for entry, index in taken.items() for other in self._unindexed(index, entry)]
            needed = [key, *new, *statuses, *unique, *[owners[entry] for entry in new if entry in owners], *others]
            if is_complete and found.keys() >= {*needed}:
                return found, old, owners


class ClientWrites:
    """Writes each record with its entries in one atomic batch."""

    def __init__(self, indexes: IndexSet) -> None:
        self._indexes, self._client = indexes, indexes.client

    async def put(self, key: bytes, value: bytes, **options: Any) -> Any:
        """Set a record, and return its version."""
        return await self._set(key, value, lambda found: True, lambda _, version: version, **options)

    async def cas(
        self, key: bytes, new: bytes | None, *, expect: bytes | None, expect_version: int | None, **options: Any
    ) -> Any:
        """Set or remove a record if it is as expected, and return a Swap."""
        _check_comparison(expect, expect_version)
        if new is None and (options["ttl"], options["lease"]) != (None, None):
            raise InvalidArgument("new=None removes the key: omit ttl= and lease=")
        is_expected = partial(_is_expected, expect, expect_version)

        def swap(found: KeyValue | None, version: int) -> Swap:
            """Return the result for the record that was compared."""
            if is_expected(found):
                return Swap(True, 0 if new is None else version)
            return Swap(False, found.version if found else 0)

        return await self._set(key, new, is_expected, swap, is_insert=expect_version == 0, **options)

    async def delete(self, key: bytes, **options: Any) -> Any:
        """Remove a record, and return the version that it had."""
        return await self._set(key, None, lambda found: True, lambda old, _: old.version if old else 0, **options)

    async def take(self, key: bytes, **options: Any) -> Any:
        """Remove a record, and return it."""
        return await self._set(key, None, lambda found: True, lambda old, _: old, **options)

    async def touch(self, key: bytes, ttl: Ttl | None, **options: Any) -> Any:
        """Give a record a new ttl, and return its new version."""
        Guards().expiry(key, ttl, None)
        return await self._run(key, lambda tx: tx.touch(key, ttl), lambda _, version: version, **options)

    async def delete_range(
        self, *, start: bytes, end: bytes | None, limit: int, consistency: str | None = None, timeout: Any = None
    ) -> int:
        """Remove the records of a range in atomic steps, and return their number."""
        if whole("limit", limit) < 0:
            raise InvalidArgument(f"limit = {limit}: give 0 (all) or more")
        total, deadline = 0, self._client._deadline(timeout)
        step = max(DELETE_STEP_KEYS // (1 + len(self._indexes.declared)), 1)
        while size := min(step, limit - total if limit else step):
            work = partial(TransactionWrites.delete_range, start=start, end=end, limit=size)
            try:
                with unknown_if_interrupted("delete_range") if total else nullcontext():
                    removed = await self._run(start, work, lambda count, _: count, consistency, seconds_until(deadline))
            except AegisError as error:
                if isinstance(error, LimitExceeded) and (step := size // 2):
                    continue
                if not (total or isinstance(error, OutcomeUnknown | NotEverywhere)):
                    raise
                raise OutcomeUnknown("delete_range", f"it stopped after at least {total:,} keys: {error}") from error
            total += removed
            if removed < size:
                break
        return total

    async def _set(
        self,
        key: bytes,
        data: bytes | None,
        is_expected: Callable[[KeyValue | None], bool],
        result: Callable[[Any, int], Any],
        *,
        is_insert: bool = False,
        ttl: Ttl | None = None,
        lease: LeaseLike | None = None,
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> Any:
        """Try one batch that is conditional on the presumed record. If that fails, write in a transaction."""
        client, entries = self._client, _entries_of(self._indexes, key, data)
        deadline, guards, known = client._deadline(timeout), Guards(), self._indexes.declared[0].known
        record = Delete(key) if data is None else guards.put(key, data, ttl, lease)
        if client._key_router is None:
            await client._route(record, timeout)
        if entries and (unsure := [index for index in self._indexes.declared if not index.known.state]):
            await self._prepare_statuses(unsure, key, deadline)
        found = None
        if not (is_insert or (entries and known.inserts >= BLIND_INSERTS_AFTER and is_expected(None))):
            item = await client._read(Get(key), UNCONFIRMED, seconds_until(deadline))
            found = item and KeyValue(key, item.value, item.version)
        is_change = (found or entries) and is_expected(found)  # otherwise no write would validate the read
        if is_change and (batch := self._replacement(found, record, entries, guards, (ttl, lease))):
            seconds = await guards.prepare(seconds_until(deadline))
            with suppress(Conflict):  # the cluster has gained shards
                if done := await self._send(batch, key, partial(result, found), consistency, seconds):
                    known.inserts = 0 if found else known.inserts + (not is_insert)
                    return result(found, done.results[0])
        known.inserts = 0
        work = partial(
            TransactionWrites._write, key=key, data=data, new=entries, expiry=(ttl, lease), is_expected=is_expected
        )
        return await self._run(key, work, result, consistency, seconds_until(deadline))

    async def _prepare_statuses(self, unsure: list[StoredIndex], key: bytes, deadline: float) -> None:
        """Read the status of indexes that the client uses for the first time, and await their registration."""
        unknown = [index for index in unsure if not index.known.is_known]
        keys = [status_key_beside(self._indexes, index, (key,)) for index in unknown]
        with self._indexes:
            for index, status in zip(unknown, await LiveReads(self._client, deadline).get_many(keys), strict=True):
                learn_status(self._indexes, index, status)
        for index in unsure:
            if index.known.is_unregistered:
                await await_registration(self._indexes, index, seconds_until(deadline))

    def _replacement(
        self, found: KeyValue | None, record: Put | Store | Delete, new: _Entries, guards: Guards, expiry: _Expiry
    ) -> Batch | None:
        """Return the batch that replaces `found`, or None if marked records must be read.

        Its conditions state the usual case: the record owns its old entries, no other record has a new unique one, and
        the statuses are as known.
        """
        indexes, key = self._indexes, record.key
        old, (lifetime, ttl, lease) = _stored_entries(indexes, found), _expiry_of_entries(indexes, *expiry)
        value = indexes.declared[0].value_of(key, lifetime)
        conditions = [Condition(key, None, found.version if found else 0)]
        operations: list[Operation] = [record]
        for entry, (index, is_unique) in new.items():
            known, is_kept = index.known, entry in old
            if is_taken := is_unique and not is_kept:
                if known.state == MARKED:
                    return None
                conditions.append(Condition(entry, None, 0))
            if is_taken or not known.state:
                status = status_key_beside(indexes, index, (key, *new))
                conditions.append(Condition(status, known.value, 0 if known.value is None else None))
            if not is_kept or lifetime == EXPIRING:
                operations.append(guards.put(entry, value, ttl, lease))
        for entry, (_, is_unique) in old.items():
            if is_unique or entry in new:
                conditions.append(Condition(entry, value))
            if entry not in new:
                operations.append(Delete(entry))
        operations += checks_for(indexes.root, lifetime)
        if new and (operation := maintained(indexes, key)):
            operations.append(operation)
        return Batch(tuple(operations), tuple(conditions))

    async def _run(
        self,
        key: bytes,
        work: Callable[[TransactionWrites], Awaitable[Any]],
        result: Callable[[Any, int], Any],
        consistency: str | None = None,
        timeout: float | None = None,
    ) -> Any:
        """Run `work` in a transaction until it commits. Return `result` of its outcome and of the version of `key`."""
        tx: Transaction = self._client.transaction(timeout=self._client._seconds(timeout))
        outcome, version = None, 0

        async def commit(command: Any, level: object, timeout: float | None, *, name: str) -> BatchResult:
            """Send the transaction's batch at the caller's level, and keep the record's version."""
            nonlocal version
            done = await self._send(command, key, partial(result, outcome), consistency, timeout, name)
            version = _version_of(key, command, done)
            return done

        tx._write_batch = commit  # type: ignore[assignment]
        while True:
            try:
                async with tx:
                    outcome = await work(TransactionWrites(self._indexes, tx, is_one_call=True))
                    if not tx._written:  # the outcome follows from one read, which needs no validation
                        await tx.rollback()
                return result(outcome, version)
            except AegisError as error:
                await tx.restart_after(error)

    async def _send(
        self, batch: Batch, key: bytes, result: Callable[[int], Any], level: str | None, seconds: Any, name: str = ""
    ) -> BatchResult:
        """Send `batch`. If its outcome is unknown, `settle` gives `result` of the version of `key`."""
        try:
            with self._indexes:
                done: BatchResult = await self._client._write(batch, level, seconds, name=name)
        except OutcomeUnknown as error:
            convert_settled(error, lambda done: result(_version_of(key, batch, done)) if done else None)
            raise
        return done


def _version_of(key: bytes, batch: Batch, done: BatchResult) -> int:
    """Return the result of the operation on `key` in `batch`; 0 if there is none."""
    return next((each for op, each in zip(batch.operations, done.results, strict=False) if key in keys_of(op)), 0)


def _entries_of(indexes: IndexSet, key: bytes, data: bytes | None) -> _Entries:
    """Return the entries for the object that readers get from `data`. Raises InvalidValue."""
    if data is None:
        return {}
    record = indexes.schema.decode(key, data)
    pairs = [(index, index.entry_of(key, record)) for index in indexes.declared]
    return {entry: (index, is_unique) for index, (entry, is_unique) in pairs}


def _to_check(entries: _Entries) -> list[StoredIndex]:
    """Return the indexes whose status a write of `entries` reads: for uniqueness, or to learn of their registration."""
    return [index for index, is_unique in entries.values() if is_unique or not index.known.state]


def _taken(key: bytes, new: _Entries, old: _Entries, owners: dict[bytes, bytes]) -> dict[bytes, StoredIndex]:
    """Return the unique entries of `new` that the record at `key` doesn't have yet, with their indexes."""
    return {
        entry: index
        for entry, (index, is_unique) in new.items()
        if is_unique and not (entry in old and owners.get(entry) == key)
    }


def _stored_entries(indexes: IndexSet, found: KeyValue | None) -> _Entries:
    """Return the entries of a stored record. Those of an invalid record are unknown, and are left to become stale."""
    try:
        return {} if found is None else _entries_of(indexes, found.key, found.value)
    except InvalidValue:
        return {}


def _expiry_of_entries(indexes: IndexSet, ttl: Ttl | None, lease: LeaseLike | None) -> tuple[bytes, Any, Any]:
    """Return `expiry_in_layout`, and sometimes start a sweep if the entries will outlive their record."""
    expiry = expiry_in_layout(indexes.client, ttl, lease)
    if expiry[0] == PERMANENT and (ttl is not None or lease is not None):
        sweep_for_write(indexes)
    return expiry


def expiry_in_layout(client: Any, ttl: Ttl | None, lease: LeaseLike | None) -> tuple[bytes, Any, Any]:
    """Return the lifetime, the ttl and the lease for the entries of a record with this expiry.

    Shards expire keys independently, so an entry in another shard could vanish before its record. With shards, entries
    are therefore permanent, and the writers of expiring records sweep the indexes.
    """
    if (ttl is None and lease is None) or client._routes.map is not None:
        return PERMANENT, None, None
    ttl_ms = 0 if ttl is None else ttl_ms_of(ttl) + TTL_MARGIN_MS
    return EXPIRING, ttl_ms / 1000 if 0 < ttl_ms <= TTL_MS_MAX else None, lease


def checks_for(root: bytes, lifetime: bytes) -> list[CheckRange]:
    """Return a check of an empty range if entries expire. It makes their commit conflict once there are shards."""
    return [CheckRange(UNSHARDED.id, UNSHARDED.generation, root, root, 0, 0)] if lifetime == EXPIRING else []


def _check_comparison(expect: bytes | None, expect_version: int | None) -> None:
    """Raise InvalidArgument unless a compare-and-set expects a value or a valid version."""
    if expect is None if expect_version is None else whole("expect_version", expect_version) < 0:
        raise InvalidArgument(NOTHING_TO_COMPARE)


def _is_expected(expect: bytes | None, expect_version: int | None, found: KeyValue | None) -> bool:
    """Return whether `found` passes a compare-and-set. A transaction's own write has no version that could pass."""
    value, version = (None, 0) if found is None else (found.value, found.version or None)
    return expect in (None, value) and expect_version in (None, version)
