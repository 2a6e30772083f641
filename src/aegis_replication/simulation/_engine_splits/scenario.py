"""The phases of a run of "engine-splits"."""

from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any, Final

from aegis_replication.errors import Unavailable
from aegis_replication.shard.catalog import Sharding
from aegis_replication.simulation._engine_splits import faults
from aegis_replication.simulation._engine_splits.client import SplitClient
from aegis_replication.simulation._engine_splits.cluster import CONFIG, SplitCluster
from aegis_replication.simulation._engine_splits.engine import ROW_BYTES
from aegis_replication.simulation._engine_splits.history import KEYS
from aegis_replication.simulation._engines import EngineKind
from aegis_replication.simulation.driver import Options, Run
from aegis_replication.simulation.host import running
from aegis_replication.simulation.network import Weather
from aegis_replication.simulation.shards.transaction_clients import Script

_RECOVERY_MS: Final = 30_000.0
_CALLS_BY_CLIENT: Final = (
    ("append", "append", "read"),
    ("append", "migrate"),
    ("scan",),
    ("transact",),
    ("wait",),
    ("append_many", "append_many", "read_many"),
    ("misroute",),
)


class EngineSplitRun(Run):
    """Four nodes split their shards. Eight consecutive seeds have each kind of engine, by hash and by range.

    In every other group of eight, the engines split online.
    """

    counted: tuple[str, ...] = (
        *faults.FAULT_COUNTERS,
        *("reply_lost", "call_rerouted", "query_waited", "committed_across_shards"),
        *("batch_divided_again", "misrouted_refused", "misplaced_note_kept"),
    )
    cluster: SplitCluster

    def __init__(self, seed: int, options: Options) -> None:
        random = Random(f"{seed}/engine splits")
        sharding = Sharding(
            strategy="range" if seed & 4 else "hash",
            shard_count=options.shards,
            split_bytes=random.choice((0, 0, ROW_BYTES * len(KEYS) * 3 // 4)),
            auto_rebalance=random.random() < 0.1,
            adaptive=random.random() < 0.3,
        )
        cluster = self.cluster = SplitCluster(
            4,
            sharding,
            EngineKind.of_seed(seed),
            is_online=bool(seed & 8),
            seed=seed,
            config=CONFIG.replace(snapshot_threshold=random.choice((12, 200)), trailing_entries=random.choice((0, 20))),
            weather=Weather(delay_mean_ms=random.choice((0.5, 3.0)), drop=random.choice((0.0, 0.0, 0.01))),
            flush_aside=random.random() < 0.5,
            lease=random.random() < 0.5,
            compare_every_ms=500.0 if random.random() < 0.25 else float("inf"),
        )
        cluster.network.is_orderly = random.random() < 0.75
        self._orders = 1 if sharding.split_bytes else random.choice((1, 2, 2))
        self._faults = faults.SplitFaults(cluster)
        self._clients = [SplitClient(cluster, kinds) for kinds in _CALLS_BY_CLIENT]

    def start(self) -> None:
        """Wait until the cluster has formed, and start the clients."""
        self._await(lambda: any(each.is_settled for each in self.cluster.catalog.placements.values()), "no shard forms")
        for client in self._clients:
            client.begin()

    def inject_faults(self) -> None:
        """Run the splits with their faults. The next one may be ordered before the last has finished."""
        for _ in range(self._orders):
            self._split()
        self.cluster.run(self.cluster.period_ms)

    def _split(self) -> None:
        """Order a split, and let time pass until there is a new shard, or for a few periods."""
        cluster, before = self.cluster, self.cluster.catalog.splits
        cluster.run(cluster.period_ms)
        self._faults.aim()
        self._faults.order_split()
        with suppress(Unavailable):
            cluster.wait_until(lambda: cluster.catalog.splits > before, "split", within_ms=6 * cluster.period_ms)

    def heal(self) -> None:
        """End the faults, and wait until the splits have finished, each shard takes commands, and all is at rest."""
        cluster = self.cluster
        self._faults.stop()
        cluster.revive()
        for host in running(cluster.hosts):
            host.process.tasks.slow_share = 0.0
        self._await(lambda: not any(each.parent for each in cluster.catalog.placements.values()), "a split is stuck")
        for client in self._clients:
            client.stopped = True
        ticks = cluster.watch.ticks.copy()
        last = SplitClient(cluster)
        last.run(self._last_call(last))  # also ends the waiting queries
        self._await(lambda: last.script is None, "a shard takes no command")
        for client in self._clients:
            client.crash()
        self._await(
            lambda: all(cluster.watch.ticks[shard] > ticks[shard] for shard in cluster.catalog.placements),
            "a periodic command doesn't resume",
        )
        cluster.recover(within_ms=_RECOVERY_MS)

    def _last_call(self, client: SplitClient) -> Script:
        """Return the script which shows that each shard takes commands."""
        return client.migrate()

    def check(self) -> None:
        """Check the states and the history."""
        self.cluster.check()

    def report_fields(self) -> dict[str, Any]:
        """Return the numbers of moves and splits."""
        return {"moves": self.cluster.catalog.moves, "splits": self.cluster.catalog.splits}

    def _await(self, is_true: Callable[[], bool], failure: str) -> None:
        """Let time pass until `is_true()`. Raises InvariantBroken with the text `failure` if that takes too long."""
        try:
            self.cluster.wait_until(is_true, failure, within_ms=_RECOVERY_MS)
        except Unavailable:
            raise self.cluster.not_live(failure, _RECOVERY_MS) from None
