"""Compare replicated classes in this checkout with another: commands, local queries, bytes in the log, and memory.

The versions take turns on this machine, each with new processes in every round. Commands come from 64 concurrent calls
on three node processes, and queries one at a time from an embedded node. Prints the medians of the rounds and their
ratios as Markdown tables. Memory is measured once, on a new cluster for each row.

    python benchmarks/classes.py --baseline ../older-checkout/src
    python benchmarks/classes.py --baseline ../older-checkout --workloads dict append --rounds 5

The baseline's nodes and client run with this environment's packages.
"""

import argparse
import json
import os
import platform
import re
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any

from helpers.classes_loads import CALLERS, COMMANDS, FILLS, QUERIES
from helpers.report import parse_checkout

from aegis_replication._tools.harness.processes import LocalProcesses, NodeProcess, free_ports

HERE = Path(__file__).resolve().parent
WORKLOADS = [*COMMANDS, *QUERIES, *FILLS]
START_SECONDS_MAX = 120.0
QUERY_TURNS = 10  # in each round. A machine's speed drifts within seconds, so short turns compare more exactly.
QUERY_SHARE = 0.025  # of --seconds, for each turn

Ask = Callable[[str, str, float], Any]  # sends a step, a workload, and its seconds or size to classes_loads.py
Sample = dict[str, float]
Turn = Iterator[tuple[str, Sample]]  # a sample of each workload
Samples = dict[str, dict[str, list[Sample]]]  # by workload and version


def environment_of(source: Path) -> dict[str, str]:
    """Return the variables with which a process imports the package from `source`, and finds the classes."""
    return {"PYTHONPATH": os.pathsep.join((str(source), str(HERE)))}


@contextmanager
def measuring_process(source: Path, directory: Path, *url: str) -> Iterator[Ask]:
    """Run classes_loads.py in `directory`, and kill it afterwards."""
    with subprocess.Popen(
        [sys.executable, str(HERE / "helpers" / "classes_loads.py"), *url],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=directory,
        env={**os.environ, **environment_of(source)},
    ) as process:

        def ask(step: str, name: str, amount: float) -> Any:
            print(json.dumps([step, name, amount]), file=process.stdin, flush=True)
            if not (answer := process.stdout.readline()):
                sys.exit(f"{name} failed with the error above, with the package in {source}")
            return json.loads(answer)

        try:
            yield ask
        finally:
            process.kill()


@contextmanager
def three_nodes(source: Path, options: argparse.Namespace) -> Iterator[tuple[LocalProcesses, Ask]]:
    """Run three nodes with the classes, and a client."""
    classes = ["--machine", "helpers.classes_loads:Account", "--machine", "helpers.classes_loads:Ledger"]
    with (
        tempfile.TemporaryDirectory(prefix="classes-", dir=options.data) as directory,
        LocalProcesses(
            Path(directory), http_ports=free_ports(3), options=classes, environment=environment_of(source)
        ) as cluster,
    ):
        cluster.start()
        for name in cluster.nodes:  # the entry format rises only once all have connected
            cluster.wait_answering(name, timeout=START_SECONDS_MAX)
        with measuring_process(source, Path(directory), cluster.url) as ask:
            yield cluster, ask


def logged_bytes(node: NodeProcess) -> float:
    """Return the bytes of the entries that a node has written to its log."""
    with closing(HTTPConnection(node.http_address, timeout=START_SECONDS_MAX)) as connection:
        connection.request("GET", "/metrics")
        text = connection.getresponse().read().decode()
    return float(re.findall(r"^aegis_wal_bytes_total\S* (\S+)", text, re.MULTILINE)[0])


def measure_commands(source: Path, options: argparse.Namespace) -> Turn:
    """Measure the chosen commands on one new cluster."""
    if not (names := [name for name in COMMANDS if name in options.workloads]):
        return
    with three_nodes(source, options) as (cluster, ask):
        for name in names:
            ask("prepare", name, options.seconds)
            leader, nodes = cluster.nodes[cluster.wait_leader()], cluster.nodes.values()
            logged, cpu = logged_bytes(leader), sum(node.cpu_seconds() for node in nodes)
            done = ask("run", name, options.seconds)
            cpu, logged = sum(node.cpu_seconds() for node in nodes) - cpu, logged_bytes(leader) - logged
            calls = done["calls"]
            yield name, {"per_second": done["per_second"], "cpu_us": 1e6 * cpu / calls, "log_bytes": logged / calls}


def measure_queries(sources: dict[str, Path], options: argparse.Namespace) -> Iterator[tuple[str, str, Sample]]:
    """Measure the chosen queries in one new process for each version. Yield each sample after its names."""
    if not (names := [name for name in QUERIES if name in options.workloads]):
        return
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="classes-", dir=options.data)))
        asks = {version: stack.enter_context(measuring_process(each, directory)) for version, each in sources.items()}
        for name, _, (version, ask) in product(names, range(QUERY_TURNS), asks.items()):
            yield name, version, {"per_second": 1 / ask("run", name, QUERY_SHARE * options.seconds)}


def sizes(options: argparse.Namespace) -> dict[str, int]:
    """Return how much each chosen workload of memory stores."""
    both = {"memory-many": options.instances, "memory-large": options.mib}
    return {name: size for name, size in both.items() if name in options.workloads}


def measure_memory(source: Path, options: argparse.Namespace) -> Turn:
    """Measure by how much the nodes' resident memory grows. Of the followers, the smaller growth counts."""
    for name, size in sizes(options).items():
        with three_nodes(source, options) as (cluster, ask):
            leader = cluster.wait_leader()
            before = {each: node.resident_bytes() for each, node in cluster.nodes.items()}
            ask("fill", name, size)
            time.sleep(options.seconds)  # the followers catch up, and a running snapshot ends
            grown = {each: (node.resident_bytes() - before[each]) / 2**20 for each, node in cluster.nodes.items()}
            if cluster.wait_leader() != leader:
                print(f"{name}: the leader has changed, so repeat this workload", file=sys.stderr)
            yield name, {"leader_mib": grown.pop(leader), "follower_mib": min(grown.values())}


def compare(options: argparse.Namespace) -> Samples:
    """Run all rounds, and return their samples."""
    sources = {"baseline": options.baseline[1], "this": HERE.parent / "src"}
    samples: Samples = defaultdict(lambda: defaultdict(list))
    rounds = [(f"round {number}", measure_commands) for number in range(1, options.rounds + 1)]
    for label, measure in [*rounds, ("memory", measure_memory)]:
        for version, source in sources.items():
            print(f"{label}: {version}", file=sys.stderr)
            for name, sample in measure(source, options):
                samples[name][version].append(sample)
    for label, _ in rounds:
        print(f"{label}: queries", file=sys.stderr)
        for name, version, sample in measure_queries(sources, options):
            samples[name][version].append(sample)
    return samples


def table(samples: Samples, heading: str, labels: dict[str, str], columns: dict[str, str]) -> Iterator[str]:
    """Yield a table of the measured workloads among `labels`, with both versions and their ratio for each column."""
    if not (names := [name for name in labels if name in samples]):
        return
    yield f"| {heading} |" + "".join(f" {title} | Ratio |" for title in columns.values())
    yield "| --- |" + " ---: | ---: |" * len(columns)
    for name in names:
        cells = ""
        for metric in columns:
            old, new = (median(sample[metric] for sample in each) for each in samples[name].values())
            cells += f" {old:,.0f} → {new:,.0f} | {f'{new / old:.2f}' if old > 0 else '-'} |"
        yield f"| {labels[name]} |{cells}"
    yield ""


def markdown(samples: Samples, options: argparse.Namespace) -> Iterator[str]:
    """Yield the lines of the tables, and of the notes."""
    yield from table(
        samples,
        f"Three nodes, {CALLERS} concurrent calls",
        {name: load.label for name, load in COMMANDS.items()},
        {"per_second": "Calls/s", "cpu_us": "CPU of all nodes per call, µs", "log_bytes": "Bytes logged per call"},
    )
    queries = {name: load.label for name, load in QUERIES.items()}
    yield from table(samples, "Queries on an embedded node", queries, {"per_second": "Calls/s"})
    fills = {name: FILLS[name].label.format(size) for name, size in sizes(options).items()}
    yield from table(samples, "Growth of RSS", fills, {"leader_mib": "Leader, MiB", "follower_mib": "Follower, MiB"})
    yield (
        f"Each cell is baseline → this checkout, and a ratio is the second divided by the first. Median of "
        f"{options.rounds} × {options.seconds:g} s ({QUERY_TURNS} times as many of "
        f"{QUERY_SHARE * options.seconds:g} s for queries) on "
        f"{os.cpu_count()} cores ({platform.machine()}); Python {platform.python_version()}. RSS includes the log "
        "entries that a node holds in memory."
    )


def main() -> None:
    """Measure, and print the tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--baseline", type=parse_checkout, required=True, metavar="DIRECTORY", help="another checkout")
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=WORKLOADS, help="default: all")
    parser.add_argument("--rounds", type=int, default=3, help="turns of each version (3)")
    parser.add_argument("--seconds", type=float, default=2.5, help="duration of each sample of commands (2.5)")
    parser.add_argument("--instances", type=int, default=100_000, help="small instances of memory-many (100000)")
    parser.add_argument("--mib", type=int, default=100, help="size of the instance of memory-large (100)")
    parser.add_argument("--data", type=Path, help="where the nodes' directories are created; must be on a disk")
    parser.add_argument("--json", type=Path, metavar="FILE", help="save all samples")
    options = parser.parse_args()
    if min(options.rounds, options.instances, options.mib) < 1 or not options.seconds >= 0.1:
        parser.error("give at least 1 round, 1 instance, 1 MiB and 0.1 seconds")
    if options.data and not options.data.is_dir():
        parser.error(f"--data {options.data}: no such directory")
    samples = compare(options)
    print(*markdown(samples, options), sep="\n")
    if options.json:
        options.json.write_text(json.dumps(samples, indent=1) + "\n")


if __name__ == "__main__":
    main()
