"""Measure what shards cost, on three local nodes with the default settings. Needs Linux.

keys    16 hash shards beside one group: reads, writes and idle CPU time
engine  examples/sql_engine.py in one group: lookups and inserts
idle    the idle CPU time of 16, 64 and 256 shards, with keys and with examples/sharded_sql_engine.py

Each round has new clusters, except in `idle`, where a start takes too long. Single groups run side by side, and take
turns with short samples. A sharded cluster runs alone. A figure is the median of the rounds, with its quartiles.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from operator import truediv
from pathlib import Path
from random import Random
from statistics import fmean, median, quantiles
from typing import NamedTuple

from engine_rates import QUICK, TIMEOUT_SECONDS, WARM_UP_SECONDS, call_rate, sql_rate
from helpers.report import parse_checkout
from helpers.sql_loads import CREATE, CREATE_READ_TABLE, ENGINE, SHARDED_ENGINE, VALUE_BYTES, Execute
from helpers.usage import cpu_seconds

from aegis_replication import Client, connect
from aegis_replication._tools.harness.processes import LocalProcesses, local_sharding
from aegis_replication.cli.output import say

PARTS = ["keys", "engine", "idle"]
SHARDS = 16
TURNS = 4  # samples of each load in a round
IDLE = "idle"
IDLE_SECONDS = 1.0
KEYS = [b"key-%08d" % number for number in range(2000)]
VALUE = bytes(VALUE_BYTES)
KEY_LOADS = {"reads, 1 caller": 1, "reads, 64 callers": 64, "writes, 1 caller": 1, "writes, 64 callers": 64}
LOADS = {"keys": [*KEY_LOADS], "engine": [*QUICK]}
_RANDOM = Random(1)


class Setup(NamedTuple):
    """The configuration of a cluster."""

    version: str
    source: Path
    machine: str
    shards: int = 0

    def __str__(self) -> str:
        return f"{self.version}: {self.machine}, {f'{self.shards} shards' if self.shards else 'one group'}"


# The calls per second, and the servers' and the client's CPU µs per call; if idle, only the servers' CPU ms per second.
Sample = list[float]
Rounds = dict[tuple[Setup, str], list[Sample]]  # by setup and load


def main() -> None:
    """Measure the chosen parts, and print a table for each."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", default=PARTS, help="by default all")
    parser.add_argument("--source", type=parse_checkout, default=str(Path(__file__).parents[1]), help="to measure")
    parser.add_argument("--baseline", type=parse_checkout, help="the directory of another version, to compare with")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=0.8, help="of each load in a round")
    parser.add_argument("--idle-shards", type=int, nargs="+", default=[16, 64, 256])
    asked = parser.parse_args()
    if not {*asked.parts} <= {*PARTS}:
        parser.error(f"choose the parts from {', '.join(PARTS)}")
    if asked.rounds < 1 or asked.seconds < 0.1:
        parser.error("give at least 1 round and 0.1 seconds")
    versions = [(name, given[1]) for name, given in [("this", asked.source), ("baseline", asked.baseline)] if given]

    def setups(machine: str, shards: int = 0) -> list[Setup]:
        return [Setup(*version, machine, shards) for version in versions]

    if "keys" in asked.parts:
        groups, sharded = setups("keys"), setups("keys", SHARDS)
        rounds = measure_busy([sharded[:1], groups, sharded[1:]], asked.rounds, asked.seconds)
        print_table(rounds, {"To one group": dict(zip(sharded, groups, strict=True))})
    if "engine" in asked.parts:
        print_table(measure_busy([setups("engine")], asked.rounds, asked.seconds), {})
    if "idle" in asked.parts:
        idle = [
            each for machine in ("keys", "engine") for count in asked.idle_shards for each in setups(machine, count)
        ]
        print_table(measure_idle(idle, asked.rounds), {})


def measure_busy(batches: list[list[Setup]], count: int, seconds: float) -> Rounds:
    """Return `count` rounds of each setup's loads. The clusters of a batch run side by side."""
    rounds: Rounds = defaultdict(list)
    for number in range(count):
        step = (-1) ** number  # alternate orders cancel a drift of the machine's speed
        for batch in filter(None, batches[::step]):
            say(f"round {number + 1} of {count}: {'; '.join(map(str, batch))}")
            for key, samples in take_turns(batch[::step], seconds).items():
                rounds[key].append([*map(fmean, zip(*samples, strict=True))])
    return rounds


def take_turns(batch: list[Setup], seconds: float) -> Rounds:
    """Start the clusters of a batch, and return their short samples."""
    samples: Rounds = defaultdict(list)
    with ExitStack() as stack:
        workers = {setup: stack.enter_context(Worker(setup)) for setup in batch}
        for worker in workers.values():
            worker.receive()
        for load in [*KEY_LOADS, *QUICK]:
            setups = [setup for setup in batch if load in LOADS[setup.machine]]
            for setup in setups:
                workers[setup].sample(load, WARM_UP_SECONDS)
            for turn in range(TURNS):
                for setup in setups[:: (-1) ** turn]:
                    samples[setup, load].append(workers[setup].sample(load, seconds / TURNS))
        for setup in batch:
            if setup.machine == "keys":
                time.sleep(WARM_UP_SECONDS)  # the followers apply the last writes
                samples[setup, IDLE].append(workers[setup].sample(IDLE, IDLE_SECONDS))
    return samples


def measure_idle(setups: list[Setup], count: int) -> Rounds:
    """Return `count` consecutive samples of each idle cluster."""
    rounds: Rounds = {}
    for number, setup in enumerate(setups, 1):
        with Worker(setup) as worker:
            worker.receive()
            time.sleep(IDLE_SECONDS)
            rounds[setup, IDLE] = samples = [worker.sample(IDLE, IDLE_SECONDS) for _ in range(count)]
        say(f"cluster {number} of {len(setups)}: {setup}: {spread([ms for (ms,) in samples], '.0f')} ms per second")
    return rounds


def print_table(rounds: Rounds, comparisons: dict[str, dict[Setup, Setup]]) -> None:
    """Print a row for each setup and load. Each comparison is a column of ratios, and gives each setup's divisor."""
    if old := {(each.machine, each.shards): each for each, _ in rounds if each.version == "baseline"}:
        pairs = {each: old[each.machine, each.shards] for each, _ in rounds if each.version == "this"}
        comparisons = {**comparisons, "To the baseline": pairs}
    columns = ["Calls/s, or idle CPU ms/s", "CPU µs per call: servers + client", *comparisons]
    print(f"\n| Cluster | Load | {' | '.join(columns)} |\n| --- | --- |{' ---: |' * len(columns)}")
    for setup, load in sorted(rounds, key=lambda key: key[0]):
        figures, *costs = zip(*rounds[setup, load], strict=True)
        cells = [spread(figures, ",.0f"), " + ".join(f"{median(each):,.0f}" for each in costs)]
        for divisors in comparisons.values():
            others = [sample[0] for sample in rounds.get((divisors.get(setup), load), ())]
            cells.append(spread([*map(truediv, figures, others)], ".2f") if others else "")
        print(f"| {setup} | {load} | {' | '.join(cells)} |", flush=True)


def spread(values: Sequence[float], form: str) -> str:
    """Return the median and the quartiles as text."""
    if len(values) == 1:
        return f"{values[0]:{form}}"
    low, middle, high = quantiles(values, method="inclusive")
    return f"{middle:{form}} ({low:{form}} to {high:{form}})"


class Worker(subprocess.Popen[str]):
    """A process that runs a cluster and its client, both of the setup's version, until its input is closed."""

    def __init__(self, setup: Setup) -> None:
        self.setup = setup
        super().__init__(
            [sys.executable, "-c", f"import many_shards; many_shards.run_cluster({setup.machine!r}, {setup.shards})"],
            cwd=Path(__file__).parent,
            env=os.environ | {"PYTHONPATH": str(setup.source), "PYTHONDONTWRITEBYTECODE": ""},  # for quick starts
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def receive(self) -> str:
        """Return the worker's next line. The first one means that the cluster is ready."""
        return self.stdout.readline() or sys.exit(f"{self.setup} has failed: see the error above")

    def sample(self, load: str, seconds: float) -> Sample:
        """Return one sample of a load."""
        print(json.dumps([load, seconds]), file=self.stdin, flush=True)
        return json.loads(self.receive())


def run_cluster(machine: str, shards: int) -> None:
    """Start a cluster, and print a sample for each line of standard input."""

    async def serve(url: str, pids: list[int]) -> None:
        async with connect(url, timeout=TIMEOUT_SECONDS) as db:
            if machine == "keys":
                await asyncio.gather(*(db.put(key, VALUE) for key in KEYS))
            elif not shards:
                await db.call(Execute(CREATE))
                await db.call(Execute(CREATE_READ_TABLE))
            print("ready", flush=True)
            while line := await asyncio.to_thread(sys.stdin.readline):
                print(json.dumps(await take_sample(db, pids, *json.loads(line))), flush=True)

    options = ["--state-machine", SHARDED_ENGINE if shards else ENGINE] if machine == "engine" else []
    with (
        tempfile.TemporaryDirectory(prefix="many-shards-") as root,
        LocalProcesses(Path(root), sharding=local_sharding(shards or None, 3), options=options) as cluster,
    ):
        cluster.start_and_wait()
        cluster.wait_caught_up()
        asyncio.run(serve(cluster.url, [node.pid for node in cluster.nodes.values()]))


async def take_sample(db: Client, pids: list[int], load: str, seconds: float) -> Sample:
    """Return one sample of a load on the nodes `pids`."""

    def clocks() -> tuple[float, float, float]:
        return time.monotonic(), sum(map(cpu_seconds, pids)), time.process_time()

    before = clocks()
    if load == IDLE:
        await asyncio.sleep(seconds)
    elif load in QUICK:
        rate = await sql_rate(db, *QUICK[load], seconds)
    elif load.startswith("reads"):
        rate = await call_rate(lambda: db.get(_RANDOM.choice(KEYS)), KEY_LOADS[load], seconds)
    else:
        rate = await call_rate(lambda: db.put(_RANDOM.choice(KEYS), VALUE), KEY_LOADS[load], seconds)
    elapsed, servers, client = (end - start for start, end in zip(before, clocks(), strict=True))
    if load == IDLE:
        return [1000 * servers / elapsed]
    return [rate, 1e6 * servers / elapsed / rate, 1e6 * client / elapsed / rate]


if __name__ == "__main__":
    main()
