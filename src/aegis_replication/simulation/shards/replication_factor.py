"""The scenario "replication-factor": a sharded run in which operators change the factor and the cluster settings."""

from aegis_replication._core.consensus.cluster_settings import ClusterSettings, merged
from aegis_replication._core.protocol.admin import ChangeSettings
from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation.driver import Options
from aegis_replication.simulation.operator import Task
from aegis_replication.simulation.shards.scenario import ShardedRun

_SETTINGS_CHANGES = 6


class ReplicationFactorRun(ShardedRun):
    """A ShardedRun whose factor and settings change. Disks are lost only in runs whose factor stays at 3 or more."""

    counted = (*ShardedRun.counted, "factor_raised", "factor_lowered", "settings_changed")

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, options)
        self.faults.replication_factors = self.cluster.clock.random("factors").choice(((1, 2, 3, 4, 5), (3, 4, 5)))
        self._operator = self.cluster.add_operator()

    def inject_faults(self) -> None:
        """Schedule changes of the settings, each with a new value, and run the other faults."""
        random = self.cluster.clock.random("settings")
        for number in range(1, _SETTINGS_CHANGES + 1):
            changes = ClusterSettings(random.choice(("quorum", "all")), 2**20 + number)
            task = Task([ChangeSettings(changes)], self._count_change, must=False)
            self.cluster.clock.after(random.random() * self.plan.duration_ms, self._operator.do, task)
        super().inject_faults()

    def check(self) -> None:
        """Check the run, and that the version of the committed settings counts every acknowledged change."""
        super().check()
        version, acknowledged = merged(self.cluster.members.settings).version, self.cluster.faults["settings_changed"]
        if version < acknowledged:
            raise InvariantBroken("settings are durable", f"{acknowledged} changes acknowledged, version {version}")

    def _count_change(self, request: ChangeSettings, is_done: bool) -> None:
        """Count a change of the settings if it was acknowledged."""
        self.cluster.faults["settings_changed"] += is_done
