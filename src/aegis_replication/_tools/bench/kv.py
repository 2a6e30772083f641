"""The benchmarks `kv` and `shards`: start local nodes, load them or leave them idle, and report the metrics."""

import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import mean
from typing import Any

import msgspec

from aegis_replication._client.rpc.blocking import Connection, ask_status
from aegis_replication._client.rpc.tokens import Login
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.admin import SetLease, encode_admin
from aegis_replication._core.protocol.status import StatusReport, parse_status
from aegis_replication._tools.bench.crowd import hold_connections
from aegis_replication._tools.bench.leaders import find_leaders
from aegis_replication._tools.bench.load import LoadPlan, LoadResult
from aegis_replication._tools.harness.processes import LocalProcesses, local_sharding
from aegis_replication.config.sharding import ShardCount
from aegis_replication.errors import AegisError, ConfigError
from aegis_replication.shard.catalog import SHARDS_MAX
from aegis_replication.storage.base import StoreKind
from aegis_replication.transport.kinds import TransportKind, with_scheme
from aegis_replication.transport.tls import Tls

_MEMORY_FILESYSTEMS = {"tmpfs", "ramfs"}
_GENERATOR_BOUND_CPU_SHARE = 0.8


class KvBench(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `aegis bench kv`."""

    local: int = 3  # nodes to start on this machine; 0: use `endpoints`
    endpoints: tuple[str, ...] = ()
    shards: ShardCount | None = None  # of the nodes that are started; None: a cluster without shards
    clients: int = 64
    pipeline: int = 1
    value_bytes: int = 256
    keys: int = 100_000
    seconds: float = 10.0
    warmup_seconds: float = 1.0
    reads: bool = False
    lease: bool = False  # let the leader answer reads by lease
    api: bool = False  # load through the client library instead of the bare protocol
    transport: TransportKind = "tcp"
    store: StoreKind = "auto"
    tls: bool = False  # whether the nodes that are started require TLS
    login: Login | None = None  # of an admin, for `endpoints`
    client_tls: Tls | None = None  # for `endpoints`
    idle_connections: int = 0  # to the first leader, beside the load
    slow_connections: int = 0
    loop: str = "auto"
    directory: Path | None = None
    allow_memory: bool = False


def run_kv(bench: KvBench, say: Callable[[str], None] = lambda _: None) -> dict[str, Any]:
    """Run the benchmark and return its metrics. Raises AegisError if it can't run or its result is invalid."""
    _validate(bench)
    if not bench.local:
        return measure(bench, None, say)
    with local_cluster(bench, say) as cluster:
        return measure(bench, cluster, say)


@contextmanager
def local_cluster(bench: KvBench, say: Callable[[str], None] = lambda _: None) -> Iterator[LocalProcesses]:
    """Start the nodes of `bench`, yield them when all groups have their leaders, and remove them afterwards."""
    if (sharding := local_sharding(bench.shards, bench.local)) and not sharding.auto:
        sharding = msgspec.structs.replace(sharding, split_bytes=0, adaptive=False)  # keep the shards fixed
    with (
        tempfile.TemporaryDirectory(prefix="aegis-bench-", dir=bench.directory) as directory,
        LocalProcesses(
            Path(directory),
            count=bench.local,
            sharding=sharding,
            tls=bench.tls,
            transport=bench.transport,
            store=bench.store,
            options=("--loop", bench.loop),
        ) as cluster,
    ):
        say(f"starting {bench.local} nodes under {directory}")
        cluster.start_and_wait()
        cluster.wait_caught_up()
        if bench.lease:
            _enable_read_lease(cluster.url_of(cluster.nodes[cluster.wait_leader()]), cluster.tls)
        yield cluster
        cluster.stop()


def _enable_read_lease(address: str, tls: Tls | None) -> None:
    body = encode_admin(SetLease(True))
    with Connection(address, tls=tls) as connection:
        status, answer = connection.ask(wire.ADMIN, body)
        deadline = time.monotonic() + 10.0
        # The change is refused until the peer info of all members is committed.
        while status == wire.CHANGE_REFUSED and time.monotonic() < deadline:
            time.sleep(0.1)
            status, answer = connection.ask(wire.ADMIN, body)
        if status != wire.OK:
            raise AegisError(f"leases can't be enabled: the node replied {wire.status_name(status)}: {answer}")
    time.sleep(0.5)  # a few heartbeats


def _validate(bench: KvBench) -> None:
    if bench.clients < 1 or bench.pipeline < 1 or bench.seconds <= 0:
        raise ConfigError(
            "clients, pipeline and seconds must be above zero: try --clients 64 --pipeline 1 --seconds 10"
        )
    if bench.value_bytes < 8:
        raise ConfigError(
            f"value_bytes = {bench.value_bytes}: must be 8 or more (each value identifies its write); try 256"
        )
    if bench.pipeline > 1000:
        raise ConfigError(f"pipeline = {bench.pipeline}: a session's window is 1,024 commands; try 16")
    if not (0 <= bench.idle_connections <= 2000 and 0 <= bench.slow_connections <= 1000):
        raise ConfigError("--idle-connections must be 0 to 2000, --slow-connections 0 to 1000: try 500 and 100")
    if bench.tls and not bench.local and not bench.client_tls:
        raise ConfigError(
            "--tls can't be combined with --endpoints: give a certificate of that cluster with --tls-cert"
        )
    if bench.client_tls and bench.local:
        raise ConfigError("--tls-cert requires --endpoints: for local nodes, use --tls, which generates certificates")
    if bench.lease and not bench.local:
        raise ConfigError(
            "--lease can't be combined with --endpoints: enable lease reads on that cluster with `aegis cluster lease "
            "on`"
        )
    if bench.shards is not None and not bench.local:
        raise ConfigError(
            "--shards can't be combined with --endpoints, because that cluster already has its shards: omit --shards"
        )
    if bench.shards == "auto" and bench.local > 3 and not bench.api:
        raise ConfigError("--shards auto splits shards on more than 3 nodes, which only --api follows: add --api")
    if not bench.local and not bench.endpoints:
        raise ConfigError("neither local nodes nor endpoints were given: try --local 3")


def measure(
    bench: KvBench, cluster: LocalProcesses | None, say: Callable[[str], None] = lambda _: None
) -> dict[str, Any]:
    """Load `cluster`, or else the endpoints of `bench`, and return the metrics. Disk metrics are one leader's."""
    tls = cluster.tls if cluster else bench.client_tls
    endpoints = cluster.endpoints.split(",") if cluster else bench.endpoints
    leaders = find_leaders([with_scheme(bench.transport, each) for each in endpoints], tls, bench.login)
    address, shards = leaders.first_address, len(leaders.shards) if leaders.is_sharded else 0
    before = parse_status(ask_status(address, tls=tls, login=bench.login))
    terms_before = leaders.total(lambda group: group.term)
    filesystem = before.disk.filesystem
    if filesystem in _MEMORY_FILESYSTEMS and not bench.allow_memory:
        raise ConfigError(
            f"the data directory is on {filesystem}, which is not durable: give a directory on a disk with --data"
        )
    plan = LoadPlan(
        leaders=leaders,
        clients=bench.clients,
        pipeline=bench.pipeline,
        value_bytes=bench.value_bytes,
        keys=bench.keys,
        seconds=bench.seconds,
        warmup_seconds=bench.warmup_seconds,
        reads=bench.reads,
    )
    say(f"loading {f'{shards} shards' if shards else address} with {bench.clients} clients for {bench.seconds:g} s")
    with hold_connections(address, tls, idle=bench.idle_connections, slow=bench.slow_connections):
        load, cpu = _run_generator(plan, cluster, "api_load" if bench.api else "load")
        resident = {name: node.resident_bytes() for name, node in cluster.nodes.items()} if cluster else {}
    after = parse_status(ask_status(address, tls=tls, login=bench.login))
    if load.keys_wrong:
        raise AegisError(f"{load.keys_wrong} of {load.keys_read_back} keys don't hold their last acknowledged value")
    elections = leaders.total(lambda group: group.term) - terms_before
    return {
        **_build_metrics(bench, load, cpu, before, after),
        "elections": elections,
        "shards": shards,
        "transport": bench.transport,
        "tls": tls is not None,
        "resident_bytes": max(resident.values(), default=None),
        "resident_bytes_by_node": resident,
    }


def _run_generator(plan: LoadPlan, cluster: LocalProcesses | None, module: str) -> tuple[LoadResult, dict[str, float]]:
    """Run the generator as a subprocess. Return its result and each node's CPU seconds during the measurement."""
    generator = subprocess.Popen(
        [sys.executable, "-m", f"aegis_replication._tools.bench.{module}"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert generator.stdin is not None
    assert generator.stdout is not None
    generator.stdin.write(msgspec.msgpack.encode(plan))
    generator.stdin.close()
    samples: list[tuple[float, dict[str, float]]] = []
    if cluster is not None:
        while generator.poll() is None:
            samples.append((time.monotonic(), {name: node.cpu_seconds() for name, node in cluster.nodes.items()}))
            time.sleep(0.05)
    with generator.stdout:
        output = generator.stdout.read()
    if generator.wait() != 0:
        raise AegisError("the load generator failed; its message is above")
    load = msgspec.msgpack.decode(output, type=LoadResult)
    if not samples:
        return load, {}
    first = min(samples, key=lambda sample: abs(sample[0] - load.started_at))
    last = min(samples, key=lambda sample: abs(sample[0] - load.ended_at))
    span = max(last[0] - first[0], 1e-9) / load.seconds
    return load, {name: (last[1][name] - first[1][name]) / span for name in first[1]}


def _build_metrics(
    bench: KvBench, load: LoadResult, cpu: dict[str, float], before: StatusReport, after: StatusReport
) -> dict[str, Any]:
    thousands = load.operations / 1000.0 or 1.0
    what, cpu_seconds = "reads" if bench.reads else "writes", sum(cpu.values())
    return {
        f"{what}_per_second": round(load.operations / load.seconds, 1),
        f"{what}_per_cpu_second": round(load.operations / cpu_seconds) if cpu_seconds else None,
        "commands_per_entry": None if bench.reads else round(load.commands_per_entry, 1),
        "operations": load.operations,
        "seconds": round(load.seconds, 3),
        "clients": bench.clients,
        "pipeline": bench.pipeline,
        "idle_connections": bench.idle_connections,
        "slow_connections": bench.slow_connections,
        "through": "client library" if bench.api else "wire protocol",
        "value_bytes": bench.value_bytes,
        "p50_ms": load.p50_ms,
        "p99_ms": load.p99_ms,
        "p999_ms": load.p999_ms,
        "max_ms": load.max_ms,
        "server_cpu_s_per_1000": round(cpu_seconds / thousands, 5),
        "server_cpu_s_per_1000_by_node": {name: round(seconds / thousands, 5) for name, seconds in cpu.items()},
        "server_cpu": round(cpu_seconds / load.seconds, 3),
        "generator_cpu": round(load.generator_cpu, 3),
        "generator_cpu_s_per_1000": round(load.generator_cpu_s / thousands, 5),
        "generator_bound": load.generator_cpu > _GENERATOR_BOUND_CPU_SHARE,
        "errors": load.errors,
        "first_error": load.first_error,
        "leader": after.node,
        "nodes": bench.local,
        "keys_read_back": load.keys_read_back,
        "flushes": after.disk.flushes - before.disk.flushes,
        "flush_p50_ms": after.disk.flush_p50_ms,
        "flush_p99_ms": after.disk.flush_p99_ms,
        "flush_mode": after.disk.flush_mode,
        "store": after.disk.store,
        "filesystem": after.disk.filesystem,
        "loop": after.loop,
        "turns": after.turns - before.turns,
    }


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
