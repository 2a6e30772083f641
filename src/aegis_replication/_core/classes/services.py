"""The services of a group that holds users' classes: the leader runs their calls, and logs the effects."""

from collections.abc import Sequence
from typing import Any

from aegis_replication._base.ids import LogIndex
from aegis_replication._classes.machine import UserMachine
from aegis_replication._core.classes import old_data
from aegis_replication._core.classes.calls import Calls
from aegis_replication._core.consensus.configuration import Configuration
from aegis_replication._core.protocol.replies import Caller, Reply
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.replica.spec import ReplicaLimits
from aegis_replication._core.services.common import CommonServices
from aegis_replication._keys.instances.state import Instances
from aegis_replication.log import FORMAT_EFFECTS
from aegis_replication.state_machine.base import SessionCommand


class ClassServices(CommonServices):
    """The services that a sole class shares with the instances next to keys."""

    calls: Calls

    def __init__(self, replica: Replica, limits: ReplicaLimits, instances: Instances, sole: str = "") -> None:
        super().__init__(replica, limits)
        self.calls = Calls(replica, instances, limits, sole)
        self._turn_ms = replica.now_ms  # when the current turn began
        # The last entry that may hold a call, from the switch to effects until it is applied; else 0.
        self._last_call: LogIndex = 0

    def _add_call(self, command: SessionCommand[Any], body: bytes, caller: Caller, replies: list[Reply]) -> None:
        """Run a call or a deletion of an instance, or queue it behind others. Raises InvalidCommand."""
        self.runs_user_code, self._turn_ms = True, self._replica.now_ms
        self.calls.add(command, body, caller, replies)

    def tick(self, now_ms: float) -> float:
        """Return how long the last turn has lasted if it has run a command, or a leader's query; otherwise 0."""
        calls, began_ms, duration_ms = self.calls, self._turn_ms, 0.0
        if now_ms <= began_ms:
            return duration_ms
        self._turn_ms = now_ms
        if calls.ran_ms is not None and now_ms > calls.ran_ms:
            duration_ms, calls.ran_ms = now_ms - calls.ran_ms, None
        elif calls.instances.has_run_query and self._replica.raft.is_leader:
            duration_ms = now_ms - began_ms  # an idle leader has its next turn within a heartbeat interval
        calls.instances.has_run_query = False
        return duration_ms

    def is_entry_due(self) -> bool:
        """Return whether enough calls have run for an entry, and it can be proposed."""
        return self.calls.is_entry_due

    def after_apply(self, effects: Effects) -> bool:
        """Run the calls that have waited for the applied entries, and return whether more of them are ready."""
        replica, calls = self._replica, self.calls
        if self._last_call and old_data.discard_calls(replica, calls.instances, self._last_call):
            self._last_call = 0
        if calls.is_busy and replica.raft.is_leader:
            calls.advance(effects.replies)
        return calls.is_ready

    def on_configuration(self, configuration: Configuration) -> None:
        """Also note the switch to effects."""
        super().on_configuration(configuration)
        if configuration.format >= FORMAT_EFFECTS and self.calls.instances.classes:
            self.runs_user_code, self._last_call = True, old_data.find_last_call(self._replica)
        self._turn_ms = self._replica.now_ms

    def drop_calls(self) -> Sequence[Caller]:
        """Remove the waiting calls, and return their callers."""
        return self.calls.take_all()

    def fail_pending(self, replies: list[Reply]) -> Sequence[Caller]:
        """Do as `drop_calls`."""
        return self.calls.take_all()


class SoleClassServices(ClassServices):
    """The services of a class that is the group's whole machine."""

    def __init__(self, replica: Replica, limits: ReplicaLimits, machine: UserMachine) -> None:
        super().__init__(replica, limits, machine.instances, machine.kind)
        self.is_admission_slow = True

    def admit(
        self, command: SessionCommand[Any], body: bytes, request: bytes, caller: Caller, replies: list[Reply]
    ) -> None:
        """Run or queue a call. Raises InvalidCommand."""
        if command.body is None:  # it opens or closes a session
            super().admit(command, body, request, caller, replies)
        else:
            self.programs.require_same_machine()
            self._add_call(command, body, caller, replies)


def calls_of(replica: Replica) -> Calls | None:
    """Return the calls of a replica if its machine can hold users' classes, and otherwise None."""
    services = replica.machine_services
    return services.calls if isinstance(services, ClassServices) else None
