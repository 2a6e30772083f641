"""A cluster of production nodes and clients in the virtual processes of `virtual_time`, and its write load.

Only the event loop, the sockets and the disk are replaced. The memory store holds the keys.
"""

import asyncio
import gc
import logging
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from statistics import mean
from unittest.mock import patch

import msgspec

from aegis_replication import Client, Sharding
from aegis_replication._client.client import TcpDialer
from aegis_replication._core.consensus.configuration import Configuration, make_configuration
from aegis_replication._core.replica.replica import Replica
from aegis_replication._server import assembly
from aegis_replication._server.node import Node, startup
from aegis_replication.config.arguments import config_from_arguments
from aegis_replication.log import LogWrite
from aegis_replication.shard.catalog import CATALOG_VOTERS, Catalog
from aegis_replication.shard.map import ShardMap
from aegis_replication.storage.base import FORMAT_FIRST, FORMAT_SHARDED, Identity
from aegis_replication.storage.memory import MemoryStorage
from helpers.virtual_time import IoCosts, Port, Process, World

KEYS = 100_000
HOT_KEYS = range(40_000, 41_000)
HOT_SHARE = 0.9
VALUE = bytes(256)
SNAPSHOT_COMMANDS = 1_000_000  # the default of `aegis node start`
WAIT_SECONDS_MAX = 30.0  # of virtual time, for elections and connections
STEP_SECONDS = 0.01
BURSTS = 10  # in each second of the warm-up
BURST_WRITES = 20  # of each client, which makes about a hundredth of the full load
WARM_UP_BUSY_REQUESTS = Sharding().busy_requests // 100  # the policy's threshold, lowered as much as the load
STEADY_SECONDS = 15  # without a change of the placement, after which the warm-up ends
METER_STEP_SECONDS = 5e-6  # for each reading of the clock, in a repeatable run


class Scenario(msgspec.Struct, frozen=True, kw_only=True):
    """A cluster and its load. Durations are in virtual seconds."""

    costs: IoCosts
    nodes: int = 3
    sharding: Sharding | None = None
    clients: int = 1  # processes
    calls: int = 256  # concurrent writes of each client
    is_skewed: bool = False
    loses_node: bool = False  # measure again after a leader was killed
    warm_up_seconds_max: int = 0  # of light load, in which the policy splits and moves shards
    ramp_seconds: float = 0.05  # of load before a measurement
    seconds: float = 0.1
    shared_cores: int = 0  # 0: each node and client has its own
    network_seconds: float = 0.0
    is_repeatable: bool = False  # count readings of the clock instead of CPU time


class Result(msgspec.Struct, frozen=True):
    """The figures of one measurement. CPU shares are of one core."""

    shards: int
    warm_up_seconds: int
    writes_per_second: float
    slowest_pace: float  # the writes that the slowest leader finished, over those sent to it; at most 1
    p99_ms: float
    commands_per_entry: float
    packets_per_write: float  # sent by nodes
    node_cpu: float  # the mean
    busiest_node_cpu: float
    client_cpu: float
    elections: int


def simulate(scenario: Scenario) -> list[Result]:
    """Return the result of `scenario`, and a second one if it loses a node. Runs in a process with virtual clocks."""
    program = (
        "from helpers.virtual_time import install_clocks; install_clocks(); "
        "from helpers.modeled_cluster import main; main()"
    )
    output = subprocess.check_output(
        [sys.executable, "-c", program],
        input=msgspec.json.encode(scenario),
        cwd=Path(__file__).parents[1],
        env=os.environ | {"PYTHONHASHSEED": "0"},
    )
    return msgspec.json.decode(output, type=list[Result])


def main() -> None:
    """Read a scenario from standard input, and print its results."""
    gc.disable()  # a collection would charge one node for the objects of all
    logging.disable(logging.WARNING)
    scenario = msgspec.json.decode(sys.stdin.buffer.read(), type=Scenario)
    cluster = ModeledCluster(scenario)
    cluster.start()
    cluster.warm_up()
    results = [cluster.measure()]
    if scenario.loses_node:
        cluster.kill_leader()
        results.append(cluster.measure())
    print(msgspec.json.encode(results).decode(), flush=True)
    os._exit(0)  # the tasks of virtual processes can't be finalized without their loops


class ModeledStorage(MemoryStorage):
    """A log in memory that charges its process for each flush."""

    def write(self, writes: Sequence[LogWrite], *, durable: bool) -> None:
        """Keep `writes`, and block as an inline flush does."""
        super().write(writes, durable=durable)
        process, size = asyncio.get_running_loop(), sum(len(entry.frame) for each in writes for entry in each.entries)
        process.charge(process.world.costs.flush.of(size), process.world.costs.flush_wait.of(size))


class ModeledCluster:
    """The nodes and clients of a scenario."""

    def __init__(self, scenario: Scenario) -> None:
        self.scenario, self._random = scenario, Random(1)
        meter = partial(next, count(0.0, METER_STEP_SECONDS)) if scenario.is_repeatable else time.thread_time
        self.world = World(
            scenario.costs, shared_cores=scenario.shared_cores, network_seconds=scenario.network_seconds, meter=meter
        )
        self._peers = {f"n{number:03}": f"127.0.0.1:{2000 + number}" for number in range(scenario.nodes)}
        self._endpoints = {name: f"127.0.0.1:{1000 + number}" for number, name in enumerate(self._peers)}
        self.nodes: dict[Process, Node] = {}
        self.clients: dict[Process, Client] = {}
        self._warm_up_seconds = 0
        self._is_loading = False
        self._writes: list[tuple[bytes, float, float]] = []  # key, start and end

    # --- nodes ---

    def start(self) -> None:
        """Start the nodes, and wait until they are connected and all shards are placed."""

        async def take_port(address: str, *, what: str) -> Port:
            return Port(address)

        def seeded(seed: int = 0) -> Random:
            return Random(self._random.getrandbits(64))

        with (
            patch.multiple(assembly, take_port=take_port, Random=seeded),
            patch.object(startup, "Configuration", _grown_members),
        ):
            processes = {Process(self.world): name for name in self._peers}
            self._finish([process.spawn(self._start_node(process, name)) for process, name in processes.items()])
        self._wait_for("a ready cluster", self._is_ready)
        endpoints = [*self._endpoints.values()]
        for number in range(self.scenario.clients):
            seed = [endpoints[number % len(endpoints)]]
            self.clients[Process(self.world)] = Client(
                TcpDialer(), seed, timeout=WAIT_SECONDS_MAX, random=Random(number)
            )

    async def _start_node(self, process: Process, name: str) -> None:
        """Build and start the node `name`, on a host of its own."""
        sharding = self.scenario.sharding
        arguments = {"cluster.node_id": name, "node.listen": self._endpoints[name], "node.host": name}
        config = config_from_arguments(
            None, arguments | {"sharding": sharding}, self._peers, {"snapshot_threshold": SNAPSHOT_COMMANDS}
        )
        identity = Identity("aegis", name, self._random.getrandbits(64), FORMAT_SHARDED if sharding else FORMAT_FIRST)
        parts = assembly.NodeParts(storage=ModeledStorage(identity), random=self._random)
        self.nodes[process] = await assembly.build_node(config, assembly.checked_parts(config, parts), ExitStack())
        await self.nodes[process].start()

    def _catalog(self) -> Catalog:
        """Return the newest catalog that a node acts on."""
        return max((node.groups.catalog for node in self.nodes.values()), key=lambda catalog: catalog.revision)

    def _leaders(self) -> dict[int, Replica]:
        """Return the leading replica of each group that holds keys and has a leader."""
        return {
            group: replica
            for node in self.nodes.values()
            for group, replica in node.groups.replicas.items()
            if replica.raft.is_leader and not (self.scenario.sharding and replica is node.groups.home)
        }

    def _is_ready(self) -> bool:
        """Return whether all nodes are connected, and each shard has its preferred leader if that node runs."""
        leaders, names = self._leaders(), {node.id for node in self.nodes.values()}
        if not leaders or any(len(node.peer_transport.connected()) < len(names) - 1 for node in self.nodes.values()):
            return False
        return self.scenario.sharding is None or all(
            each.is_settled
            and shard in leaders
            and (each.shard.voters[0] not in names or each.shard.voters[0] == leaders[shard].raft.node)
            for shard, each in self._catalog().placements.items()
        )

    def kill_leader(self) -> None:
        """Kill a node that leads a shard but not the catalog, and wait for the elections. Nothing is repaired yet."""
        leading = {replica.raft.node for replica in self._leaders().values()}
        process = next(process for process, node in self.nodes.items() if node.id in leading and not node.is_leader)
        process.kill()
        del self.nodes[process]
        self._wait_for("new leaders", self._is_ready)

    # --- load ---

    def warm_up(self) -> None:
        """Write lightly until the placement is steady, or the scenario's time for that is over."""
        placement, changed_at, bursts = None, 0, []
        while self._warm_up_seconds < min(self.scenario.warm_up_seconds_max, changed_at + STEADY_SECONDS):
            for _ in range(BURSTS):
                for process, client in self.clients.items():
                    bursts.append(process.spawn(_put_all(client, [self._random_key() for _ in range(BURST_WRITES)])))
                self.world.run(1 / BURSTS)
            self._warm_up_seconds += 1
            if placement != (shards := self._catalog().shards):
                placement, changed_at = shards, self._warm_up_seconds
        self._finish(bursts)
        self._wait_for("the end of all moves", self._is_ready)

    def measure(self) -> Result:
        """Connect each client to all leaders, write for the scenario's time, and return the figures."""
        shards = self._shard_map()
        keys = [self._random_key() for _ in range(KEYS // 10)]
        first_keys = [*{shards.shard_for_key(key).id: key for key in keys}.values()] if shards else keys[:1]
        self._finish([process.spawn(_put_all(client, first_keys)) for process, client in self.clients.items()])
        callers = self._start_load(self.scenario.calls)
        self.world.run(self.scenario.ramp_seconds)
        began, before = self.world.now, self._counters()
        self.world.run(self.scenario.seconds)
        ended, used = self.world.now, self._counters() - before
        self._stop_load(callers)
        latencies = sorted(end - start for _, start, end in self._writes if began <= end < ended)
        node_cpu = [used[process] / (ended - began) for process in self.nodes]
        return Result(
            shards=len(shards or ()),
            warm_up_seconds=self._warm_up_seconds,
            writes_per_second=len(latencies) / (ended - began),
            slowest_pace=self._slowest_pace(began, ended),
            p99_ms=1000.0 * latencies[len(latencies) * 99 // 100],
            commands_per_entry=used["commands"] / used["entries"],
            packets_per_write=used["packets"] / len(latencies),
            node_cpu=mean(node_cpu),
            busiest_node_cpu=max(node_cpu),
            client_cpu=mean(used[process] for process in self.clients) / (ended - began),
            elections=used["elections"],
        )

    def _shard_map(self) -> ShardMap | None:
        """Return the newest shard map, or None without shards."""
        sharding = self.scenario.sharding
        return sharding and ShardMap(sharding.strategy, self._catalog().shards)

    def _counters(self) -> Counter[Process | str]:
        """Return the CPU seconds of each process, and the totals of the cluster by name."""
        counters = Counter({process: process.cpu_seconds for process in (*self.nodes, *self.clients)})
        for process, node in self.nodes.items():
            counters.update(packets=process.packets, elections=node.notifications.total_elections)
            for replica in node.groups.replicas.values():
                counters.update(commands=replica.proposals.proposed, entries=replica.proposals.durations.count)
        return counters

    def _slowest_pace(self, began: float, ended: float) -> float:
        """Return `Result.slowest_pace`. Below 1, writes pile up at that leader, so a longer run would be slower."""
        if (shards := self._shard_map()) is None:
            return 1.0
        leaders, sent, finished = self._leaders(), Counter[str](), Counter[str]()
        for key, start, end in self._writes:
            node = leaders[shards.shard_for_key(key).id].raft.node
            sent[node] += began <= start < ended
            finished[node] += began <= end < ended
        return min(1.0, *(finished[node] / sent[node] for node in sent if sent[node] > mean(sent.values()) / 2))

    def _start_load(self, calls: int) -> list[asyncio.Task[None]]:
        """Start `calls` callers in each client."""
        self._is_loading, self._writes = True, []
        return [process.spawn(self._write(client)) for process, client in self.clients.items() for _ in range(calls)]

    def _stop_load(self, callers: Sequence[asyncio.Task[None]]) -> None:
        """Wait until each caller has ended its last write."""
        self._is_loading = False
        self._finish(callers)

    async def _write(self, client: Client) -> None:
        """Write one random key after the other until the load stops."""
        now = asyncio.get_running_loop().time
        while self._is_loading:
            key, start = self._random_key(), now()
            await client.put(key, VALUE)
            self._writes.append((key, start, now()))

    def _random_key(self) -> bytes:
        """Return a key from the scenario's distribution."""
        random = self._random.random
        keys = HOT_KEYS if self.scenario.is_skewed and random() < HOT_SHARE else range(KEYS)
        return _key(keys[int(random() * len(keys))])

    # --- waiting ---

    def _finish(self, tasks: Sequence[asyncio.Task[None]]) -> None:
        """Run until all tasks have ended, and raise the first error."""
        self._wait_for("the end of all tasks", lambda: all(task.done() for task in tasks))
        for task in tasks:
            task.result()

    def _wait_for(self, what: str, condition: Callable[[], bool]) -> None:
        """Run until `condition` holds. Raises the error of a failed node, or TimeoutError."""
        deadline = self.world.now + WAIT_SECONDS_MAX
        while not condition():
            if self.world.now > deadline:
                raise TimeoutError(f"waited {WAIT_SECONDS_MAX:g} virtual seconds for {what}")
            self.world.run(STEP_SECONDS)
            for node in self.nodes.values():
                if node.failure is not None:
                    raise node.failure


def _grown_members(names: Sequence[str] = ()) -> Configuration:
    """Return the members of a cluster that has grown by joins, in which the later nodes are the catalog's learners."""
    return make_configuration(names[:CATALOG_VOTERS], learners=names[CATALOG_VOTERS:])


def _key(number: int) -> bytes:
    return b"%012d" % number


async def _put_all(client: Client, keys: Sequence[bytes]) -> None:
    await asyncio.gather(*(client.put(key, VALUE) for key in keys))
