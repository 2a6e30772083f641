"""Measure what 1 to 64 shards cost, idle and busy, beside a cluster without shards.

Each round starts a new cluster for each number of shards, in turns, so that a slow minute of the machine meets all of
them. The medians over the rounds are printed. 0 shards is the cluster without shards. `of_unsharded` compares the
writes per CPU second of the nodes with that cluster's, and `by_clock` the writes per second.

    python benchmarks/many_groups.py --shards 1 --api --clients 255
"""

import argparse
import sys
import time
from pathlib import Path
from statistics import median

from msgspec.structs import replace

from aegis_replication._tools.bench.kv import KvBench, local_cluster, measure
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.cli.output import print_rows, say
from aegis_replication.errors import AegisError

BUSY_FIGURES = ("writes_per_second", "writes_per_cpu_second", "commands_per_entry", "p99_ms", "elections")
LONE_SECONDS = 2.0


def main() -> int:
    """Print a row for each number of shards. Returns 1 if a run failed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--shards", type=int, nargs="+", default=[1, 4, 16, 64])
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--clients", type=int, default=256)
    parser.add_argument("--pipeline", type=int, default=1)
    parser.add_argument("--api", action="store_true", help="load through the client library")
    parser.add_argument("--seconds", type=float, default=5.0, help="of the idle and of the busy time in each run")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--data", type=Path, help="where the nodes' directories are made")
    parser.add_argument("-o", "--output", choices=["table", "json"], default="table")
    asked = parser.parse_args()
    bench = KvBench(
        local=asked.nodes,
        clients=asked.clients,
        pipeline=asked.pipeline,
        api=asked.api,
        seconds=asked.seconds,
        directory=asked.data,
    )
    runs: dict[int, list[dict[str, float]]] = {shards: [] for shards in (0, *asked.shards)}
    for number in range(1, asked.rounds + 1):
        for shards, done in runs.items():
            try:
                done.append(run(replace(bench, shards=shards or None)))
                say(f"round {number}, {shards} shards: {done[-1]}")
            except AegisError as error:
                say(f"round {number}, {shards} shards failed: {error}")
    if not runs[0]:
        return 1
    rows = [{"shards": shards, "runs": len(done), **medians(done)} for shards, done in runs.items() if done]
    for row in rows:
        row["of_unsharded"] = round(row["writes_per_cpu_second"] / rows[0]["writes_per_cpu_second"], 2)
        row["by_clock"] = round(row["writes_per_second"] / rows[0]["writes_per_second"], 2)
    print_rows(rows, asked.output, columns=list(rows[0]))
    return int(any(len(done) < asked.rounds for done in runs.values()))


def run(bench: KvBench) -> dict[str, float]:
    """Return the figures of one new cluster: idle, with one write at a time, and busy."""
    with local_cluster(bench) as cluster:
        idle = idle_percent(cluster, bench.seconds)
        lone = measure(replace(bench, clients=1, pipeline=1, seconds=min(bench.seconds, LONE_SECONDS)), cluster)
        busy = measure(bench, cluster)
    if error := lone["first_error"] or busy["first_error"]:
        raise AegisError(f"requests failed, the first with {error}")
    return {"idle_cpu_percent": idle, "lone_p50_ms": lone["p50_ms"], **{name: busy[name] for name in BUSY_FIGURES}}


def idle_percent(cluster: LocalProcesses, seconds: float) -> float:
    """Return how much of a core a node uses on average while no client is connected."""
    before = sum(node.cpu_seconds() for node in cluster.nodes.values())
    time.sleep(seconds)
    used = sum(node.cpu_seconds() for node in cluster.nodes.values()) - before
    return round(100.0 * used / seconds / len(cluster.nodes), 2)


def medians(runs: list[dict[str, float]]) -> dict[str, float]:
    """Return the median of each figure."""
    return {name: median(each[name] for each in runs) for name in runs[0]}


if __name__ == "__main__":
    sys.exit(main())
