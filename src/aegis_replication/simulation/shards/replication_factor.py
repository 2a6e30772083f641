"""The scenario "replication-factor": a sharded run in which operators raise and lower the replication factor."""

from aegis_replication.simulation.driver import Options
from aegis_replication.simulation.shards.scenario import ShardedRun


class ReplicationFactorRun(ShardedRun):
    """A ShardedRun whose factor changes. Disks are lost only in runs whose factor stays at 3 or more."""

    counted = (*ShardedRun.counted, "factor_raised", "factor_lowered")

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, options)
        self.faults.factors = self.cluster.clock.random("factors").choice(((1, 2, 3, 4, 5), (3, 4, 5)))
