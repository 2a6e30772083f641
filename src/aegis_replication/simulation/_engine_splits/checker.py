"""Checks the engines of shards that split, by their files."""

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from typing import Any, Final

from aegis_replication._base.ids import GroupId, LogIndex, NodeId
from aegis_replication.config.per_replica import ReplicaInfo
from aegis_replication.errors import InvariantBroken
from aegis_replication.log import Entry
from aegis_replication.shard.catalog import FIRST_ENTRY
from aegis_replication.simulation._engine_splits.engine import EngineStep, State
from aegis_replication.simulation.checkers.model import Answer
from aegis_replication.simulation.checkers.transactions import ShardModel
from aegis_replication.simulation.host import Host
from aegis_replication.simulation.shards.own_machines import OwnShardChecker
from aegis_replication.state_machine.base import Machine
from aegis_replication.state_machine.message import Span

_MAJORITY: Final = 2


class NoModel(ShardModel):
    """Accepts the results of the first replica that applies an entry. The History judges them instead."""

    def on_answers(self, answers: Sequence[Answer]) -> None:
        self._given = [*answers]

    def apply(self, entry: Entry) -> list[Answer]:
        return self._given

    def on_state(self, index: int, machine: Machine) -> None:
        pass


class SplitChecker(OwnShardChecker):
    """The checkers of a sharded run, and those of each engine's data. It also connects the engines with the faults."""

    splits_online = False  # whether the engines copy early, and serve calls during the pruning

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._copiers: defaultdict[tuple[GroupId | None, Span], set[NodeId]] = defaultdict(set)  # of early copies
        self.on_engine_step: Callable[[Host, EngineStep], None] = lambda host, step: None
        self.unable_to_copy: set[NodeId] = set()
        self.with_newer_prune: set[NodeId] = set()  # an engine takes its version when it is created
        self.ticks: Counter[GroupId | None] = Counter()  # the most periodic commands that a replica has applied
        self._states: dict[tuple[GroupId | None, LogIndex], tuple[State, bool]] = {}
        self._broken: list[InvariantBroken] = []  # raised in the next turn, since a node catches an engine's errors

    def on_stored(self, replica: ReplicaInfo, index: LogIndex, state: State, *, is_pruning: bool) -> None:
        """Check that all engines of a shard store the same data for one entry, except for what they still prune."""
        own = {key: calls for key, calls in state.rows.items() if replica.owns(key)}
        if not is_pruning and (foreign := sorted(state.rows.keys() - own.keys())):
            detail = f"shard {replica.shard}: {replica.node} stores {foreign} for entry {index}"
            self._broken.append(InvariantBroken("a pruned shard holds only its keys", detail))
        stored = State(own, state.ticks), is_pruning
        if stored != (known := self._states.setdefault((replica.shard, index), stored)):
            detail = f"shard {replica.shard}: {replica.node} stores {stored} for entry {index}, and another {known}"
            self._broken.append(InvariantBroken("machines agree", detail))

    def on_copied_early(self, replica: ReplicaInfo) -> None:
        """Note that an early copy is complete."""
        self._copiers[replica.shard, replica.tokens].add(replica.node)

    def on_frozen(self, replica: ReplicaInfo) -> None:
        """Check that a majority has completed an early copy before a shard stops taking commands."""
        if len(nodes := self._copiers[replica.shard, replica.tokens]) < _MAJORITY:
            detail = f"shard {replica.shard} is frozen, and only {sorted(nodes)} have copied it"
            self._broken.append(InvariantBroken("the copy precedes the split", detail))

    def on_early_copy_finished(self, replica: ReplicaInfo, copied: State, frozen: State) -> None:
        """Check the first state of a new shard."""
        if copied != frozen:
            detail = f"shard {replica.shard}: {replica.node} has copied {copied}, and stores {frozen}"
            self._broken.append(InvariantBroken("an early copy equals the frozen shard", detail))

    def on_periodic(self, replica: ReplicaInfo, state: State) -> None:
        """Check the rows that a periodic command sees."""
        self.ticks[replica.shard] = max(self.ticks[replica.shard], state.ticks)
        if foreign := [key for key in state.rows if not replica.owns(key)]:
            detail = f"a periodic command of shard {replica.shard} on {replica.node} sees {foreign}"
            self._broken.append(InvariantBroken("a shard shows only its keys", detail))

    def on_turn(self, host: Host) -> None:
        """Check the replicas, and raise what the engines have broken."""
        if self._broken:
            raise self._broken[0]
        super().on_turn(host)

    def _check_new_and_merged_shards(self) -> None:
        """Add the checkers of new shards."""
        for shard in sorted(self.catalog.newest.placements.keys() - self.machines.keys()):
            self._add_group(shard, self._make_model())
            self.agreement[shard].committed.append((FIRST_ENTRY, 0))
