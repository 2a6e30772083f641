"""Overwrite 5 MB of keys on three node processes, and fail if disk use, memory or file descriptors grow.

    python tools/steady_load.py --gib 3

One run has no shards, and one has eight. A CRDT register is overwritten beside the keys. `make soak` includes both
runs. Memory and descriptors are measured on Linux only. The exit code is 1 if a check fails.
"""

import argparse
import asyncio
import contextlib
import os
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

import msgspec

import aegis_replication as aegis
from aegis_replication._tools.harness.processes import LocalProcesses, NodeProcess, local_sharding
from aegis_replication._tools.verify.faulty_node import FAULT_FILE_VARIABLE, NodeFaults
from aegis_replication.crdt import LWWRegister

MIB = 1024 * 1024
KEYS, VALUE_BYTES, WRITERS = 160, 32 * 1024, 32
PUTS_PER_SAMPLE = 64
PUTS_PER_OBJECT_CHANGE = 8
GIB_MIN = 0.5  # the first quarter of a run must include a snapshot
FLUSH_DELAY_SECONDS = 0.003  # keeps a node's flushes in the background
STALL_SECONDS = 0.2  # one such flush moves them there


class Usage(NamedTuple):
    """The resources that a node uses at one moment."""

    disk_mib: float
    memory_mib: float
    descriptors: float


TOLERATED_GROWTH = Usage(disk_mib=48, memory_mib=48, descriptors=4)
# With default settings, the log needs 80 MiB for keys and 18 MiB for objects. The limit is twice that, four spare
# segments, and two more segments for snapshots and for the writes that wait for a flush.
DISK_MIB_MAX = 2 * (80 + 18) + 6 * 16


class Result(NamedTuple):
    """The samples of one node in one run, taken at equal intervals of written bytes."""

    name: str
    flush_mode: str
    samples: Sequence[Usage]

    @property
    def peak(self) -> Usage:
        """The highest use of each resource."""
        return Usage(*map(max, zip(*self.samples, strict=True)))

    def failures(self) -> Iterator[str]:
        """Yield a message for each failed check. Growth is measured from the run's second quarter to its last."""
        quarter = len(self.samples) // 4
        series = zip(*self.samples, strict=True)
        for resource, tolerated, values in zip(Usage._fields, TOLERATED_GROWTH, series, strict=True):
            early, late = median(values[quarter : 2 * quarter]), median(values[-quarter:])
            if late > early + tolerated:
                yield f"{self.name}: {resource} grew from {early:.0f} to {late:.0f}"
        if self.peak.disk_mib > DISK_MIB_MAX:
            yield f"{self.name}: the directory reached {self.peak.disk_mib:.0f} MiB, the limit is {DISK_MIB_MAX} MiB"


def run(gib: float, *, slow_disk: bool = True) -> list[Result]:
    """Write `gib` GiB to a cluster without shards and to one with shards, and return the result of each node."""
    return [result for shards in (None, 8) for result in _run_cluster(gib, shards, slow_disk=slow_disk)]


def table(results: Sequence[Result]) -> Iterator[str]:
    """Yield the lines of a Markdown table of the peaks."""
    yield "| node | flushes | peak directory, MiB | peak memory, MiB | peak descriptors |"
    yield "| --- | --- | ---: | ---: | ---: |"
    for result in results:
        peaks = " | ".join(f"{value:.0f}" for value in result.peak)
        yield f"| {result.name} | {result.flush_mode} | {peaks} |"


def _run_cluster(gib: float, shards: int | None, *, slow_disk: bool) -> list[Result]:
    """Run the load on a new cluster. Raises AegisError if a write fails or a node stops."""
    label = f"{shards or 'no'} shards"
    with tempfile.TemporaryDirectory(prefix="aegis-soak-") as directory:
        trouble = Path(directory) / "trouble.json"
        with LocalProcesses(
            Path(directory),
            sharding=local_sharding(shards, 3),
            environment={FAULT_FILE_VARIABLE: str(trouble)},
            launcher=(sys.executable, "-m", "aegis_replication._tools.verify.faulty_node"),
        ) as cluster:
            cluster.start()
            cluster.wait_leader()
            if slow_disk:
                asyncio.run(_slow_down(cluster, trouble))
            samples = asyncio.run(_overwrite(cluster, int(gib * 1024 * MIB / VALUE_BYTES), label))
            return [Result(f"{name}, {label}", mode, samples[name]) for name, mode in _flush_modes(cluster).items()]


def _flush_modes(cluster: LocalProcesses) -> dict[str, str]:
    """Return the flush mode of each node. Raises Unavailable if a node doesn't answer."""
    modes = {}
    for name, status in cluster.status(timeout=30.0).items():
        if status is None:
            raise cluster.with_log_tails(aegis.Unavailable(f"{name} gives no answer"), name)
        modes[name] = status["disk"]["flush_mode"]
    return modes


async def _slow_down(cluster: LocalProcesses, trouble: Path) -> None:
    """Stall flushes until all nodes flush in the background, then leave a short delay that keeps them doing so."""
    async with asyncio.timeout(120), aegis.connect(cluster.endpoints, timeout=60) as db:
        await db.put("key-0", "")
        _delay_flushes(trouble, STALL_SECONDS)
        while "inline" in (await asyncio.to_thread(_flush_modes, cluster)).values():
            await db.put("key-0", "")
    _delay_flushes(trouble, FLUSH_DELAY_SECONDS)


def _delay_flushes(trouble: Path, seconds: float) -> None:
    """Atomically replace the file from which the nodes read the delay of each flush."""
    draft = trouble.with_suffix(".tmp")
    draft.write_bytes(msgspec.json.encode(NodeFaults(flush_seconds=seconds)))
    draft.replace(trouble)


async def _overwrite(cluster: LocalProcesses, puts: int, label: str) -> dict[str, list[Usage]]:
    """Overwrite the keys with `puts` writes in all, and return the samples of each node."""
    samples: dict[str, list[Usage]] = {name: [] for name in cluster.nodes}
    numbers, value = iter(range(1, puts + 1)), os.urandom(VALUE_BYTES)

    async def write() -> None:
        for number in numbers:
            await db.put(f"key-{number % KEYS}", value)
            if number % PUTS_PER_OBJECT_CHANGE == 0:
                await db.crdt("register", LWWRegister).set(value)
            if number % PUTS_PER_SAMPLE == 0:
                for name, node in cluster.nodes.items():
                    samples[name].append(_measure(node))
            if number % (puts // 8) == 0:
                sizes = ", ".join(f"{each[-1].disk_mib:.0f}" for each in samples.values())
                print(f"{label}: {number * VALUE_BYTES // MIB} MiB written, directories {sizes} MiB", file=sys.stderr)

    async with aegis.connect(cluster.endpoints, timeout=60) as db:
        await asyncio.gather(*(write() for _ in range(WRITERS)))
    return samples


def _measure(node: NodeProcess) -> Usage:
    """Return the resources that a node uses now."""
    disk_bytes = 0
    for path in node.directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # the node renames and deletes files meanwhile
            disk_bytes += path.stat().st_size
    descriptors = len(list(Path(f"/proc/{node.pid}/fd").glob("*")))
    return Usage(disk_bytes / MIB, node.resident_bytes() / MIB, descriptors)


def main() -> int:
    """Run the command line, and return its exit code."""
    parser = argparse.ArgumentParser(description="Check that nodes use bounded resources under steady overwrites.")
    parser.add_argument("--gib", type=float, default=3.0, help="GiB to write in each of the two runs (3)")
    parser.add_argument("--no-delay", action="store_true", help="don't delay flushes to force them into the background")
    asked = parser.parse_args()
    if not GIB_MIN <= asked.gib <= 1024:
        parser.error(f"--gib {asked.gib:g}: give {GIB_MIN} to 1024")
    results = run(asked.gib, slow_disk=not asked.no_delay)
    print("\n".join(table(results)))
    failures = [failure for result in results for failure in result.failures()]
    for failure in failures:
        print(f"BAD: {failure}", file=sys.stderr)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
