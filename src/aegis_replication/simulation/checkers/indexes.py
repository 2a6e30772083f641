"""The model of a shard with one secondary index, and the invariants of its marks and seals.

The model doesn't predict marks. It accepts a machine's word that a seal or a mark has stopped a batch, and checks the
machine's marks against the records and entries of all shards in the serial order.
"""

from collections.abc import Iterator, Sequence
from copy import deepcopy
from typing import Any, Final

from aegis_replication._core.protocol.wire import REFUSED
from aegis_replication._core.sharding.shard_machine import shard_state_of
from aegis_replication._keys.indexes.marks import Registration
from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation.checkers.model import Answer, failure_answer
from aegis_replication.simulation.checkers.transactions import Items, ShardModel, TransactionLedger, batch_of
from aegis_replication.state_machine import commands
from aegis_replication.state_machine.base import Machine
from aegis_replication.state_machine.index_commands import (
    MARKED,
    SEALED,
    TOKEN_BYTES,
    CheckMarks,
    ClearMarks,
    FlagStatus,
    Indexed,
    IndexGuard,
    RegisterIndex,
    SealIndex,
    base_of,
    has_seal,
    state_of,
    status_keys_of,
)
from aegis_replication.state_machine.message import contains, prefix_end

INDEX: Final = (b"user/", b"copy")
"""The prefix and the name of the index. A record's entry is a copy of its value."""

RECORDS: Final = (INDEX[0], prefix_end(INDEX[0]))
STATUS_KEYS: Final = status_keys_of(*INDEX)

_LOCKED: Final[Answer] = ["locked", [], None]


def entry_key_of(record: bytes) -> bytes:
    """Return the key of a record's entry."""
    return base_of(*INDEX) + b"e" + record


def serial_items(ledger: TransactionLedger) -> Items:
    """Return the items of all shards, with the writes of all committed transactions."""
    return {key: item for shard in ledger.shards for key, item in shard.serial_states[-1].items()}


class IndexModel(ShardModel):
    """A ShardModel for batches with operations on the index."""

    def __init__(self, ledger: TransactionLedger, sessions_max: int, idle_ms: int) -> None:
        super().__init__(ledger, sessions_max, idle_ms)
        self._newest_index = 0  # the last entry that any replica has applied; 0 while a new shard's marks are unknown
        self._registration: Registration | None = None  # in the last replica that has applied that entry
        self._answers: Iterator[Answer] = iter(())
        self._answer: Answer = None  # the machine's, to the current command

    # --- the invariants ---

    def on_state(self, index: int, machine: Machine) -> None:
        """Check all records after the newest entry. Each replica counts, since it may have loaded a snapshot."""
        super().on_state(index, machine)
        if index >= self._newest_index:
            self._newest_index, self._registration = index, deepcopy(shard_state_of(machine).marks.get(*INDEX))
            items = serial_items(self._ledger)
            states = {state_of(items[key][0]) for key in STATUS_KEYS if key in items}
            for shard in self._ledger.shards if states else ():
                assert isinstance(shard, IndexModel), f"shard {shard.id} has a {type(shard).__name__}"
                shard._check_records(items, is_sealed=SEALED in states)
            self._check_seals(items)

    def _check_seals(self, items: Items) -> None:
        """Raise InvariantBroken if a record has been written without its entry since a status got its seal."""
        unindexed = {key: item for key, item in items.items() if _lacks_entry(key, item[0], items)}
        for status in filter(has_seal, [items[key][0] for key in STATUS_KEYS if key in items]):
            if new := unindexed.items() - self._ledger.unindexed.setdefault(status, unindexed).items():
                raise InvariantBroken("no write bypasses a seal", f"{sorted(new)} lack entries under {status!r}")

    def _check_records(self, items: Items, *, is_sealed: bool) -> None:
        """Raise InvariantBroken if a lookup could miss one of this shard's records."""
        for key, (value, _) in self.serial_states[-1].items():
            if _lacks_entry(key, value, items):
                detail = f"record {key!r} = {value!r} lacks its entry, and shard {self.id} has {self._registration}"
                if is_sealed:
                    raise InvariantBroken("a sealed index is complete", detail)
                if self._newest_index and not self._is_marked(key):
                    raise InvariantBroken("a record is indexed or marked", detail)

    def _is_marked(self, key: bytes) -> bool:
        """Return whether `key` is marked, or will be when a prepared transaction is resolved."""
        for batch, writes in self.prepared.values():
            if key in writes or any(type(each) is RegisterIndex for each in batch.operations):
                return True
        index = self._registration
        return index is not None and (key in index.marked.numbers or bool(index.span and contains(index.span, key)))

    # --- the reference model ---

    def on_answers(self, answers: Sequence[Answer]) -> None:
        """Keep the machine's answers, which tell whether a seal or a mark has stopped a batch."""
        self._answers = iter(answers)

    def _apply_command(self, index: int, name: bytes, sequence: int, floor: int, body: Any) -> Answer:
        self._answer = next(self._answers)
        return super()._apply_command(index, name, sequence, floor, body)

    def _write(self, body: Any) -> Answer:
        """Return the answer to a command about keys. Only a bypassing write can be refused without a lock."""
        operations = batch_of(body).operations
        if self._answer in (failure_answer(REFUSED), _LOCKED) and _is_bypassing(operations):
            return self._answer
        answer = super()._write(body)
        self.revision += any(type(each) is ClearMarks for each in operations) and answer[0] is True
        return answer

    def _locks_of(self, batch: commands.Batch) -> commands.Batch:
        """Return a batch in which ranges of keys stand for the operations on the index."""
        base, operations = base_of(*INDEX), list(batch.operations)
        for each in batch.operations:
            if isinstance(each, IndexGuard):
                operations.remove(each)
                if isinstance(each, CheckMarks | SealIndex):
                    operations.append(commands.CheckRange(0, 0, *RECORDS, 0, 0))
                if not isinstance(each, CheckMarks):
                    operations.append(commands.DeleteRange(base + b"m", base + b"n"))
        return commands.Batch(tuple(operations), batch.conditions)

    def _execute_batch(self, operations: Sequence[Any], conditions: Sequence[Any], version: int) -> tuple[Answer, bool]:
        """Execute a batch, and fail it at a SealIndex or CheckMarks if the machine has done so."""
        answer, wrote = super()._execute_batch(operations, conditions, version)
        for position, each in enumerate(operations, len(conditions)):
            if answer[0] and isinstance(each, CheckMarks | SealIndex) and self._answer[1:] == [[], position]:
                return [False, [], position], False
        return answer, wrote

    def _execute_operation(self, body: Any, version: int) -> tuple[Answer, bool]:
        """Return an operation's result and whether it wrote."""
        if isinstance(body, FlagStatus) and has_seal(status := self.items.get(body.key, (b"",))[0]):
            self.items[body.key] = (status[:TOKEN_BYTES] + MARKED, version)
            return None, True
        if isinstance(body, FlagStatus | Indexed):
            return None, False
        return (True, False) if isinstance(body, IndexGuard) else super()._execute_operation(body, version)


def _lacks_entry(key: bytes, value: bytes, items: Items) -> bool:
    """Return whether `key` is a record whose entry for `value` isn't among `items`."""
    return contains(RECORDS, key) and items.get(entry_key_of(key), (None,))[0] != value


def _is_bypassing(operations: Sequence[Any]) -> bool:
    """Return whether `operations` write a record without an Indexed."""
    written = {key for each in operations for key in commands.keys_of(each) if contains(RECORDS, key)}
    return bool(written - {each.key for each in operations if type(each) is Indexed})
