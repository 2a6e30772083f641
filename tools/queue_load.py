"""Pass jobs through queues on three disk-store nodes, and fail if the deletions slow down reads or fill the disk.

    python tools/queue_load.py --jobs 1000000

Each queue has a worker that appends jobs, reads the oldest ones and deletes them: in half of the queues one by one, in
the others by range. `make soak` includes this run. The exit code is 1 if a check fails.
"""

import argparse
import asyncio
import contextlib
import os
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

import aegis_replication as aegis
from aegis_replication._tools.harness.processes import LocalProcesses

MIB = 1024 * 1024
QUEUES, JOBS_PER_TURN, VALUE_BYTES = 4, 250, 500
JOBS_MIN = 100_000
READS = 15  # of each kind per turn; the fastest counts, because the followers are still applying at first
SLOWDOWN_MAX = 5.0
STORE_MIB_MAX = 128  # the queues never hold more than 1 MiB
IDLE_STORE_MIB_MAX, IDLE_SECONDS_MAX = 8, 120


class Sample(NamedTuple):
    """The read times in ms after one turn of all workers, and the size of the largest store."""

    head_ms: float
    reverse_ms: float
    other_range_ms: float
    store_mib: float


class Result(NamedTuple):
    """What one run has measured."""

    before: Sample  # with jobs in each queue, and no deletion yet
    samples: Sequence[Sample]
    idle_store_mib: float
    wrong_reads: int

    @property
    def worst(self) -> Sample:
        """For each read time, the highest median of a tenth of the run; and the peak size."""
        *times, sizes = zip(*self.samples, strict=True)
        step = max(len(sizes) // 10, 1)
        medians = [[median(each[at : at + step]) for at in range(0, len(each) - step + 1, step)] for each in times]
        return Sample(*map(max, [*medians, sizes]))

    def failures(self) -> Iterator[str]:
        """Yield a message for each failed check."""
        for name, before, worst in list(zip(Sample._fields, self.before, self.worst, strict=True))[:-1]:
            if worst > SLOWDOWN_MAX * before:
                yield f"{name} grew from {before:.2f} to {worst:.2f}"
        if self.worst.store_mib > STORE_MIB_MAX:
            yield f"a store reached {self.worst.store_mib:.0f} MiB, the limit is {STORE_MIB_MAX} MiB"
        if self.idle_store_mib > IDLE_STORE_MIB_MAX:
            yield f"an idle store kept {self.idle_store_mib:.0f} MiB, the limit is {IDLE_STORE_MIB_MAX} MiB"
        if self.wrong_reads:
            yield f"{self.wrong_reads} reads didn't return the oldest jobs of their queue"


def run(jobs: int) -> Result:
    """Pass `jobs` jobs through a new cluster. Raises AegisError if a request fails or a node stops."""
    with (
        tempfile.TemporaryDirectory(prefix="aegis-soak-") as directory,
        LocalProcesses(Path(directory), store="disk") as cluster,
    ):
        cluster.start()
        cluster.wait_leader()
        before, samples, wrong_reads = asyncio.run(_work(cluster, jobs // (QUEUES * JOBS_PER_TURN)))
        deadline = time.monotonic() + IDLE_SECONDS_MAX
        while (size := _store_mib(cluster)) > IDLE_STORE_MIB_MAX and time.monotonic() < deadline:
            time.sleep(0.5)
        return Result(before, samples, size, wrong_reads)


def table(result: Result) -> Iterator[str]:
    """Yield the lines of a Markdown table."""
    yield "| | head, ms | head in reverse, ms | other range in reverse, ms | largest store, MiB |"
    yield "| --- | ---: | ---: | ---: | ---: |"
    for name, sample in ("before", result.before), ("worst", result.worst):
        yield f"| {name} | " + " | ".join(f"{value:.2f}" for value in sample) + " |"
    yield f"| idle afterwards | | | | {result.idle_store_mib:.2f} |"


async def _work(cluster: LocalProcesses, turns: int) -> tuple[Sample, list[Sample], int]:
    """Run the workers. Return the sample before the first deletion, the later ones, and the number of wrong reads."""
    async with aegis.connect(cluster.endpoints, timeout=60) as db:
        await db.put("rest/1", "")
        for queue in range(QUEUES):
            await _append(db, queue, 0)
        first = [await _sample(db, cluster) for _ in range(20)]
        samples, wrong_reads = [], 0
        for turn in range(turns):
            right = await asyncio.gather(*(_take_turn(db, queue, turn) for queue in range(QUEUES)))
            wrong_reads += right.count(False)
            samples.append(await _sample(db, cluster))
            if (turn + 1) % (turns // 8) == 0:
                jobs = (turn + 1) * QUEUES * JOBS_PER_TURN
                print(f"queues: {jobs:,} jobs done, largest store {samples[-1].store_mib:.0f} MiB", file=sys.stderr)
    return Sample(*map(median, zip(*first, strict=True))), samples, wrong_reads


def _keys(queue: int, turn: int) -> list[bytes]:
    """Return the keys of the jobs that one turn takes from a queue."""
    return [b"queue/%d/%012d" % (queue, turn * JOBS_PER_TURN + number) for number in range(JOBS_PER_TURN)]


async def _append(db: aegis.Client, queue: int, turn: int) -> None:
    """Append the jobs of one turn."""
    batch = db.batch()
    for key in _keys(queue, turn):
        batch.put(key, os.urandom(VALUE_BYTES))
    await batch.commit()


async def _take_turn(db: aegis.Client, queue: int, turn: int) -> bool:
    """Append the jobs of the next turn, and delete those of this one. Return whether they were the oldest."""
    await _append(db, queue, turn + 1)
    prefix, keys = b"queue/%d/" % queue, _keys(queue, turn)
    page = await db.list(prefix=prefix, limit=JOBS_PER_TURN)
    if queue % 2:
        await db.delete_range(start=prefix, end=keys[-1] + b"\0")
    else:
        batch = db.batch()
        for key in keys:
            batch.delete(key)
        await batch.commit()
    return [item.key for item in page.items] == keys


async def _sample(db: aegis.Client, cluster: LocalProcesses) -> Sample:
    """Measure the reads and the stores now."""
    fastest = []
    for prefix, reverse in ("queue/0/", False), ("queue/1/", True), ("rest/", True):
        times = []
        for _ in range(READS):
            began = time.perf_counter()
            await db.list(prefix=prefix, limit=1, reverse=reverse)
            times.append((time.perf_counter() - began) * 1000)
        fastest.append(min(times))
    return Sample(*[*fastest, _store_mib(cluster)])


def _store_mib(cluster: LocalProcesses) -> float:
    """Return the size of the largest store."""
    sizes = dict.fromkeys(cluster.nodes, 0)
    for name, node in cluster.nodes.items():
        for path in (node.directory / "store").iterdir():
            with contextlib.suppress(FileNotFoundError):  # the node deletes files meanwhile
                sizes[name] += path.stat().st_size
    return max(sizes.values()) / MIB


def main() -> int:
    """Run the command line, and return its exit code."""
    parser = argparse.ArgumentParser(description="Check that queues stay fast and small on the disk store.")
    parser.add_argument("--jobs", type=int, default=1_000_000, help="jobs to pass through the queues (1000000)")
    asked = parser.parse_args()
    if asked.jobs < JOBS_MIN:
        parser.error(f"--jobs {asked.jobs}: give at least {JOBS_MIN}")
    result = run(asked.jobs)
    print("\n".join(table(result)))
    failures = list(result.failures())
    for failure in failures:
        print(f"BAD: {failure}", file=sys.stderr)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
