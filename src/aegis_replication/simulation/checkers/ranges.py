"""The reference model of a shard that also validates ranges and serves snapshots."""

from collections.abc import Sequence
from typing import Any, Self

from aegis_replication._core.protocol.wire import REFUSED
from aegis_replication._core.sharding.merge_machine import TakeOver
from aegis_replication._core.sharding.shard_machine import Split
from aegis_replication._core.transactions.commands import Defer
from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation.checkers.model import Answer, entry_decoder, failure_answer
from aegis_replication.simulation.checkers.transactions import Items, ShardModel, TransactionLedger, Writes, _Body
from aegis_replication.state_machine import commands
from aegis_replication.state_machine.coordination import Track
from aegis_replication.state_machine.key_value import make_history_id


class RangeModel(ShardModel):
    """A ShardModel for batches that begin with range checks, or mark a revision."""

    decoder = entry_decoder(_Body | Track | Defer)

    def __init__(self, ledger: TransactionLedger, sessions_max: int, idle_ms: int) -> None:
        super().__init__(ledger, sessions_max, idle_ms)
        self.history_id = self.floor = self.rows_max = 0
        self.seen: dict[commands.CheckRange, Items] = {}  # what a client read before it made each check

    def append_serial_state(self, batch: commands.Batch, writes: Writes) -> None:
        """Also check that each range is exactly as its client read it, at this point of the serial order."""
        for each in batch.operations:
            if (
                isinstance(each, commands.CheckRange)
                and (now := _items_in_range(self.serial_states[-1], each)) != self.seen[each]
            ):
                raise InvariantBroken("no phantoms", f"a transaction read {self.seen[each]}, and commits beside {now}")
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

    def _execute_batch(self, operations: Sequence[Any], conditions: Sequence[Any], version: int) -> tuple[Answer, bool]:
        """Fail a batch if a range differs from what was read. The model compares items, not counts and versions."""
        for position, each in enumerate(operations, len(conditions)):
            if isinstance(each, commands.CheckRange) and _items_in_range(self.items, each) != self.seen[each]:
                return [False, [], position], False
            if isinstance(each, commands.MarkRevision) and not self.history_id:
                return failure_answer(REFUSED), False
        return super()._execute_batch(operations, conditions, version)

    def _execute_operation(self, body: Any, version: int) -> tuple[Answer, bool]:
        """Return an operation's result and whether it wrote."""
        if isinstance(body, commands.CheckRange):
            return [True, 0], False
        if isinstance(body, commands.MarkRevision):
            return [self.history_id, self.revision], False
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
        return True

    def _take_over(self, donor: Self, step: TakeOver) -> None:
        """Take a new history id if either shard has a history. The donor's changes follow all own ones."""
        if donor.history_id and not self.history_id:
            self.execute(Track(make_history_id(donor.history_id, 0), donor.rows_max, 0))
        if self.history_id:
            offset = self._append_history(donor) if donor.history_id else 0
            self._ledger.joined_histories += [
                (self.tokens, self.history_id, 0, 0),
                (donor.tokens, donor.history_id, donor.floor, offset),
            ]
            self.history_id = make_history_id(self.history_id, step.donor)
            self.revision = max(self.revision, donor.revision + offset)
        super()._take_over(donor, step)

    def _append_history(self, donor: Self) -> int:
        """Add the changes that `donor` has kept, and return by how much their revisions rise."""
        return max(self.revision - donor.floor, 0)


def _items_in_range(items: Items, check: commands.CheckRange) -> Items:
    """Return the items in the range of `check`."""
    return {key: item for key, item in items.items() if check.start <= key and (check.end is None or key < check.end)}
