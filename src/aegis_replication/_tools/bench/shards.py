"""The benchmark of `aegis bench shards`: the processor time and memory that many groups cost each node."""

import time
from collections.abc import Callable
from statistics import mean
from typing import Any

from aegis_replication._tools.bench.kv import KvBench, local_cluster, measure
from aegis_replication._tools.bench.leaders import find_leaders
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.errors import ConfigError
from aegis_replication.shard.catalog import SHARDS_MAX


def run_shards(bench: KvBench, say: Callable[[str], None], *, is_idle: bool) -> dict[str, Any]:
    """Start the nodes of `bench`, leave them idle or load them, and return the metrics. Raises AegisError."""
    if bench.shards not in range(1, SHARDS_MAX + 1):
        raise ConfigError(f"--groups {bench.shards}: give 1 to {SHARDS_MAX}")
    if bench.local < 1 or not 0 < bench.seconds <= 3600 or not 0 <= bench.warmup_seconds <= 3600:
        raise ConfigError("--local must be 1 or more, and durations at most an hour: try --local 3 --seconds 10")
    began = time.monotonic()
    with local_cluster(bench, say) as cluster:
        start_s = time.monotonic() - began
        cores, metrics = (_measure_idle if is_idle else _measure_under_load)(bench, cluster, say)
        return {
            "cpu_percent": round(100 * mean(cores.values()), 2),
            "cpu_percent_by_node": {name: round(100 * share, 2) for name, share in cores.items()},
            "resident_bytes": max(node.resident_bytes() for node in cluster.nodes.values()),
            "groups": bench.shards,
            "nodes": bench.local,
            "idle": is_idle,
            "start_s": round(start_s, 1),
            **metrics,
        }


def _measure_idle(
    bench: KvBench, cluster: LocalProcesses, say: Callable[[str], None]
) -> tuple[dict[str, float], dict[str, Any]]:
    """Leave the nodes idle. Return each node's CPU use in cores, and further metrics."""
    leaders = find_leaders(cluster.endpoints.split(","), cluster.tls)
    terms = leaders.total(lambda group: group.term)
    say(f"leaving {bench.shards} shards idle for {bench.seconds:g} s")
    time.sleep(bench.warmup_seconds)
    began, before = time.monotonic(), {name: node.cpu_seconds() for name, node in cluster.nodes.items()}
    time.sleep(bench.seconds)
    seconds = time.monotonic() - began
    cores = {name: (node.cpu_seconds() - before[name]) / seconds for name, node in cluster.nodes.items()}
    return cores, {"seconds": round(seconds, 3), "elections": leaders.total(lambda group: group.term) - terms}


def _measure_under_load(
    bench: KvBench, cluster: LocalProcesses, say: Callable[[str], None]
) -> tuple[dict[str, float], dict[str, Any]]:
    """Write to all shards. Return each node's CPU use in cores, and further metrics."""
    metrics = measure(bench, cluster, say)
    thousands_per_second = metrics["writes_per_second"] / 1000
    cores = {name: each * thousands_per_second for name, each in metrics["server_cpu_s_per_1000_by_node"].items()}
    names = ("seconds", "elections", "writes_per_second", "commands_per_entry", "errors")
    return cores, {name: metrics[name] for name in names}
