"""Simulated clients that build, repair and seal a secondary index, and write records with and without it."""

from typing import Any, Final

import msgspec

from aegis_replication._base.ids import GroupId
from aegis_replication.simulation.checkers.indexes import INDEX, RECORDS, STATUS_KEYS, entry_key_of
from aegis_replication.simulation.checkers.transactions import TransactionLedger
from aegis_replication.simulation.cluster import Cluster
from aegis_replication.simulation.shards.transaction_clients import BankClient, Script, conditions_of
from aegis_replication.state_machine.commands import Condition, Delete, Operation, Put, batch
from aegis_replication.state_machine.index_commands import (
    MARKED,
    SEALED,
    TOKEN_BYTES,
    ClearMarks,
    FlagStatus,
    Indexed,
    Marks,
    ReadMarks,
    RegisterIndex,
    SealIndex,
    SealWithMarks,
    UnregisterIndex,
    state_of,
)

FAULT_COUNTERS: Final = (
    "index_registered",
    "index_sealed",
    "index_sealed_with_marks",
    "index_bypassed",
    "index_dropped",
)

RECORD_KEYS: Final = [INDEX[0] + b"%d" % number for number in range(6)]

UNDECODABLE: Final = b"!"
"""The first byte of a record that can't get an entry, and so stays marked."""


class IndexClient(BankClient):
    """A client that does one thing at a time to the index or its records. It transfers no money."""

    def __init__(self, index: int, cluster: Cluster, ledger: TransactionLedger, timeout_ms: float) -> None:
        super().__init__(index, cluster, ledger, timeout_ms)
        self._bypass_rate = self._random.choice((0.05, 0.2, 0.4))  # the chance of a bypassing write between two steps
        self._undecodable_rate = self._random.choice((0.0, 0.3))  # among the bypassing writes

    def run_without_faults(self, script: Script) -> None:
        """Begin `script` with the newest routes. From now on, this client neither dies nor adds bypassing writes."""
        self._fault_rate = self._bypass_rate = self._undecodable_rate = 0.0
        self.script, self._ranges = script, self.map or self._ranges
        self._resume_script(script, None)

    def _next_script(self) -> Script:
        """Do one thing, drawn at random."""
        chance = self._random.random()
        if chance < 0.03:
            yield from self._drop()
        elif chance < 0.3:
            yield from self._write_indexed()
        else:
            yield from self.build(may_register_again=True)
        yield self._random.uniform(0.0, 150.0)
        yield from self._maybe_bypass()

    # --- records ---

    def bypass(self, *keys: bytes, is_undecodable: bool = False) -> Script:
        """Write the records `keys`, or some others, without entries: one with a plain command, several in a batch."""
        keys = keys or (*self._random.sample(RECORD_KEYS, self._random.choice((1, 1, 2, 3))),)
        first_byte = UNDECODABLE if is_undecodable or self._random.random() < self._undecodable_rate else b""
        writes = [Put(key, first_byte + self._new_value()) for key in keys]
        if len(writes) == 1:
            is_done = yield {self._shard_of(keys[0]): writes[0]}
        else:
            is_done = yield from self._commit(batch(writes))
        self._cluster.faults["index_bypassed"] += bool(is_done)

    def _maybe_bypass(self) -> Script:
        """Sometimes bypass the index, as another program could at this moment."""
        if self._random.random() < self._bypass_rate:
            yield from self.bypass()

    def _write_indexed(self) -> Script:
        """Set or delete a record together with its entry."""
        key, value = self._random.choice(RECORD_KEYS), self._new_value()
        is_deleted = self._random.random() < 0.2
        writes: list[Operation] = [
            Delete(each) if is_deleted else Put(each, value) for each in (key, entry_key_of(key))
        ]
        yield from self._commit(batch([*writes, Indexed(key, len(INDEX[0]), INDEX[1:])]))

    def _new_value(self) -> bytes:
        """Return a value that no record has had."""
        return b"%x" % self._random.getrandbits(48)

    # --- the index ---

    def build(self, *, may_register_again: bool = False) -> Script:
        """Register the index unless it is, index the marked records, and seal it. Any step may fail."""
        if (found := (yield from self._read(STATUS_KEYS))) is None:
            return
        if not found:
            status = self._random.randbytes(TOKEN_BYTES) + MARKED
            puts = [Put(key, status) for key in STATUS_KEYS]
            yield from self._write_everywhere(self._guards(RegisterIndex), puts, conditions_of(STATUS_KEYS[:1], {}))
        elif STATUS_KEYS[0] in found and any(state_of(value) != SEALED for value, _ in found.values()):
            guards = yield from self._repair()
            is_refused = guards and not (yield from self._seal(guards, found[STATUS_KEYS[0]][0]))
            # A new registration can be sealed at once, so a short run has several seals.
            if is_refused and may_register_again and self._random.random() < 0.3:
                flags = [FlagStatus(key) for key in STATUS_KEYS]
                conditions = conditions_of(STATUS_KEYS[:1], found)
                yield from self._write_everywhere(self._guards(RegisterIndex), flags, conditions)

    def _repair(self) -> Script:
        """Add the entries of the marked records, and clear their marks.

        Returns the operations that seal the shards, or None unless all steps were taken.
        """
        shards = self._index_shards()
        answers = yield dict.fromkeys(shards, ReadMarks(*INDEX))
        if len(answers) < len(shards) or None in answers.values():
            return None
        all_marks = {shard: msgspec.convert(answer, Marks) for shard, answer in answers.items()}
        marks = {shard: each for shard, each in all_marks.items() if each.keys or each.span}
        keys = [key for key in RECORD_KEYS if (own := marks.get(self._shard_of(key))) and (own.span or key in own.keys)]
        kept: list[bytes] = []
        if keys:
            if (found := (yield from self._read(keys))) is None:
                return None
            kept = [key for key, (value, _) in found.items() if value.startswith(UNDECODABLE)]
            entries = [Put(entry_key_of(key), value) for key, (value, _) in found.items() if key not in kept]
            if not (yield from self._commit(batch(entries, conditions_of(keys, found)))):
                return None
        if marks and not (yield from self._clear(marks, shards, kept)):
            return None
        if kept:
            return [SealWithMarks(shard, shards[shard], *INDEX, each.sequence) for shard, each in all_marks.items()]
        return self._guards(SealIndex)

    def _clear(self, marks: dict[GroupId, Marks], generations: dict[GroupId, int], kept: list[bytes]) -> Script:
        """Clear `marks`, except those of the records `kept`. Returns whether all shards have answered."""
        clearings = {}
        for shard, each in marks.items():
            keys = tuple([key for key in each.keys if key not in kept])
            own = tuple([key for key in kept if self._shard_of(key) == shard])
            clearings[shard] = batch([ClearMarks(shard, generations[shard], *INDEX, each.sequence, keys, RECORDS, own)])
        yield from self._maybe_bypass()
        return len((yield clearings)) == len(clearings)

    def _seal(self, guards: list[SealIndex], status: bytes) -> Script:
        """Seal the shards and the status keys, if the first of these still has the value `status`."""
        state = MARKED if isinstance(guards[0], SealWithMarks) else SEALED
        sealed = status[:TOKEN_BYTES] + state + self._random.randbytes(TOKEN_BYTES)
        puts = [Put(key, sealed) for key in STATUS_KEYS]
        return (yield from self._write_everywhere(guards, puts, [Condition(STATUS_KEYS[0], status)]))

    def _drop(self) -> Script:
        """Remove the registration, the status keys and the entries."""
        deletes = [Delete(key) for key in (*STATUS_KEYS, *map(entry_key_of, RECORD_KEYS))]
        yield from self._write_everywhere(self._guards(UnregisterIndex), deletes, [])

    def _guards(self, kind: type[Any]) -> list[Any]:
        """Return an operation of `kind` for each shard."""
        return [kind(*shard, *INDEX) for shard in self._index_shards().items()]

    def _write_everywhere(self, guards: list[Any], operations: list[Any], conditions: list[Condition]) -> Script:
        """Commit `operations` with the `guards` of all shards. Returns whether that is known to be done."""
        is_done = bool((yield from self._commit(batch([*guards, *operations], conditions))))
        self._cluster.faults[_COUNTERS[type(guards[0])]] += is_done
        return is_done

    def _index_shards(self) -> dict[GroupId, int]:
        """Return the generations of the shards that may hold records or status keys."""
        shards = [*self._ranges.shards_for_range(*RECORDS), *map(self._ranges.shard_for_key, STATUS_KEYS)]
        return {shard.id: shard.generation for shard in shards}


_COUNTERS: Final[dict[type, str]] = {
    RegisterIndex: "index_registered",
    SealIndex: "index_sealed",
    SealWithMarks: "index_sealed_with_marks",
    UnregisterIndex: "index_dropped",
}
