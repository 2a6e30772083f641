"""A reference model of a shard's machine, and the serial order that all cross-shard transactions must fit.

That order is the one in which entries are first applied, in any shard. A transaction has its whole effect at its
Commit, also in the shards that are told later. Each answer must fit a moment between its call and its return, which is
strict serializability.
"""

from collections import defaultdict
from collections.abc import Iterable
from copy import deepcopy
from typing import Any, ClassVar, Self, TypeAlias

from aegis_replication._core.keys.shards.merge_machine import Decline, Freeze, Stage, TakeOver, from_blocks
from aegis_replication._core.protocol.wire import OUTDATED, REFUSED
from aegis_replication._core.sharding.shard_machine import CountedSplit, Outdated, Release, Split
from aegis_replication._core.transactions.commands import (
    Commit,
    Decide,
    Defer,
    Forget,
    Prepare,
    Resolution,
    Resolve,
    format_id,
    place_of,
)
from aegis_replication._keys.coordination.merging import merged_id
from aegis_replication._keys.machine import make_history_id
from aegis_replication.errors import InvariantBroken
from aegis_replication.shard.map import Strategy, token_of
from aegis_replication.simulation.checkers.model import (
    Answer,
    KeyValueModel,
    _matches_expectation,
    entry_decoder,
    failure_answer,
)
from aegis_replication.state_machine import commands
from aegis_replication.state_machine.base import Machine
from aegis_replication.state_machine.coordination import Track
from aegis_replication.state_machine.message import Span, contains

Items: TypeAlias = dict[bytes, tuple[bytes, int]]
Writes: TypeAlias = dict[bytes, tuple[bytes, int] | None]

Resharding: TypeAlias = Split | CountedSplit | Release | Outdated | Freeze | Decline | Stage | TakeOver
_Body: TypeAlias = commands.Command | commands.Lift | Prepare | Commit | Resolution | Resharding | None


class TransactionLedger:
    """The outcomes of all transactions of one cluster. Its methods raise InvariantBroken."""

    def __init__(self, model: type[ShardModel] | None = None) -> None:
        self.model = model or ShardModel
        self.shards: list[ShardModel] = []  # without those that were taken over
        self.changes: defaultdict[bytes, list[Any]] = defaultdict(list)  # by key, with the revisions of its shard
        # Each side of each merge, in order: its tokens, and its history's id and floor.
        self.joined_histories: list[tuple[Span, int, int]] = []
        self.unindexed: dict[bytes, Items] = {}  # for each status with a seal: the records that then lacked entries
        self.committed: set[bytes] = set()
        self.aborted: set[bytes] = set()  # those that a shard or a caller was told have no effect

    def on_outcome(self, transaction: bytes, is_committed: bool, who: str) -> None:
        """Check that the outcome reported to `who` matches the primary shard's log, and record an abort as final."""
        if is_committed != (transaction in self.committed):
            told = "committed" if is_committed else "aborted"
            raise InvariantBroken("one outcome", f"{who} is wrongly told that {format_id(transaction)} is {told}")
        if not is_committed:
            self.aborted.add(transaction)

    def on_commit(self, commit: Commit) -> None:
        """Check that all votes stand and all that was read is current, and let the transaction have its effect."""
        transaction = commit.transaction
        holding = [shard for shard in self.shards if transaction in shard.prepared]
        if transaction in self.aborted or transaction in self.committed or len(holding) != len(commit.others):
            raise InvariantBroken("one outcome", f"{format_id(transaction)} commits after it has ended")
        self.committed.add(transaction)
        for shard in holding:
            shard.append_serial_state(*shard.prepared[transaction])


class ShardModel(KeyValueModel):
    """What a shard's machine must answer, and the states of its keys in the serial order."""

    promise: ClassVar[str] = "shards obey locks and sessions"
    decoder = entry_decoder(_Body)

    def __init__(self, ledger: TransactionLedger, sessions_max: int, idle_ms: int) -> None:
        super().__init__(sessions_max, idle_ms)
        self._ledger = ledger
        ledger.shards.append(self)
        self.prepared: dict[bytes, tuple[commands.Batch, Writes]] = {}
        self.records: dict[bytes, set[int]] = {}
        self.serial_states: list[Items] = [{}]  # the oldest first
        self.id = self.heir = 0  # of this shard once the catalog has it, and of the one that has taken it over
        self.strategy: Strategy = "range"
        self.tokens: Span = (b"", None)
        self.is_frozen = False
        self._staged: list[bytes] = []
        # From the freeze on: the sessions after each entry, and the entry of each snapshot that a replica could make.
        self._frozen_sessions: dict[int, dict[bytes, Any]] = {}
        self._frozen_snapshots: dict[tuple[bytes, ...], int] = {}
        self.split_off: dict[bytes, ShardModel] = {}  # the models of new shards, by their first tokens

    # --- the serial order ---

    def append_serial_state(self, batch: commands.Batch, writes: Writes) -> None:
        """Append the state after a batch, whose conditions must hold in the state before it."""
        state = self.serial_states[-1]
        for each in batch.conditions:
            if not _matches_expectation(state.get(each.key), each.expect, each.expect_version):
                raise InvariantBroken("strictly serializable", f"{each} passes beside {state.get(each.key)}")
        self.serial_states.append(_items_after_writes(state, writes))

    def check_read(self, keys: Iterable[bytes], found: Items, since: int) -> None:
        """Check that a read of `keys` shows one of the serial states from number `since` on."""
        if all(found != {key: state[key] for key in keys if key in state} for state in self.serial_states[since:]):
            raise InvariantBroken("strictly serializable", f"a read shows {found}, which held at no time of its call")

    # --- the reference model ---

    def execute(self, body: Any) -> Answer:
        """Return the answer to a command that is to have its effect now."""
        match body:
            case Resolve(outcomes):
                return sum(self._resolve_transaction(*outcome) for outcome in outcomes)
            case Decide(asked):
                return [self._decide_transaction(transaction) for transaction, _ in asked]
            case Forget(told):
                for transaction, shard in told:
                    self.records.get(transaction, set()).discard(shard)
                return None
            case Split():
                return not self.prepared and self._split(body)
            case commands.Lift():
                return super().execute(body)
            case Release() | Decline() | Freeze() | Stage() | TakeOver():
                self._merge(body)
                return None
            case Outdated():
                return failure_answer(OUTDATED)
        return self._write(body)

    def _split(self, split: Split) -> bool:
        """Move the keys from a token on to the model of a new shard, and return True."""
        self._check_keys(split, ())
        new = self.split_off[split.at] = type(self)(self._ledger, self.sessions_max, self.idle_ms)
        new.strategy, new.tokens, self.tokens = self.strategy, (split.at, self.tokens[1]), (self.tokens[0], split.at)
        new.items = {key: item for key, item in self.items.items() if new.holds(key)}
        new.revision, new._last_position, new.serial_states = self.revision, self._last_position, [dict(new.items)]
        new.history = {key: [(0, item)] for key, item in new.items.items()}
        self.items = {key: item for key, item in self.items.items() if key not in new.items}
        self.serial_states.append(dict(self.items))
        return True

    def on_state(self, index: int, machine: Machine) -> None:
        """Remember each state of a frozen shard. Retries still change its sessions, and any state may be copied."""
        if self.is_frozen and not self.heir:
            self._frozen_sessions.setdefault(index, deepcopy(self.sessions))
            self._frozen_snapshots[tuple(map(bytes, machine.freeze()))] = index

    def _merge(self, step: Any) -> None:
        """Take a step of a merge, unless a transaction prevents it."""
        if isinstance(step, Freeze) and not self.prepared and not any(self.records.values()):
            self.is_frozen = True
        elif isinstance(step, Stage):
            self._staged[step.number :] = [step.block]
        elif isinstance(step, TakeOver) and not self.prepared:
            self._check_keys(step, ())
            donor: Any = next((shard for shard in self._ledger.shards if shard.id == step.donor), None)
            index = donor and donor._frozen_snapshots.get(tuple(from_blocks(self._staged)))
            if not index or self.tokens[not step.is_left] != donor.tokens[step.is_left]:
                raise InvariantBroken("each key has one shard", f"shard {self.id} has no frozen neighbour for {step}")
            self._take_over(donor, step)
            self._adopt_sessions(donor._frozen_sessions[index])

    def _take_over(self, donor: Self, step: TakeOver) -> None:
        """Add the tokens and keys of `donor`, and continue from the higher revision."""
        self._ledger.shards.remove(donor)
        donor.heir, self.items = self.id, self.items | donor.items
        self.tokens = (donor.tokens[0], self.tokens[1]) if step.is_left else (self.tokens[0], donor.tokens[1])
        self.revision = max(self.revision, donor.revision)
        self._last_position = max(self._last_position, donor._last_position)
        self.serial_states.append(dict(self.items))

    def holds(self, key: bytes) -> bool:
        """Return whether `key` is in the shard's range."""
        return contains(self.tokens, token_of(self.strategy, key))

    def _check_keys(self, body: Any, keys: Iterable[bytes]) -> None:
        """Raise InvariantBroken if the shard is frozen, or doesn't hold all `keys`."""
        if self.is_frozen:
            raise InvariantBroken("no write follows a freeze", f"shard {self.id} executes {body!r:.200}")
        if not all(map(self.holds, keys)):
            raise InvariantBroken("each key has one shard", f"{body!r:.200} is executed after a split")

    def _write(self, body: Any) -> Answer:
        """Return the answer to a command about keys."""
        plain, batch = getattr(body, "part", body), batch_of(body)
        self._check_keys(body, commands.keys_of(batch))
        if self._is_blocked(batch):
            return locked_answer(body)
        before = dict(self.items)
        answer = self._execute_part(plain)
        writes = {key: self.items.get(key) for key in before | self.items if before.get(key) != self.items.get(key)}
        if plain is body or isinstance(answer, tuple):
            if writes:
                self.append_serial_state(batch, writes)
            return answer
        return self._vote_on_part(body, answer, before, writes)

    def _execute_part(self, part: Any) -> Answer:
        """Execute a plain command or the part of a transaction, whatever is locked, and return its result."""
        return super().execute(part)

    def _is_blocked(self, batch: commands.Batch) -> bool:
        """Return whether `batch` conflicts with a prepared transaction."""
        return any(_batches_conflict(self._locks_of(batch), self._locks_of(held)) for held, _ in self.prepared.values())

    def _locks_of(self, batch: commands.Batch) -> commands.Batch:
        """Return a batch that reads and writes the keys that `batch` locks."""
        return batch

    def _vote_on_part(self, body: Prepare | Commit, answer: Answer, before: Items, writes: Writes) -> Answer:
        """Return the vote on a part that was just carried out, with `answer`. A Prepare goes back to `before`."""
        if not answer[0]:
            return ["changed", *answer[1:]]
        if isinstance(body, Prepare):
            self.items, self.prepared[body.transaction] = before, (body.part, writes)
            return ["prepared", *answer[1:]]
        self.append_serial_state(body.part, writes)
        self._ledger.on_commit(body)
        self.records[body.transaction] = set(body.others)
        return ["committed", *answer[1:]]

    def _resolve_transaction(self, transaction: bytes, is_committed: bool) -> bool:
        """End a transaction here, and return whether it was prepared."""
        if transaction not in self.prepared:
            return False
        self._ledger.on_outcome(transaction, is_committed, "a shard")
        _, writes = self.prepared.pop(transaction)
        if is_committed:
            self.items = _items_after_writes(self.items, writes)
        return True

    def _decide_transaction(self, transaction: bytes) -> bool:
        """Close a transaction's sequence, and return whether it is on record."""
        _, session, sequence = place_of(transaction)
        if session in self.sessions:
            self.sessions[session].answers.setdefault(sequence, ["abandoned", [], None])
        return bool(self.records.get(transaction))


def batch_of(body: Any) -> commands.Batch:
    """Return the conditions and operations of a command about keys."""
    plain = getattr(body, "part", body)
    return plain if isinstance(plain, commands.Batch) else commands.Batch((plain,))


def locked_answer(body: Any) -> Answer:
    """Return the answer to a command that meets a lock."""
    return failure_answer(REFUSED) if getattr(body, "may_wait", True) else ["locked", [], None]


def _items_after_writes(items: Items, writes: Writes) -> Items:
    """Return `items` after `writes`."""
    return {key: item for key, item in {**items, **writes}.items() if item is not None}


def _batches_conflict(one: commands.Batch, other: commands.Batch) -> bool:
    """Whether one of two batches writes a key that the other reads or writes."""
    return any(
        max(start, other_start) < min(end, other_end)
        for writer, toucher in ((one, other), (other, one))
        for start, end in [_key_range_of(each) for each in writer.operations if not isinstance(each, commands.Guard)]
        for other_start, other_end in map(_key_range_of, toucher.operations + toucher.conditions)
    )


def _key_range_of(piece: Any) -> tuple[bytes, bytes]:
    """Return the keys of a condition or operation as a range."""
    if isinstance(piece, commands.DeleteRange | commands.CheckRange | commands.MarkRevision):
        return piece.start, b"\xff" if piece.end is None else piece.end
    return piece.key, piece.key + b"\0"


class RangeModel(ShardModel):
    """A ShardModel for batches that begin with range checks, or mark a revision."""

    decoder = entry_decoder(_Body | Track | Defer)

    def __init__(self, ledger: TransactionLedger, sessions_max: int, idle_ms: int) -> None:
        super().__init__(ledger, sessions_max, idle_ms)
        self.history_id = self.floor = self.rows_max = 0
        self.has_merged = False  # since the history began
        self.seen: dict[commands.CheckRange, Items] = {}  # what a client read before it made each check

    def _seen_by(self, check: commands.CheckRange) -> Items:
        """Return the items that `check` expects."""
        return self.seen[check] if check.count else {}

    def append_serial_state(self, batch: commands.Batch, writes: Writes) -> None:
        """Also check that each range is exactly as its client read it, at this point of the serial order."""
        for each in batch.operations:
            if isinstance(each, commands.CheckRange) and (
                now := _items_in_range(self.serial_states[-1], each)
            ) != self._seen_by(each):
                raise InvariantBroken(
                    "no phantoms", f"a transaction read {self._seen_by(each)}, and commits beside {now}"
                )
        super().append_serial_state(batch, writes)

    def execute(self, body: Any) -> Answer:
        """Return the answer to a command that is to have its effect now."""
        if isinstance(body, Defer):
            return ["locked", [body.key], None]
        if isinstance(body, Track):
            if not self.history_id:
                self.history_id, self.floor, self.revision = body.history_id, self.revision, max(self.revision, 1)
                self.rows_max = body.rows_max
            return None
        return super().execute(body)

    def _execute_operation(self, body: Any, version: int) -> tuple[Answer, bool]:
        """Return an operation's result and whether it wrote. A range check compares items, not counts and versions."""
        if isinstance(body, commands.CheckRange):
            return [_items_in_range(self.items, body) == self._seen_by(body), 0], False
        if isinstance(body, commands.MarkRevision):
            return [self.history_id, self.revision] if self.history_id else failure_answer(REFUSED), False
        return super()._execute_operation(body, version)

    def _resolve_transaction(self, transaction: bytes, is_committed: bool) -> bool:
        """End a transaction here. With a history, its writes take a new revision."""
        if self.history_id and is_committed and transaction in self.prepared and self.prepared[transaction][1]:
            self.revision += 1
        return super()._resolve_transaction(transaction, is_committed)

    def _split(self, split: Split) -> bool:
        """Split the shard. The new one inherits the history."""
        super()._split(split)
        new = self.split_off[split.at]
        assert isinstance(new, RangeModel), f"a split made a {type(new).__name__}"
        new.history_id, new.floor, new.rows_max = self.history_id, self.floor, self.rows_max
        new.has_merged = self.has_merged
        return True

    def _take_over(self, donor: Self, step: TakeOver) -> None:
        """Take a new history id if either shard has a history. No change gets another revision."""
        if donor.history_id and not self.history_id:
            self.execute(Track(make_history_id(donor.history_id, 0), donor.rows_max, 0))
        if self.history_id:
            floor = donor.floor if donor.history_id else donor.revision
            self._ledger.joined_histories += [
                (self.tokens, self.history_id, self.floor),
                (donor.tokens, donor.history_id, floor),
            ]
            ids = [(self.history_id, self.has_merged), (donor.history_id or self.history_id, donor.has_merged)]
            self.history_id = merged_id(ids, make_history_id(self.history_id, step.donor))
            self.floor, self.has_merged = min(self.floor, floor), True
        super()._take_over(donor, step)


def _items_in_range(items: Items, check: commands.CheckRange) -> Items:
    """Return the items in the range of `check`."""
    return {key: item for key, item in items.items() if check.start <= key and (check.end is None or key < check.end)}
