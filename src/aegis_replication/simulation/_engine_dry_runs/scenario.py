"""The phases of a run of "engine-dry-runs"."""

from random import Random
from typing import Final

from aegis_replication.shard.catalog import Sharding
from aegis_replication.simulation._engine_dry_runs.client import DryRunClient
from aegis_replication.simulation._engine_dry_runs.cluster import DryRunCluster
from aegis_replication.simulation._engine_splits import faults
from aegis_replication.simulation._engine_splits.client import SplitClient
from aegis_replication.simulation._engine_splits.cluster import CONFIG
from aegis_replication.simulation._engine_splits.history import KEYS
from aegis_replication.simulation._engine_splits.scenario import EngineSplitRun
from aegis_replication.simulation._engines import EngineKind
from aegis_replication.simulation.driver import Options
from aegis_replication.simulation.network import Weather
from aegis_replication.simulation.shards.transaction_clients import Script

_CALLS_BY_CLIENT: Final = (("gamble",), ("gamble", "gamble", "append", "transact"), ("gamble", "gamble_late"))


class _Partitions(faults.SplitFaults):
    """Injects only partitions, since the other faults of a split make a run much longer."""

    def aim(self) -> None:
        """Draw the step at which a node is isolated."""
        self._aimed.append((self._random.choice(("splitting", "releasing", "pruning")), "isolate"))


class DryRunScenario(EngineSplitRun):
    """Clients send failing commands while a leader is isolated, and during one split with a further partition."""

    counted: tuple[str, ...] = ("isolate", "reply_lost", "leader_isolated", "command_refused", "session_expired")

    def __init__(self, seed: int, options: Options) -> None:
        random = Random(f"{seed}/engine dry runs")
        sharding = Sharding(
            "range" if seed & 4 else "hash",
            shard_count=options.shards,
            split_bytes=0,
            auto_rebalance=False,
            adaptive=False,
        )
        cluster = self.cluster = DryRunCluster(
            3,
            sharding,
            EngineKind.of_seed(seed),
            seed=seed,
            config=CONFIG.replace(snapshot_threshold=random.choice((30, 200))),
            weather=Weather(delay_mean_ms=random.choice((0.5, 3.0, 8.0))),
            flush_aside=random.random() < 0.5,
        )
        cluster.network.is_orderly = random.random() < 0.75
        self._isolated_ms = random.uniform(0.5, 1.5) * cluster.period_ms
        self._faults = _Partitions(cluster)
        self._clients = [DryRunClient(cluster, kinds) for kinds in _CALLS_BY_CLIENT]

    def inject_faults(self) -> None:
        """Isolate a leader, and split a shard."""
        cluster = self.cluster
        for host in cluster.hosts.values():
            host.process.tasks.slow_share = 0.0
        cluster.run(cluster.period_ms)
        if leader := cluster.current_leader(cluster.shards.shard_for_key(KEYS[0]).id):
            cluster.faults["leader_isolated"] += 1
            cluster.isolate(leader)
            cluster.clock.after(self._isolated_ms, cluster.network.heal)
        self._split()
        cluster.run(cluster.period_ms / 2)

    def _last_call(self, client: SplitClient) -> Script:
        """Write all keys, and again if a session has expired meanwhile."""
        history = self.cluster.history
        before = history.lengths(KEYS)
        while any(length == before[key] for key, length in history.lengths(KEYS).items()):
            yield from client.migrate()
