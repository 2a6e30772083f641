"""The reference model of a group that keeps a history, leases and expiring keys. It never forgets a change."""

import json
from collections.abc import Iterable
from math import inf
from typing import Any, ClassVar, Final, NamedTuple, Self

from aegis_replication._core.keys.shards.merge_machine import TakeOver
from aegis_replication._core.protocol.wire import LEASE_NOT_FOUND, REFUSED
from aegis_replication._core.sharding.shard_machine import Split
from aegis_replication._core.transactions.commands import Prepare
from aegis_replication._keys.coordination.merging import ROWS_MULTIPLE
from aegis_replication._keys.machine import make_history_id
from aegis_replication.errors import InvariantBroken
from aegis_replication.log import FORMAT_EFFECTS, Entry
from aegis_replication.simulation.checkers.model import Answer, _matches_expectation, entry_decoder, failure_answer
from aegis_replication.simulation.checkers.transactions import (
    Items,
    RangeModel,
    TransactionLedger,
    _batches_conflict,
    _Body,
    batch_of,
    locked_answer,
)
from aegis_replication.state_machine import commands
from aegis_replication.state_machine.coordination import Annul, Grant, LimitHistory, Renew, Revoke, Tick, Track

OVERDUE_MS: Final = 1

_TrackingCommand = Grant | Renew | Revoke | Annul | Tick | LimitHistory
_ExpiryKeeper = commands.Increment | commands.IncrementExpiring | commands.Rewrite | commands.UpdateFields


class KeyChange(NamedTuple):
    """A change of one key, with the fields that a watcher sees."""

    revision: int
    kind: str
    value: bytes | None
    previous: bytes | None
    version: int


class _ExpiringItem(tuple[bytes, int]):
    """A value and its version, with a lease or a time of expiry. A plain put replaces it by a plain tuple."""

    lease: int
    expires_ms: int

    def __new__(cls, item: Iterable[Any], lease: int, expires_ms: int) -> Self:
        self = super().__new__(cls, item)
        self.lease, self.expires_ms = lease, expires_ms
        return self


def _with_expiry_of(held: tuple[bytes, int], item: tuple[bytes, int]) -> _ExpiringItem:
    """Return `item` with the lease and the time of expiry of `held`."""
    return _ExpiringItem(item, getattr(held, "lease", 0), getattr(held, "expires_ms", 0))


class CoordinationModel(RangeModel):
    """A model of a tracked machine, which predicts its results and the changes that watchers see."""

    promise: ClassVar[str] = "leases, ttls and transactions follow the log"
    decoder = entry_decoder(_Body | Track | _TrackingCommand)

    def __init__(self, ledger: TransactionLedger, sessions_max: int, idle_ms: int) -> None:
        super().__init__(ledger, sessions_max, idle_ms)
        self.changes: dict[bytes, list[KeyChange]] = ledger.changes
        self.merged_floor = 0  # the keys of merged shards may lack changes up to this revision
        self._allowance = 0  # twice the number of changes that the history keeps beyond its limit after a merge
        self.leases: dict[int, tuple[int, int]] = {}  # ttl and deadline; the ttl of an annulled lease is 0
        self.expired: set[int] = set()  # the leases that a Tick has ended in this shard
        self.reached: dict[int, int] = {}  # the revision after each entry
        self.clock_ms = self.term = self._format = 0
        self._retained_changes: list[tuple[int, bytes]] = []  # the revision and the key of each change above the floor

    def apply(self, entry: Entry) -> list[Answer]:
        """Apply `entry` and return the results of its commands."""
        self.term, self._format = entry.term, entry.format
        answers = super().apply(entry)
        self.reached[entry.index] = self.revision
        return answers

    def keys_of_lease(self, lease: int) -> list[bytes]:
        """Return the keys of a lease, in order."""
        return sorted(key for key, item in self.items.items() if getattr(item, "lease", 0) == lease)

    def due_keys(self, now_ms: float) -> list[bytes]:
        """Return the keys that expire until `now_ms`, in order."""
        return sorted(key for key, item in self.items.items() if 0 < getattr(item, "expires_ms", 0) <= now_ms)

    @property
    def _now_ms(self) -> int:
        return self._stamp >> 16

    # --- commands ---

    def execute(self, body: Any) -> Answer:
        """Return the answer to a command that is to have its effect now."""
        if isinstance(body, _TrackingCommand):
            self._check_keys(body, ())
            return self._execute_tracking_command(body) if self.history_id else failure_answer(REFUSED)
        answer = super().execute(body)
        if isinstance(body, commands.Lift) and self.history_id:
            self.history_id = make_history_id(self.history_id, body.revision)
            self.floor, self._retained_changes, self._allowance, self.has_merged = self.revision, [], 0, False
        return answer

    def _execute_tracking_command(self, body: _TrackingCommand) -> Answer:
        """Return the answer to a command about leases or the history."""
        leases = self.leases
        match body:
            case Grant(id, ttl_ms):
                if is_new := not self._has_lease(id):
                    leases[id] = ttl_ms, self.clock_ms + ttl_ms
                return is_new
            case Renew(ids):
                leases |= {id: (leases[id][0], self.clock_ms + leases[id][0]) for id in ids if self._has_lease(id)}
                return [leases[id][0] if id in leases else 0 for id in ids]
            case Annul(id):
                return self._has_lease(id) and self._annul_lease(id)
            case Revoke(id):
                existed = self._has_lease(id)
                return id in leases and self._end_lease(id, "delete") and existed
            case LimitHistory(rows_max):
                self.rows_max, self._allowance = rows_max, self._allowance if rows_max >= self.rows_max else 0
                self._trim_history()
                return self.floor
            case Tick(term, clock_ms) if term == self.term:
                if clock_ms < self.clock_ms:
                    raise InvariantBroken("an abandoned lease ends", f"{body} follows a reading of {self.clock_ms}")
                self.clock_ms = clock_ms
                for deadline_ms, id in sorted((deadline_ms, id) for id, (_, deadline_ms) in leases.items()):
                    if deadline_ms <= self.clock_ms:
                        self.expired.add(id)
                        self._end_lease(id, "expire")
                self._delete_unlocked(self.due_keys(self._now_ms), "expire")
        return None

    def _execute_operation(self, body: Any, version: int) -> tuple[Answer, bool]:
        """Return an operation's result and whether it wrote."""
        if isinstance(body, commands.Rewrite):
            return self._rewrite(body, version)
        if isinstance(body, commands.UpdateFields):
            return self._update_fields(body, version)
        if isinstance(body, commands.IncrementExpiring):
            if body.key in self.items:
                return self._increment(body.key, body.by, version)
            answer, wrote = self._execute_operation(commands.Store(body.key, b"%d" % body.by, 0, body.ttl_ms), version)
            return body.by if wrote else answer, wrote
        if not isinstance(body, commands.Store | commands.Touch):
            return super()._execute_operation(body, version)
        if isinstance(body, commands.Touch):
            if body.key not in self.items:
                return 0, False
            body = commands.Store(body.key, self.items[body.key][0], 0, body.ttl_ms)
        if not self.history_id:
            return failure_answer(REFUSED), False
        if body.lease and not self._has_lease(body.lease):
            return failure_answer(LEASE_NOT_FOUND), False
        self.items[body.key] = self._item_to_store(body, version)
        return version, True

    def _rewrite(self, body: commands.Rewrite, version: int) -> tuple[Answer, bool]:
        """Return the result of a Rewrite and whether it wrote."""
        held = self.items.get(body.key)
        if not _matches_expectation(held, body.expect, body.expect_version):
            return [False, held[1] if held else 0], False
        if held:
            self.items[body.key] = _with_expiry_of(held, (body.value, version))
            return [True, version], True
        answer, wrote = self._execute_operation(commands.Store(body.key, body.value, body.lease, body.ttl_ms), version)
        return [True, version] if wrote else answer, wrote

    def _update_fields(self, body: commands.UpdateFields, version: int) -> tuple[Answer, bool]:
        """Return the result of an UpdateFields and whether it wrote. The workload writes compact JSON."""
        if (held := self.items.get(body.key)) is None:
            return [False, 0], False
        try:
            record = json.loads(held[0])
            new = {name.decode(): json.loads(text) for name, text in body.assigned}
            new |= {name.decode(): record[name.decode()] + by for name, by in body.added}
            value = json.dumps(record | new, separators=(",", ":")).encode()
        except ValueError, TypeError, KeyError:
            return [False, held[1]], False
        if not new.keys() <= record.keys() or len(value) > body.bytes_max:
            return [False, held[1]], False
        self.items[body.key] = _with_expiry_of(held, (value, version))
        return [True, version], True

    def _increment(self, key: bytes, by: int, version: int) -> tuple[Answer, bool]:
        """Return the result of an Increment and whether it wrote. The key keeps its expiry."""
        held = self.items.get(key)
        answer, wrote = super()._increment(key, by, version)
        if held and wrote:
            self.items[key] = _with_expiry_of(held, self.items[key])
        return answer, wrote

    def _item_to_store(self, store: commands.Store | commands.Rewrite, version: int) -> _ExpiringItem:
        """Return the item that `store` writes now. If its lease has ended, the item is overdue."""
        if store.lease and not self._has_lease(store.lease):
            return _ExpiringItem((store.value, version), 0, OVERDUE_MS)
        return _ExpiringItem((store.value, version), store.lease, store.ttl_ms and self._now_ms + store.ttl_ms)

    def _write(self, body: Any) -> Answer:
        """Return the answer to a command about keys. It first expires its due keys, or waits if one is locked."""
        batch = batch_of(body)
        if isinstance(body, Prepare) and any(map(self._is_locked, self._due_keys_in_batch(batch))):
            return locked_answer(body)
        if self._format >= FORMAT_EFFECTS and not self._is_blocked(batch):
            due = self._due_keys_used_by(body)
            if any(map(self._is_locked, due)):
                return locked_answer(body)
            self._delete_unlocked(due, "expire")
        before = dict(self.items)
        answer = super()._write(body)
        self._record_changes(before, "delete")
        return answer

    def _resolve_transaction(self, transaction: bytes, is_committed: bool) -> bool:
        """End a transaction, whatever has become of its leases, and expire the due keys that it has unlocked."""
        if transaction not in self.prepared:
            return False
        batch, writes = self.prepared[transaction]
        for each in batch.operations:
            if isinstance(each, _ExpiryKeeper) and each.key in self.items:
                writes[each.key] = (item := writes[each.key]) and _with_expiry_of(self.items[each.key], item)
            elif isinstance(each, commands.Store | commands.Rewrite) and (item := writes[each.key]):
                writes[each.key] = self._item_to_store(each, item[1])
            elif isinstance(each, commands.IncrementExpiring) and (item := writes[each.key]):
                writes[each.key] = self._item_to_store(commands.Store(each.key, item[0], 0, each.ttl_ms), item[1])
        before = dict(self.items)
        super()._resolve_transaction(transaction, is_committed)
        self._record_changes(before, "delete")
        self._delete_unlocked(self._due_keys_in_batch(batch), "expire")
        return True

    def _split(self, split: Split) -> bool:
        """Split the shard. The new one gets all leases, and the history of its keys."""
        super()._split(split)
        new = self.split_off[split.at]
        assert isinstance(new, CoordinationModel), f"a split made a {type(new).__name__}"
        new.merged_floor, new.leases, new.clock_ms = self.merged_floor, dict(self.leases), self.clock_ms
        new._retained_changes = [row for row in self._retained_changes if new.holds(row[1])]
        self._retained_changes = [row for row in self._retained_changes if self.holds(row[1])]
        for shard in (new, self):
            shard._allowance = min(self._allowance, 2 * len(shard._retained_changes))
        return True

    def _merge(self, step: Any) -> None:
        """Take a step of a merge. A freeze trims a history that has grown through earlier merges."""
        super()._merge(step)
        if self.is_frozen:
            self._trim_history(ROWS_MULTIPLE * self.rows_max)

    def _take_over(self, donor: Self, step: TakeOver) -> None:
        """Also add the donor's leases. Each keeps the longest time that it has left, unless a shard has annulled it."""
        self._trim_history(ROWS_MULTIPLE * self.rows_max)
        floors = [each.floor if each.history_id else each.revision for each in (self, donor)]
        self.merged_floor = max(self.merged_floor, donor.merged_floor, *floors)
        super()._take_over(donor, step)
        self._retained_changes = sorted(self._retained_changes + donor._retained_changes)
        self._allowance = 2 * len(self._retained_changes)
        self.clock_ms = max(self.clock_ms, step.lease_clock_ms)
        for id, (ttl_ms, deadline_ms) in sorted(donor.leases.items()):
            moved = ttl_ms, self.clock_ms + deadline_ms - donor.clock_ms
            known = self.leases.get(id, moved)
            self.leases[id] = max(ttl_ms, known[0]), max(moved[1], known[1])
            if not (ttl_ms and known[0]):
                self._annul_lease(id)
        self.expired = (self.expired | donor.expired) - self.leases.keys()

    # --- expiry ---

    def _is_locked(self, key: bytes) -> bool:
        """Return whether a prepared transaction reads or writes `key`."""
        return self._is_blocked(batch_of(commands.Delete(key)))

    def _due_keys_used_by(self, body: Any) -> list[bytes]:
        """Return the due keys that a command reads or writes. A deletion with a limit ends at its last live key."""
        due = self.due_keys(self._now_ms)
        if isinstance(body, commands.DeleteRange) and body.limit:
            live = sorted(key for key in self.items if key >= body.start and key not in due)
            due = [key for key in due if len(live) < body.limit or key < live[body.limit - 1]]
        return [key for key in due if _batches_conflict(batch_of(commands.Delete(key)), batch_of(body))]

    def _due_keys_in_batch(self, batch: commands.Batch) -> list[bytes]:
        """Return the due keys that `batch` names."""
        return [key for key in self.due_keys(self._now_ms) if key in commands.keys_of(batch)]

    def _has_lease(self, id: int) -> bool:
        """Return whether a lease exists, and isn't annulled."""
        return self.leases.get(id, (0, 0))[0] > 0

    def _annul_lease(self, id: int) -> bool:
        """End a lease, keep it with a ttl of 0 until its deadline, and return True."""
        _, deadline_ms = self.leases[id]
        self._end_lease(id, "delete")
        self.leases[id] = 0, deadline_ms
        return True

    def _end_lease(self, id: int, kind: str) -> bool:
        """Remove a lease and its unlocked keys, mark its other keys as overdue, and return True."""
        del self.leases[id]
        keys = self.keys_of_lease(id)
        self.items |= {key: _ExpiringItem(self.items[key], 0, OVERDUE_MS) for key in keys}
        self._delete_unlocked(keys, kind)
        return True

    def _delete_unlocked(self, keys: list[bytes], kind: str) -> None:
        """Delete the unlocked ones of `keys` in one revision."""
        if unlocked := [key for key in keys if not self._is_locked(key)]:
            before, self.revision = self.items, self.revision + 1
            self.items = {key: item for key, item in before.items() if key not in unlocked}
            self.append_serial_state(commands.Batch(()), dict.fromkeys(unlocked))
            self._record_changes(before, kind)

    # --- the history ---

    def _record_changes(self, before: Items, removal_kind: str) -> None:
        """Record the differences between `before` and the current items under the current revision."""
        for key in sorted(before | self.items):
            if (old := before.get(key)) != (new := self.items.get(key)):
                value, version = new or (None, 0)
                kind = "put" if new else removal_kind
                self.changes[key].append(KeyChange(self.revision, kind, value, old[0] if old else None, version))
                if self.history_id:
                    self._retained_changes.append((self.revision, key))
        self._trim_history()

    def _trim_history(self, rows_max: float = inf) -> None:
        """Drop the oldest whole revisions until the history is within its limit, and within `rows_max`."""
        changes = self._retained_changes
        while changes and (
            changes[0][0] <= self.floor or len(changes) > min(self.rows_max + self._allowance // 2, rows_max)
        ):
            self.floor, self._allowance = changes.pop(0)[0], max(self._allowance - 1, 0)
