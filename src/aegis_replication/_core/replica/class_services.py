"""A replica's services for users' classes: their calls, slow commands, and the programs that the members run.

Every replica has them, because programs are also compared for the key-value machine and for a machine with its own
handlers.
"""

from math import inf
from typing import Any, Final, Protocol

from aegis_replication._base.ids import LogIndex, NodeId
from aegis_replication._classes.member_programs import MemberPrograms
from aegis_replication._core.consensus.configuration import Configuration
from aegis_replication._core.consensus.messages import Blocked
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.protocol.replies import Caller, Reply
from aegis_replication._core.replica.calls import Calls, Leader
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.legacy import calls as legacy
from aegis_replication._core.replica.machine_parts import MachineParts
from aegis_replication._core.replica.spec import ReplicaLimits
from aegis_replication._keys.instances.messages import InstanceCommand
from aegis_replication.log import FORMAT_EFFECTS
from aegis_replication.state_machine.base import SessionCommand

_RECONNECT_MS: Final = 5_000.0


class Owner(Leader, legacy.Owner, Protocol):
    """The part of a Replica that its ClassServices use."""


class ClassServices:
    """The features of classes in one replica. The replica calls it for new commands, for members, and after entries."""

    def __init__(self, replica: Owner, parts: MachineParts, limits: ReplicaLimits) -> None:
        self._replica = replica
        self.programs = MemberPrograms(replica.machine)
        self._parts = parts
        # Whether most members replicate another machine, so that this replica doesn't lead.
        self._has_machine_mismatch = False
        # For how long, and until when, commands have last blocked this node; and the members to report that to.
        self._blocked, self.uninformed = (0, -inf), set[NodeId]()
        self._turn_ms = replica.now_ms  # when the current turn began
        # Whether `tick` and `after_apply` must be called. A group that only uses keys is spared these calls.
        self.is_active = False
        # The last entry that may hold a call, from the switch to effects until it is applied; else 0.
        self._last_call: LogIndex = 0
        self.calls: Calls | None = None  # None if the machine can't hold users' classes
        if parts.keys is not None:
            self.calls = Calls(replica, parts.keys.instances, limits, self._log_call, "")
        elif (sole := parts.sole_class) is not None:
            self.calls = Calls(replica, sole.instances, limits, self._log_call, sole.kind)
            replica.raft.switch_format_early()  # the first format would log calls, which needn't be deterministic

    # --- calls ---

    def admit(self, command: SessionCommand[Any], body: bytes, caller: Caller, replies: list[Reply]) -> None:
        """Run or queue a call of the group's sole class. Raises InvalidCommand."""
        self.programs.require_same_machine()
        self.add_call(command, body, caller, replies)

    def add_call(self, command: SessionCommand[Any], body: bytes, caller: Caller, replies: list[Reply]) -> None:
        """Run a call or a deletion of an instance, or queue it behind others. Raises InvalidCommand."""
        assert self.calls is not None, f"a call for group {self._replica.group}, which can't hold classes"
        self.is_active, self._turn_ms = True, self._replica.now_ms
        self.calls.add(command, body, caller, replies)

    def _log_call(self, call: SessionCommand[InstanceCommand], caller: Caller) -> list[Reply]:
        """Hand a call over to `legacy`. This is a LogCall."""
        return legacy.log_call(self._replica, self.programs, call, caller)

    def after_apply(self, replies: list[Reply]) -> bool:
        """Run the calls that have waited for the applied entries, and return whether more of them are ready."""
        replica, calls = self._replica, self.calls
        if calls is None:
            return False
        if self._last_call and legacy.discard_calls(replica, calls.instances, self._last_call):
            self._last_call = 0
        if calls.is_busy and replica.raft.is_leader:
            calls.advance(replies)
        return calls.is_ready

    def take_all(self) -> list[Caller]:
        """Remove the waiting calls, none of which has had an effect, and return their callers."""
        return [] if self.calls is None else self.calls.take_all()

    # --- slow commands and queries ---

    def tick(self, now_ms: float) -> None:
        """Note how long the last turn has lasted, if it has run users' code. This must precede Raft's timers."""
        calls, began_ms = self.calls, self._turn_ms
        if now_ms <= began_ms:
            return
        self._turn_ms = now_ms
        queried = self._parts.own if calls is None else calls.instances
        if calls is not None and calls.ran_ms is not None and now_ms > calls.ran_ms:
            self._note_duration(now_ms - calls.ran_ms)
            calls.ran_ms = None
        elif queried is not None and queried.has_run_query and self._replica.raft.is_leader:
            self._note_duration(now_ms - began_ms)  # an idle leader has its next turn within a heartbeat interval
        if queried is not None:
            queried.has_run_query = False

    def _note_duration(self, duration_ms: float) -> None:
        """If a turn with users' code has lasted long enough for an election, have all members wait longer."""
        replica, raft = self._replica, self._replica.raft
        if duration_ms > raft.config.election_timeout_min_ms and len(raft.configuration.members) > 1:
            raft.on_blocked(duration_ms, replica.now_ms)
            self._blocked = int(duration_ms), replica.now_ms
            self.uninformed = set(raft.configuration.members) - {replica.node}

    def report_block(self, effects: Effects) -> None:
        """Tell the `uninformed` members for how long commands have blocked this node."""
        effects.messages += [(each, self._replica.group, Blocked(self._blocked[0])) for each in sorted(self.uninformed)]
        self.uninformed = set()

    def on_blocked(self, source: NodeId, message: Blocked) -> None:
        """Wait longer before an election, if it is a member that commands have blocked."""
        raft = self._replica.raft
        if source in raft.configuration.members:
            raft.on_blocked(message.duration_ms, self._replica.now_ms)

    # --- members ---

    def on_introduction(self, member: NodeId, introduction: PeerInfo) -> None:
        """Record the program of another member that has connected."""
        self.programs.record_member_program(member, introduction.commands)
        if self._replica.now_ms - self._blocked[1] < _RECONNECT_MS:  # the block has broken the previous connection
            self.uninformed.add(member)
        self._compare_machines()

    def on_configuration(self, configuration: Configuration) -> None:
        """Note the members and the entry format of a new configuration."""
        replica, peer_infos = self._replica, self._replica.raft.peer_infos
        self.programs.set_members(configuration.members)
        for node in configuration.members & peer_infos.keys() - {replica.node}:
            self.programs.record_member_program(node, peer_infos[node].commands)
        self._compare_machines()
        if configuration.format >= FORMAT_EFFECTS and self.calls is not None and self.calls.instances.classes:
            self.is_active, self._last_call = True, legacy.find_last_call(replica)
        elif configuration.format >= FORMAT_EFFECTS and self._parts.own is not None:  # all members know Blocked
            self.is_active = True
        self._turn_ms = replica.now_ms

    def _compare_machines(self) -> None:
        """Decline leadership while most members replicate a different state machine than this node."""
        replica, mistake = self._replica, self.programs.explain_own_wrong_machine()
        can_apply = not replica.commands.status.halted and replica.commands.status.restoring is None
        if mistake and not self._has_machine_mismatch:
            replica.raft.halt(mistake, since="replicates another state machine than most members")
        elif self._has_machine_mismatch and not mistake and can_apply:
            replica.raft.resume_candidacy()
        self._has_machine_mismatch = bool(mistake)
