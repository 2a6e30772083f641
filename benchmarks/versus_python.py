"""Compare writes and reads from one Python program: aegis-replication, etcd, NATS, Redis and PySyncObj.

The contenders take turns on this machine, each with new servers and a new client process in every round. Values have
256 bytes. A contender whose server is not on PATH, or whose client is not installed (`make bench-peers`), is skipped.
Prints the medians of the rounds and their ratios as Markdown tables. The chart shows each peer with its fastest client.

    python benchmarks/versus_python.py --json results.json --chart docs/versus-python.svg
    python benchmarks/versus_python.py --contenders asyncio asyncio@../older-checkout etcd-aetcd --rounds 5

NAME@DIRECTORY runs the nodes and the client of another checkout of this project, with this environment's packages.
"""

import argparse
import json
import os
import platform
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from importlib import metadata
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from helpers.bar_chart import Bars, draw_bars
from helpers.peers import HOST, Etcd, Nats, Redis, Servers
from helpers.python_clients import CALLS_MAX, VALUE
from helpers.report import parse_checkout

from aegis_replication._tools.harness.processes import LocalProcesses, free_ports, local_sharding
from aegis_replication.transport.kinds import TransportKind

HERE = Path(__file__).resolve().parent
START_SECONDS_MAX = 120.0
NOTES = [
    "aegis and etcd: three nodes; a majority flushes each write, and reads are linearizable.",
    "NATS: a key-value bucket with three replicas, sync_interval always; direct reads, which may be stale.",
    "Redis: one node without replication, appendfsync always.",
    "PySyncObj: three nodes without a flush for each write; the caller is the leader, and reads only its local copy.",
]

Started = Iterator[tuple[str, list[int]]]  # yields the address for the client, and the process ids of the servers
Sample = dict[str, float]


@contextmanager
def aegis_nodes(
    directory: Path, environment: Mapping[str, str], transport: TransportKind = "tcp", shards: int | None = None
) -> Started:
    """Run three nodes with the default settings."""
    sharding = local_sharding(shards, 3)
    with LocalProcesses(directory, environment=environment, transport=transport, sharding=sharding) as cluster:
        cluster.start()
        cluster.wait_leader(timeout=START_SECONDS_MAX)
        if sharding:
            cluster.wait_at_rest(timeout=START_SECONDS_MAX)
        yield cluster.url, [node.pid for node in cluster.nodes.values()]


@contextmanager
def peer_servers(kind: type[Servers], directory: Path, _: Mapping[str, str]) -> Started:
    """Run etcd, NATS or Redis."""
    with kind(directory) as servers:
        yield "{}:{}".format(*servers.host_and_port()), servers.pids


@contextmanager
def pysyncobj_followers(directory: Path, environment: Mapping[str, str]) -> Started:
    """Run two PySyncObj nodes. The client process is the third."""
    addresses = [f"{HOST}:{port}" for port in free_ports(3)]
    with ExitStack() as stack:
        followers = [
            stack.enter_context(client_process("pysyncobj_follower", ",".join(order), directory, environment))
            for order in (addresses[1:] + addresses[:1], addresses[2:] + addresses[:2])
        ]
        yield ",".join(addresses), [follower.pid for follower in followers]


class Contender(NamedTuple):
    """A kind of servers, and the client in python_clients.py that calls them."""

    label: str  # "SERVERS, CLIENT"
    servers: Callable[[Path, Mapping[str, str]], AbstractContextManager[tuple[str, list[int]]]]
    client: str
    packages: tuple[str, ...] = ()
    program: type[Servers] | None = None
    operations: tuple[str, ...] = ("write", "read")
    source: Path | None = None  # the directory with another checkout's package

    def missing(self) -> list[str]:
        """Return the names of the packages and programs that the contender needs and that are not installed."""
        programs = [self.program.program] if self.program and not self.program.is_installed() else []
        return programs + [package for package in self.packages if version_of(package) is None]


def peer(label: str, program: type[Servers], client: str, *packages: str) -> Contender:
    """Return a contender whose servers are a program on PATH."""
    return Contender(label, partial(peer_servers, program), client, packages, program)


grpc_nodes, sharded_nodes = partial(aegis_nodes, transport="grpc"), partial(aegis_nodes, shards=16)
CONTENDERS = {
    "asyncio": Contender("aegis, asyncio", aegis_nodes, "aegis_asyncio"),
    "unshared": Contender("aegis, a client for each caller", aegis_nodes, "aegis_unshared"),
    "blocking": Contender("aegis, threads", aegis_nodes, "aegis_blocking"),
    "shards": Contender("aegis, 16 shards, asyncio", sharded_nodes, "aegis_asyncio"),
    "grpc": Contender("aegis, gRPC, asyncio", grpc_nodes, "aegis_asyncio", ("grpcio",)),
    "grpc-blocking": Contender("aegis, gRPC, threads", grpc_nodes, "aegis_blocking", ("grpcio",)),
    "etcd-aetcd": peer("etcd, aetcd", Etcd, "aetcd", "aetcd"),
    "etcd-rust": peer("etcd, etcd-client-py", Etcd, "etcd_client", "etcd-client-py"),
    "nats": peer("NATS, nats-py", Nats, "nats_py", "nats-py"),
    "redis-glide": peer("Redis (one node), valkey-glide", Redis, "valkey_glide", "valkey-glide"),
    "redis": peer("Redis (one node), redis-py, asyncio", Redis, "redis_asyncio", "redis", "hiredis"),
    "redis-blocking": peer("Redis (one node), redis-py, threads", Redis, "redis_blocking", "redis", "hiredis"),
    "pysyncobj": Contender(
        "PySyncObj (not durable), threads", pysyncobj_followers, "pysyncobj", ("pysyncobj",), operations=("write",)
    ),
}


@contextmanager
def client_process(
    client: str, address: str, directory: Path, environment: Mapping[str, str]
) -> Iterator[subprocess.Popen[str]]:
    """Run python_clients.py in `directory`, and kill it afterwards."""
    variables = {**os.environ, **environment}
    variables["PYTHONPATH"] = os.pathsep.join(filter(None, (variables.get("PYTHONPATH"), str(HERE))))
    with subprocess.Popen(
        [sys.executable, "-m", "helpers.python_clients", client, address],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=directory,
        env=variables,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def run_round(contender: Contender, options: argparse.Namespace) -> Iterator[tuple[str, int, Sample]]:
    """Start a contender, and yield a sample for each operation and number of concurrent calls."""
    environment = {"PYTHONPATH": str(contender.source)} if contender.source else {}
    with (
        tempfile.TemporaryDirectory(prefix="versus-python-", dir=options.data) as directory,
        contender.servers(Path(directory), environment) as (address, pids),
        client_process(contender.client, address, Path(directory), environment) as client,
    ):
        for operation, callers in product(contender.operations, options.calls):
            request = {"operation": operation, "callers": callers, "seconds": options.seconds, "server_pids": pids}
            print(json.dumps(request), file=client.stdin, flush=True)
            if not (answer := client.stdout.readline()):
                sys.exit(f"the client of {contender.label!r} failed with the error above")
            yield operation, callers, json.loads(answer)


def compare(options: argparse.Namespace) -> dict[str, Any]:
    """Run all rounds, and return the samples together with the settings and versions."""
    skipped = {each.label: missing for each in options.contenders if (missing := each.missing())}
    for label, missing in skipped.items():
        print(f"skipping {label}: not installed: {', '.join(missing)}", file=sys.stderr)
    contenders = [each for each in options.contenders if each.label not in skipped]
    if not contenders:
        sys.exit("no contender is installed: run `make bench-peers`, and put etcd, nats-server or redis-server on PATH")
    samples: Any = defaultdict(lambda: defaultdict(lambda: defaultdict(list)))
    for number in range(1, options.rounds + 1):
        for contender in contenders:
            print(f"round {number} of {options.rounds}: {contender.label}", file=sys.stderr)
            for operation, calls, sample in run_round(contender, options):
                samples[operation][contender.label][str(calls)].append(sample)
    packages = ["aegis-replication", "uvloop", *(package for each in contenders for package in each.packages)]
    versions = {"Python": platform.python_version()}
    versions |= {each.program.program: each.program.version() for each in contenders if each.program}
    versions |= {package: version for package in packages if (version := version_of(package))}
    return {
        "machine": f"{os.cpu_count()} cores ({platform.machine()})",
        "versions": versions,
        "calls": options.calls,
        "rounds": options.rounds,
        "seconds": options.seconds,
        "skipped": skipped,
        "samples": samples,
    }


def version_of(package: str) -> str | None:
    """Return the installed version of a package, or None."""
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None


def medians(by_calls: Mapping[str, list[Sample]], metric: str) -> list[float]:
    """Return the median of a metric for each number of concurrent calls."""
    return [median(sample[metric] for sample in samples) for samples in by_calls.values()]


def best_rates(rows: Mapping[str, Mapping[str, list[Sample]]]) -> dict[str, list[float]]:
    """Return the rates of each of our contenders, and of each peer with its fastest client for each number of calls."""
    by_servers: defaultdict[str, dict[str, list[float]]] = defaultdict(dict)
    for label, by_calls in rows.items():
        by_servers[label if is_ours(label) else label.partition(", ")[0]][label] = medians(by_calls, "per_second")
    best = {}
    for servers, clients in by_servers.items():
        label = f"{servers}, best of {len(clients)} clients" if len(clients) > 1 else next(iter(clients))
        best[label] = [max(rates) for rates in zip(*clients.values())]
    return best


def is_ours(label: str) -> bool:
    """Return whether a label names a contender of this project."""
    return label.startswith("aegis")


def ratio_lines(samples: Mapping[str, Any]) -> Iterator[str]:
    """Yield a table of ratios: threads to asyncio, asyncio to each peer, and this checkout to each other one."""
    rates = {operation: best_rates(rows) for operation, rows in samples.items()}
    labels, pairs = rates["write"], []
    for label in labels:
        if not is_ours(label):
            pairs.append((CONTENDERS["asyncio"].label, label))
            continue
        pairs += [(label, label.replace(", threads", ", asyncio")), (label.partition(" (")[0], label)]
    if pairs := [(one, other) for one, other in pairs if one != other and one in labels and other in labels]:
        yield "\n| Rate of | Divided by that of |" + "".join(f" {operation.title()}s |" for operation in rates)
        yield "| --- | --- |" + " ---: |" * len(rates)
    for one, other in pairs:
        cells = [
            " / ".join(f"{above / below:.2f}" for above, below in zip(each[one], each.get(other, ())))
            for each in rates.values()
        ]
        yield f"| {one} | {other} | {' | '.join(cells)} |"


def conditions(results: Mapping[str, Any]) -> str:
    """Return a sentence that says how the results were measured."""
    return (
        f"One Python program and all servers on one machine with {results['machine']}; {len(VALUE)}-byte values; "
        f"median of {results['rounds']} × {results['seconds']:g} s."
    )


def markdown(results: Mapping[str, Any]) -> Iterator[str]:
    """Yield the lines of a table for each operation, and of the notes."""
    yield f"Each cell is for {' / '.join(map(str, results['calls']))} concurrent calls. {conditions(results)}"
    formats = {"per_second": ",.0f", "p50_ms": ".2f", "p99_ms": ".1f", "client_cpu_us": ",.0f", "server_cpu_us": ",.0f"}
    for operation, rows in results["samples"].items():
        yield f"\n| Servers, client | {operation.title()}s/s | p50, ms | p99, ms | Client CPU, µs | Server CPU, µs |"
        yield "| --- |" + " ---: |" * len(formats)
        for label, by_calls in rows.items():
            cells = [
                " / ".join(format(value, spec) for value in medians(by_calls, name)) for name, spec in formats.items()
            ]
            yield f"| {label} | {' | '.join(cells)} |"
    yield from ratio_lines(results["samples"])
    yield "\nCPU time is per call, and for all servers together."
    yield from NOTES
    yield f"\nVersions: {', '.join(map(' '.join, results['versions'].items()))}."
    for label, missing in results["skipped"].items():
        yield f"Skipped {label}: not installed: {', '.join(missing)}."


def chart(results: Mapping[str, Any]) -> str:
    """Return the rates as an SVG document. A peer's bar is that of its fastest client under that load."""
    columns = ["1 call at a time" if calls == 1 else f"{calls} concurrent calls" for calls in results["calls"]]
    sections = {
        f"{operation.title()}s per second": [
            Bars(label, rates, is_ours(label)) for label, rates in best_rates(rows).items()
        ]
        for operation, rows in results["samples"].items()
    }
    shown = ("Python", "etcd", "nats-server", "redis-server", "pysyncobj")
    versions = ", ".join(f"{name} {version}" for name, version in results["versions"].items() if name in shown)
    return draw_bars(columns, sections, [conditions(results), *NOTES, f"{versions}. Each column has its own scale."])


def parse_contender(word: str) -> Contender:
    """Return the contender for NAME or NAME@DIRECTORY."""
    name, _, directory = word.partition("@")
    if name not in CONTENDERS:
        raise argparse.ArgumentTypeError(f"unknown contender {name!r}: choose from {', '.join(CONTENDERS)}")
    contender = CONTENDERS[name]
    if not directory:
        return contender
    if not is_ours(contender.label):
        raise argparse.ArgumentTypeError(f"{word}: only an aegis contender can run from another directory")
    checkout, source = parse_checkout(directory)
    return contender._replace(label=f"{contender.label} ({checkout})", source=source)


def main() -> None:
    """Measure or load the results, and write them as tables, JSON and a chart."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--contenders",
        nargs="+",
        type=parse_contender,
        default=list(CONTENDERS.values()),
        metavar="NAME",
        help=f"default: {' '.join(CONTENDERS)}",
    )
    parser.add_argument("--calls", nargs="+", type=int, default=[1, 64, 256], help="concurrent calls (1 64 256)")
    parser.add_argument("--rounds", type=int, default=3, help="turns of each contender (3)")
    parser.add_argument("--seconds", type=float, default=0.8, help="duration of each sample (0.8)")
    parser.add_argument("--data", type=Path, help="where the servers' directories are created; must be on a disk")
    parser.add_argument("--json", type=Path, metavar="FILE", help="save all samples")
    parser.add_argument("--chart", type=Path, metavar="FILE", help="draw the rates as SVG")
    parser.add_argument("--load", type=Path, metavar="FILE", help="use the samples of --json instead of measuring")
    options = parser.parse_args()
    if options.rounds < 1 or options.seconds < 0.1 or not all(1 <= calls <= CALLS_MAX for calls in options.calls):
        parser.error(f"give at least 1 round, at least 0.1 seconds, and 1 to {CALLS_MAX} calls")
    options.calls = sorted(set(options.calls))
    results = json.loads(options.load.read_text()) if options.load else compare(options)
    print(*markdown(results), sep="\n")
    if options.json:
        options.json.write_text(json.dumps(results, indent=1) + "\n")
    if options.chart:
        options.chart.write_text(chart(results))


if __name__ == "__main__":
    main()
