"""Whether the shard of a storage engine may begin to split, and why a split that has begun doesn't end.

A split can't be undone, and its shard takes no commands until a majority has copied it. So while a split is ordered or
under way, each replica tells the other voters once per period what keeps it from copying. No safety depends on this.
If the engine splits online, the voters also wait for each other's early copies.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from aegis_replication._base.ids import NodeId
from aegis_replication._core.consensus import internal
from aegis_replication._core.engines.shards.early_copier import EarlyCopier
from aegis_replication._core.engines.shards.turns import Candidate, SplitTurn
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.machine_tasks import MachineTasks
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.sharding.node_reports import ANSWER_PERIODS
from aegis_replication.shard.reports import SplitReadiness
from aegis_replication.state_machine._redaction import shown

BEGUN: Final = 0
"""Takes the place of the order's number once the split is logged."""

_PLAIN_COPIES: Final = 3  # the new replica's files, their checkpoint, and its first snapshot
_RETRY_FACTOR: Final = 4  # the pause after a failed checkpoint, relative to its duration
_RETRY_MS_MAX: Final = 30_000.0
_OBSTACLE_CHARACTERS_MAX: Final = 500
_NO_ROOM: Final = "the copy has no room: "


class _Heard(NamedTuple):
    """A voter's last message, and until when it counts."""

    readiness: SplitReadiness
    until_ms: float


class SplitGuard:
    """One replica's knowledge of which voters can copy the shard. Every user may see its texts."""

    def __init__(self, replica: Replica, tasks: MachineTasks, early: EarlyCopier | None = None) -> None:
        threaded = replica.commands.parts.threaded
        assert threaded is not None, f"shard {replica.group} has no storage engine"
        self._replica, self._tasks, self._checkpoints = replica, tasks, threaded.checkpoints
        self._order, self._ordered_ms = BEGUN, 0.0  # of the last announcement, and the time of its first one
        self._heard: dict[NodeId, _Heard] = {}
        self._began_ms = self._retry_ms = 0.0  # of the last copy, and of the next one at the earliest
        self.turn, self.early = SplitTurn(), early
        if early is not None:
            early.on_failure = self.end_attempt

    # --- this replica ---

    @property
    def reserved_bytes(self) -> int:
        """The free space without which the node refuses this shard's commands that add data."""
        checkpoints = self._checkpoints
        return checkpoints.copy_bytes() if checkpoints and checkpoints.reserves_room else 0

    def measure_need(self) -> int:
        """Return the free space that the new shard needs on this node."""
        if self._checkpoints is None:
            return 0
        size_bytes, snapshots = self._checkpoints.measure_state(), self._replica.snapshots
        if snapshots.sends_frozen:
            return max(size_bytes - (self.early.written_bytes if self.early else 0), 0) + self.reserved_bytes
        return _PLAIN_COPIES * max(size_bytes, snapshots.next_bytes)  # the state may be in memory

    def fault(self) -> str:
        """Return what is wrong with this replica or its last checkpoint; "" if nothing is."""
        replica, checkpoints = self._replica, self._checkpoints
        if replica.halted:
            return f"the replica {shown(replica.halted, redact=True)}"
        if replica.stalls.handover.stuck:
            return "the engine is stuck"
        if checkpoints is None or replica.full:
            return replica.full
        if checkpoints.lack:
            return _NO_ROOM + checkpoints.lack
        return shown(checkpoints.failure, redact=True)

    def check_readiness(self, need_bytes: int, copies: int = 1) -> str:
        """Return why this replica can't begin a split, if the node's `copies` need `need_bytes` in all; "" if it can.

        A failed checkpoint is tried again, because a transactional engine might never take another one.
        """
        replica, checkpoints = self._replica, self._checkpoints
        if replica.replaying:
            return f"the replica {replica.replaying}"
        if replica.loading:
            return f"the engine is {replica.loading}"
        if checkpoints is not None and not replica.halted:
            if lack := checkpoints.describe_lack(need_bytes):
                return _NO_ROOM + lack
            if lack := checkpoints.describe_descriptor_lack(copies):
                return lack
            if checkpoints.failure and not self._tasks.is_copying and self.begin_attempt():
                self._tasks.try_checkpoint(self.end_attempt)
        return self.fault() or replica.own_shortage

    def begin_attempt(self) -> bool:
        """Note that a copy begins and return True, unless the last one has failed too recently."""
        if is_due := self._replica.now_ms >= self._retry_ms:
            self._began_ms = self._replica.now_ms
        return is_due

    def end_attempt(self) -> None:
        """Postpone the next copy, so that slow failures don't keep the disk busy."""
        now_ms = self._replica.now_ms
        self._retry_ms = now_ms + min(_RETRY_FACTOR * (now_ms - self._began_ms), _RETRY_MS_MAX)

    def copy_early(self, order: int, *, is_requested: bool) -> None:
        """Begin the early copy when only that is missing, or give it up if this replica has an obstacle."""
        if (early := self.early) is None:
            return
        if self._told(self._replica.node, order):  # commands may need its room
            early.cancel()
            return
        has_turn = is_requested or not self.turn.obstacle
        if early.is_idle and has_turn and not self.obstacle(order) and self.begin_attempt():
            early.begin()

    def cancel_early_copy(self) -> None:
        """Give up the early copy, because its split is no longer ordered, or has released the shard."""
        if self.early is not None:
            self.early.cancel()

    def advance(self, effects: Effects) -> None:
        """Continue the early copy, and tell the voters at once when it is complete."""
        if (early := self.early) is not None and not early.is_idle:
            early.advance()
            own = self._heard[self._replica.node].readiness
            if own.uncopied and not early.lack:
                self.announce(own.order, own.obstacle, effects)

    @property
    def _valid_ms(self) -> float:
        """For how long an announcement of this replica counts."""
        return ANSWER_PERIODS * self._replica.raft.config.election_timeout_max_ms

    def announce(self, order: int, obstacle: str, effects: Effects) -> None:
        """Tell all voters what keeps this replica from copying the shard, for a split order or for BEGUN."""
        replica, raft = self._replica, self._replica.raft
        if order != self._order:
            self._order, self._ordered_ms, self.turn = order, replica.now_ms, SplitTurn()
        uncopied = self.early.lack[:_OBSTACLE_CHARACTERS_MAX] if self.early and order != BEGUN else ""
        readiness = SplitReadiness(order, obstacle[:_OBSTACLE_CHARACTERS_MAX], self._valid_ms, uncopied)
        self.on_readiness(replica.node, readiness)
        peers = [node for node in raft.configuration.voters if node != replica.node]
        effects.messages += [(node, replica.group, readiness) for node in peers]

    def candidate(self, order: int) -> Candidate:
        """Return this replica's request for a turn, for a split order or for BEGUN."""
        replica, is_writing = self._replica, self.early is not None and self.early.is_writing
        is_blocked = bool(self.obstacle(order))
        return Candidate(replica.group, self.turn, order == BEGUN, is_blocked, replica.now_ms, is_writing)

    # --- all voters ---

    def on_readiness(self, source: NodeId, readiness: SplitReadiness) -> None:
        """Record a voter's message."""
        self._heard[source] = _Heard(readiness, self._replica.now_ms + readiness.valid_ms)

    def _told(self, node: NodeId, order: int) -> str | None:
        """Return the obstacle that `node` has recently announced for `order`; None if it has been silent."""
        heard = self._heard.get(node)
        if heard is None or heard.readiness.order != order or heard.until_ms <= self._replica.now_ms:
            return None
        return heard.readiness.obstacle

    def silent_voters(self, order: int) -> list[NodeId]:
        """Return the voters that haven't recently said whether they can copy the shard."""
        return [node for node in self._replica.raft.configuration.voters if self._told(node, order) is None]

    def uncopied(self, order: int) -> str:
        """Return why some voter's early copy isn't complete; "" if no such voter is known."""
        voters = [node for node in self._replica.raft.configuration.voters if self._told(node, order) is not None]
        return next((f"on {node}, {why}" for node in voters if (why := self._heard[node].readiness.uncopied)), "")

    def obstacle(self, order: int) -> str:
        """Return why some voter can't copy the shard; "" if no cause is known."""
        return next(self._obstacles(order), "")

    def _obstacles(self, order: int) -> Iterator[str]:
        """Yield the known causes, the most telling ones first."""
        raft = self._replica.raft
        voters = raft.configuration.voters
        yield from (f"on {node}, {told}" for node in voters if (told := self._told(node, order)))
        yield from (f"{node} is unreachable" for node in voters if node not in raft.peer_infos)
        for node, progress in internal.followers(raft).items():
            if node in voters and not progress.is_level:
                yield f"{node} hasn't caught up with the log"
        if order == self._order and self._replica.now_ms - self._ordered_ms > self._valid_ms:
            yield from (f"{node} doesn't say whether it can copy the shard" for node in self.silent_voters(order))
