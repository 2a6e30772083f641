"""Simulate the writes of clusters with 3 to 100 nodes, and check the model against three real processes.

Production nodes and clients run on virtual time. Each has its own virtual core, and is charged the CPU time that its
work really takes, plus this machine's measured costs of packets and flushes. There is one client for each node.
"""

import argparse
import os
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from operator import truediv
from pathlib import Path
from statistics import median
from typing import Any

from helpers.growth_plot import draw
from helpers.io_costs import measure_io
from helpers.modeled_cluster import WARM_UP_BUSY_REQUESTS, Scenario, simulate
from msgspec.structs import asdict, replace

from aegis_replication import Sharding
from aegis_replication._tools.bench.kv import KvBench, run_kv
from aegis_replication.cli.output import print_rows, say
from aegis_replication.shard.catalog import SHARDS_MAX

NETWORK_SECONDS = 0.0001  # one way between two machines: assumed, not measured
NODES_MAX = 100
CHECK_SHARDS = (0, 16)
CHECK_ERROR_MAX = 0.25
BASELINE = "no shards"
CHARTS = {
    "scale-out-writes.svg": ("Simulated writes", "thousands per second", "writes_per_second", 1000),
    "scale-out-p99.svg": ("Simulated latency", "p99 of a write, ms", "p99_ms", 1),
}

Row = dict[str, Any]


def main() -> int:
    """Print the check and the simulated figures. Returns 1 if the model misses the real processes."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="*", default=[3, 9, 30, 100], help="with uniform keys")
    parser.add_argument("--skewed-nodes", type=int, nargs="*", default=[3, 9], help="with shards='auto' and a warm-up")
    parser.add_argument("--shards-per-node", type=int, default=1, help="with uniform keys")
    # With 100 nodes, one decision of the catalog blocks its leader for 85 ms, which must not fill the measurement.
    parser.add_argument("--seconds", type=float, default=0.5, help="of virtual time, at 100 nodes; longer with fewer")
    parser.add_argument("--warm-up", type=int, default=120, help="the most virtual seconds for balancing")
    parser.add_argument("--rounds", type=int, default=5, help="of the check, which needs an idle machine; 0: none")
    parser.add_argument("--charts", type=Path, help="draw the charts into this directory")
    asked = parser.parse_args()
    if not all(3 <= nodes <= NODES_MAX for nodes in (*asked.nodes, *asked.skewed_nodes)):
        parser.error(f"a cluster must have 3 to {NODES_MAX} nodes")
    if not 1 <= asked.shards_per_node * max(asked.nodes, default=1) <= SHARDS_MAX:
        parser.error(f"--shards-per-node must give 1 to {SHARDS_MAX} shards")
    if asked.seconds < 0.05:
        parser.error("--seconds must be at least 0.05, which is a few times the latency of a write")
    if asked.charts and not asked.charts.is_dir():
        parser.error(f"--charts {asked.charts}: give an existing directory")
    checks = [check(shards, asked.rounds) for shards in CHECK_SHARDS if asked.rounds > 0]
    if checks:
        print("Three real processes and one client beside the model, on the same cores:")
        print_rows(checks, "table", columns=list(checks[0]))
    rows = list(simulate_all(asked))
    baselines = sorted((row for row in rows if row["load"] == BASELINE), key=lambda row: row["writes_per_second"])
    rows = [baselines[len(baselines) // 2], *(row for row in rows if row["load"] != BASELINE)]
    for row in rows:
        row["of_baseline"] = round(row["writes_per_second"] / rows[0]["writes_per_second"], 2)
    print("Simulated:")
    print_rows(rows, "table", columns=list(rows[0]))
    if asked.charts:
        draw_charts(rows, asked.charts)
    return int(not all(each["is_within_25_percent"] for each in checks))


def check(shards: int, rounds: int) -> Row:
    """Return the median writes per second of real and of modeled processes, which take turns."""
    cores, real, modeled = len(os.sched_getaffinity(0)), [], []
    for _ in range(rounds):
        bench = KvBench(api=True, clients=256, shards=shards or None, seconds=2.0, warmup_seconds=0.5)
        scenario = Scenario(
            costs=measure_io(writers=bench.local),
            sharding=Sharding(shard_count=shards) if shards else None,
            calls=bench.clients,
            ramp_seconds=bench.warmup_seconds,
            seconds=bench.seconds / 2,
            shared_cores=cores,
        )
        real.append(run_kv(bench)["writes_per_second"])
        # Cores that work together share caches, and are slower. So as many copies run as the real run has busy cores.
        copies = min(cores, bench.local + 1)
        with ThreadPoolExecutor(copies) as pool:
            modeled.append(median(each[0].writes_per_second for each in pool.map(simulate, [scenario] * copies)))
        say(f"{shards} shards: {real[-1]:,.0f} real and {modeled[-1]:,.0f} modeled writes per second")
    error = median(map(truediv, modeled, real)) - 1  # within each round, because the machine's speed drifts
    return {
        "shards": shards,
        "real_writes_per_second": round(median(real)),
        "modeled_writes_per_second": round(median(modeled)),
        "error_percent": round(100 * error),
        "is_within_25_percent": abs(error) <= CHECK_ERROR_MAX,
    }


def simulate_all(asked: argparse.Namespace) -> Iterator[Row]:
    """Yield a row for each load and number of nodes, in turns with the row of three nodes without shards."""
    base = Scenario(costs=measure_io(writers=1), network_seconds=NETWORK_SECONDS)

    def rows(loads: list[str], nodes: int, **changes: Any) -> Iterator[Row]:
        say(f"simulating {nodes} nodes: {'; '.join(loads)}")
        seconds = asked.seconds * max(1.0, 30 / nodes)
        results = simulate(replace(base, nodes=nodes, clients=nodes, seconds=seconds, **changes))
        for load, result in zip(loads, results, strict=True):
            yield {"load": load, "nodes": nodes, **{name: round(value, 2) for name, value in asdict(result).items()}}

    yield from rows([BASELINE], 3)
    for nodes in sorted(asked.nodes):
        sharding = Sharding(shard_count=asked.shards_per_node * nodes)
        yield from rows(["uniform", "uniform, a node lost"], nodes, sharding=sharding, loses_node=True)
        yield from rows([BASELINE], 3)
    auto = Sharding(strategy="range", auto=True, busy_requests=WARM_UP_BUSY_REQUESTS)
    for nodes in sorted(asked.skewed_nodes):
        yield from rows(["skewed, auto"], nodes, sharding=auto, is_skewed=True, warm_up_seconds_max=asked.warm_up)
        yield from rows([BASELINE], 3)


def draw_charts(rows: list[Row], directory: Path) -> None:
    """Draw a line for each load. The baseline is drawn as a level."""
    level = [rows[0] | {"nodes": nodes} for nodes in (3, max(row["nodes"] for row in rows))]
    for name, (title, label, figure, unit) in CHARTS.items():
        series = {f"3 nodes, {BASELINE}": [(row["nodes"], row[figure] / unit) for row in level]}
        for row in rows[1:]:
            series.setdefault(row["load"], []).append((row["nodes"], row[figure] / unit))
        (directory / name).write_text(draw(f"{title} against the number of nodes", "nodes", label, series))


if __name__ == "__main__":
    sys.exit(main())
