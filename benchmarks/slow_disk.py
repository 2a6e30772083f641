"""Measure writes and elections of three nodes whose flushes are slow and have spikes, as on cloud disks.

python benchmarks/slow_disk.py [--seconds 10] [--flush-ms 1 5 20] [--spike-ms 400] [--store disk]
"""

import argparse
import asyncio
import sys
import tempfile
import time
from pathlib import Path
from statistics import quantiles

import msgspec

from aegis_replication import connect
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication._tools.verify import faulty_node

WRITERS = 16
SPIKE_INTERVAL_SECONDS = 2.0


def delay_flushes(fault_file: Path, delay_ms: float) -> None:
    """Set the delay that all nodes add to each flush."""
    draft = fault_file.with_suffix(".tmp")
    draft.write_bytes(msgspec.json.encode(faulty_node.NodeFaults(flush_seconds=delay_ms / 1000)))
    draft.replace(fault_file)


async def load(url: str, fault_file: Path, flush_ms: float, options: argparse.Namespace) -> list[float]:
    """Write while all disks have periodic spikes, and return the latency of each write in milliseconds."""
    latencies: list[float] = []
    end = time.monotonic() + options.seconds

    async def write(key: str) -> None:
        while (began := time.monotonic()) < end:
            await db.put(key, bytes(256))
            latencies.append((time.monotonic() - began) * 1000)

    async def inject_spikes() -> None:
        while time.monotonic() + SPIKE_INTERVAL_SECONDS < end:
            await asyncio.sleep(SPIKE_INTERVAL_SECONDS)
            delay_flushes(fault_file, options.spike_ms)
            await asyncio.sleep(0.05)  # each node begins one flush meanwhile
            delay_flushes(fault_file, flush_ms)

    async with connect(url, timeout=60) as db:
        await asyncio.gather(inject_spikes(), *(write(f"key-{number}") for number in range(WRITERS)))
    return latencies


def highest_term(cluster: LocalProcesses) -> int:
    """Return the highest term among the nodes."""
    nodes = filter(None, cluster.status(timeout=30).values())
    return max(group["term"] for node in nodes for group in node["groups"].values())


def measure(directory: Path, flush_ms: float, options: argparse.Namespace) -> str:
    """Run the load on a new cluster, and return its row of the table."""
    fault_file = directory / "faults.json"
    environment, launcher = (
        {faulty_node.FAULT_FILE_VARIABLE: str(fault_file)},
        (sys.executable, "-m", faulty_node.__name__),
    )
    with LocalProcesses(directory, environment=environment, launcher=launcher, store=options.store) as cluster:
        cluster.start()
        cluster.wait_leader()
        term = highest_term(cluster)
        delay_flushes(fault_file, flush_ms)
        latencies = asyncio.run(load(cluster.url, fault_file, flush_ms, options))
        elections = highest_term(cluster) - term
    rate, cuts = len(latencies) / options.seconds, quantiles(latencies, n=100)
    return f"| {flush_ms} | {rate:,.0f} | {cuts[49]:.1f} | {cuts[98]:.1f} | {max(latencies):.0f} | {elections} |"


def main() -> None:
    """Print a Markdown table with one row for each flush delay."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=10, help="duration of each run (10)")
    parser.add_argument("--flush-ms", type=int, nargs="+", default=[1, 5, 20], help="delays of each flush (1 5 20)")
    parser.add_argument("--spike-ms", type=float, default=400, help="delay of one flush every two seconds (400)")
    parser.add_argument("--store", choices=("memory", "disk"), default="memory", help="only the log is delayed")
    options = parser.parse_args()
    print("| flush, ms | writes/s | p50, ms | p99, ms | maximum, ms | elections |\n" + "| ---: " * 6 + "|")
    for flush_ms in options.flush_ms:
        with tempfile.TemporaryDirectory(prefix="aegis-bench-") as directory:
            print(measure(Path(directory), flush_ms, options), flush=True)


if __name__ == "__main__":
    main()
