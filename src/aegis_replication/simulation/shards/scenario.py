"""The scenarios "shards" and "replication-factor": faults while clients work and shards move, split and merge."""

from random import Random
from typing import Any, Final

from msgspec.structs import replace

from aegis_replication._base.ids import CATALOG_GROUP
from aegis_replication._core.consensus.cluster_settings import ClusterSettings, merged
from aegis_replication._core.consensus.leader_lease import CLOCK_DRIFT_MAX
from aegis_replication._core.protocol.admin import ChangeSettings
from aegis_replication._core.protocol.management import SetPolicy
from aegis_replication.errors import InvariantBroken, Unavailable
from aegis_replication.shard.catalog import SPLIT_BYTES_MIN, Sharding
from aegis_replication.simulation.driver import Options, Run
from aegis_replication.simulation.faults import snapshot_transfers, timing
from aegis_replication.simulation.faults.nemesis import Nemesis
from aegis_replication.simulation.faults.snapshot_transfers import TransferPlan
from aegis_replication.simulation.faults.timing import ClockPlan, with_follower_reads
from aegis_replication.simulation.operator import Task
from aegis_replication.simulation.plan import FAULT_COUNTERS, KINDS, Plan, draw_plan
from aegis_replication.simulation.shards import backups, faults
from aegis_replication.simulation.shards.clients import ShardWorkload
from aegis_replication.simulation.shards.cluster import ShardedCluster, order
from aegis_replication.simulation.subject import Subject

SHARDED_FAULT_COUNTERS: Final = (
    *(kind for kind in FAULT_COUNTERS if kind != "stranger"),
    *timing.FAULT_COUNTERS,
    *snapshot_transfers.FAULT_COUNTERS,
    *("split_for_load", "leader_balanced", "replica_balanced"),
    *faults.FAULT_COUNTERS,
    *backups.FAULT_COUNTERS,
)
"""Every kind of fault that the report of a sharded run counts; each must happen in two hundred seeds."""

# The fault "stranger" bypasses the handshake, which is what protects shards from non-members.
_FAULT_KINDS: Final = tuple(kind for kind in KINDS if kind != "stranger")

_PERIOD_MS: Final = 200
"""The longest election timeout. Heartbeats of many groups are most of a run's cost, so a period has few of them."""
_SETTINGS_CHANGES = 6


class ShardedRun(Run):
    """One seed on a sharded cluster."""

    counted = SHARDED_FAULT_COUNTERS
    cluster_type: type[ShardedCluster] = ShardedCluster
    cluster: ShardedCluster

    def __init__(self, seed: int, options: Options, subject: Subject | None = None) -> None:
        random, splitting = Random(f"{seed}/shards"), Random(f"{seed}/splits")
        plan = self.plan = self._make_plan(random)
        clock_plan = _draw_clock_plan(random)
        transfer_plan = snapshot_transfers.draw_transfer_plan(random) if random.random() < 0.6 else TransferPlan()
        sharding = Sharding(
            strategy="range" if splitting.random() < 0.2 else "hash",
            split_bytes=splitting.choice((0, SPLIT_BYTES_MIN, 2 * SPLIT_BYTES_MIN)),
            shard_count=options.shards,
            replication_factor=min(plan.nodes, random.choice((3, 3, 3, 3, 3, 3, 3, 1, 2, 5))),
            auto_rebalance=random.random() < 0.6,
            replace_after_ms=random.choice((5, 7)) * _PERIOD_MS,
        )
        cluster = self.cluster = self.cluster_type(
            plan.nodes,
            _draw_policy(Random(f"{seed}/policy"), sharding),
            zones=random.choice((1, 1, 1, 2, 3)),
            seed=seed,
            machine=subject,
            config=snapshot_transfers.with_transfer_settings(plan.config(), transfer_plan),
            lease=clock_plan.lease,
            clock_error=clock_plan.clock_error,
            compare_every_ms=1_000.0 if random.random() < 0.15 else float("inf"),
            **plan.cluster_options(),
        )
        cluster.network.is_orderly = random.random() < 0.75
        self.workload = ShardWorkload(cluster.ranges, plan.skew)
        self.nemesis = Nemesis(cluster, plan, clock_plan, transfer_plan)
        self.faults = faults.ShardFaults(cluster, cluster.clock.random("shard faults"), self.nemesis.rot)
        self.faults.split_keys += self.workload.keys
        for index in range(1, plan.clients + 1):
            cluster.add_client(
                index,
                with_follower_reads(self.workload.choose, clock_plan.reads_elsewhere),
                pause_ms=plan.pause_ms,
                timeout_ms=_PERIOD_MS,
                without_session=plan.without_session,
                on_result=self.workload.learn,
            )

    def _make_plan(self, random: Random) -> Plan:
        """Return the plan of this run."""
        return _draw_plan(random)

    def start(self) -> None:
        """Start the clients, in most runs after the cluster has bootstrapped."""
        cluster = self.cluster
        if cluster.clock.random("founding").random() < 0.85:  # else faults disturb the bootstrap, and few shards move
            cluster.run(4 * _PERIOD_MS)
        for client in cluster.clients.values():
            client.begin()

    def inject_faults(self) -> None:
        """Run the nemesis, the shard faults and sometimes a backup or a hot spot for the planned duration."""
        cluster, sharding = self.cluster, self.cluster.sharding
        may_split_for_load = sharding.auto_rebalance and self.plan.nodes > sharding.replication_factor
        if may_split_for_load and sharding.busy_requests < Sharding().busy_requests:
            index = max(cluster.clients) + 1
            cluster.add_client(index, self.workload.choose_hot, pause_ms=15.0, timeout_ms=_PERIOD_MS, depth=2).begin()
            cluster.run(6 * _PERIOD_MS)  # three windows of the load meter, which faults would seldom allow
        self.nemesis.begin()
        self.faults.begin()
        if cluster.clock.random("backups").random() < 0.2:
            backups.ShardBackupClient(cluster).begin(self.plan.duration_ms)
        cluster.run(self.plan.duration_ms)

    def end_faults(self) -> None:
        """Stop the injectors, heal the network and the disks, and start all nodes."""
        self.nemesis.stop()
        self.faults.stop()
        self.cluster.network.is_orderly = True
        self.cluster.revive()

    def heal(self) -> None:
        """End the faults, give the cluster enough nodes, and wait until the placement has converged."""
        cluster = self.cluster
        within_ms = (80 + 2 * len(cluster.shards)) * _PERIOD_MS
        self.end_faults()
        for client in cluster.clients.values():
            client.is_patient = True
        cluster.run(2 * _PERIOD_MS)
        for client in cluster.clients.values():
            client.stopped = True
        operators = cluster.operators.values()
        try:
            cluster.wait_until(lambda: all(each.is_idle for each in operators), "answer", within_ms=within_ms)
        except Unavailable:
            raise cluster.not_live("a wiped node isn't back", within_ms) from None
        self.faults.add_missing_nodes()
        cluster.recover(within_ms=within_ms)
        if cluster.catalog.sharding.is_adaptive:  # the shards become quiet, and would merge during the final checks
            self._end_adaptive_policy(within_ms)

    def _end_adaptive_policy(self, within_ms: float) -> None:
        """Turn the adaptive policy off, and wait for rest. Raises InvariantBroken if it is refused for `within_ms`."""
        cluster = self.cluster
        until_ms = cluster.clock.now_ms + within_ms
        while not cluster.administer(order(SetPolicy(auto=False, adaptive=False))):
            if cluster.clock.now_ms > until_ms:
                raise cluster.not_live("the policy can't be set", within_ms)
            cluster.recover(within_ms=within_ms)
            for operator in cluster.operators.values():  # it may have asked a node that never joined, and has no shards
                operator.target = cluster.current_leader(CATALOG_GROUP)
        cluster.recover(within_ms=within_ms)

    def check(self) -> None:
        """Read all keys, and check the states and the history."""
        for ask in self.workload.read_all(self.cluster.shards):
            self.cluster.ask(ask)
        self.cluster.check()

    def report_fields(self) -> dict[str, Any]:
        """Return the numbers of moves, splits and merges."""
        catalog = self.cluster.catalog
        return {"moves": catalog.moves, "splits": catalog.splits, "merges": catalog.merges}


def _draw_plan(random: Random) -> Plan:
    """Return the plan of a run. Its faults leave enough calm between them that moves get done."""
    plan = draw_plan(random)
    timing = {"election_timeout": (0.75 * _PERIOD_MS, _PERIOD_MS), "heartbeat_interval": _PERIOD_MS / 4}
    return replace(
        plan,
        nodes=random.choice((3, 4, 4, 4, 5, 5, 6)),
        clients=3,
        sessions_max=random.choice((2, 10_000, 10_000)),
        pause_ms=random.choice((30.0, 60.0)),
        duration_ms=random.uniform(14.0, 28.0) * _PERIOD_MS,
        gap_ms=random.choice((1.0, 2.5, 5.0)) * _PERIOD_MS,
        kinds=tuple(random.sample(_FAULT_KINDS, random.randint(2, 10))),
        skew=random.choice((0.0, 0.7)),
        priorities={"a": 0, "b": 2} if random.random() < 0.1 else {},
        raft={**plan.raft, **timing, "snapshot_threshold": random.choice((6, 12, 30))},
    )


def _draw_policy(random: Random, sharding: Sharding) -> Sharding:
    """Return `sharding`, in half of the runs with the adaptive policy, and limits that a few clients reach."""
    if random.random() < 0.5:
        return replace(sharding, adaptive=False)
    limits = {"busy_requests": random.choice((5, 20, 1000)), "split_bytes": random.choice((2, 8, 64)) * SPLIT_BYTES_MIN}
    return replace(sharding, adaptive=True, auto=random.random() < 0.5, **limits)


def _draw_clock_plan(random: Random) -> ClockPlan:
    """Return the clock faults, lease settings and read routing of a run."""
    if random.random() < 0.5:
        return ClockPlan()
    return ClockPlan(
        lease=random.random() < 0.6,
        clock_error=random.choice((0.01, CLOCK_DRIFT_MAX)),
        reads_elsewhere=random.choice((0.0, 0.5)),
        kinds=tuple(random.sample(timing.KINDS, 2)),
    )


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
