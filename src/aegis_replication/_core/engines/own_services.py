"""The services of a program's own machine."""

from aegis_replication._core.consensus.configuration import Configuration
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.replica.spec import ReplicaLimits
from aegis_replication._core.services.common import CommonServices
from aegis_replication.state_machine.own import OwnMachine


class OwnServices(CommonServices):
    """Measures the turns in which the machine's queries have run."""

    def __init__(self, replica: Replica, limits: ReplicaLimits, machine: OwnMachine) -> None:
        super().__init__(replica, limits)
        self._machine = machine
        self._turn_ms = replica.now_ms  # when the current turn began

    def tick(self, now_ms: float) -> float:
        """Return how long the last turn has lasted if this leader has run a query in it, and otherwise 0."""
        if (duration_ms := now_ms - self._turn_ms) <= 0:
            return 0.0
        self._turn_ms = now_ms
        has_run, self._machine.has_run_query = self._machine.has_run_query, False
        return duration_ms if has_run and self._replica.raft.is_leader else 0.0

    def on_configuration(self, configuration: Configuration) -> None:
        """Begin to measure turns."""
        super().on_configuration(configuration)
        self.runs_user_code = True
        self._turn_ms = self._replica.now_ms
