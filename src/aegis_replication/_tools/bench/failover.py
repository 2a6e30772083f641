"""The failover benchmark: measure the time from a leader's failure to the next acknowledged write."""

import asyncio
import os
import signal
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from itertools import count, cycle
from pathlib import Path
from random import Random
from statistics import median
from typing import Any, Final, Literal, TypeAlias

import msgspec

from aegis_replication._base.ids import NodeId
from aegis_replication._client.client import Client, connect
from aegis_replication._core.protocol.status import GroupStatus
from aegis_replication._tools.harness.link_proxy import LinkProxy
from aegis_replication._tools.harness.polling import wait_until
from aegis_replication._tools.harness.processes import STARTUP_SECONDS, LocalProcesses, local_sharding, wait_in_thread
from aegis_replication.config.sharding import ShardCount
from aegis_replication.errors import ConfigError, OutcomeUnknown, Unavailable
from aegis_replication.shard.map import ShardMap
from aegis_replication.storage.base import StoreKind
from aegis_replication.transport.kinds import TransportKind

FailureKind: TypeAlias = Literal["kill", "stop", "blackhole"]

WRITE_SECONDS: Final = 30.0
CATCH_UP_SECONDS: Final = STARTUP_SECONDS  # it includes a killed node's restart
_WRITE_INTERVAL_SECONDS: Final = 0.005  # of a writer between two writes: a steady stream, far from saturation
_FAULT_DELAY_SECONDS_MAX: Final = 0.5  # maximum random delay before a fault, to cover all phases of the heartbeat
_POLL_SECONDS: Final = 0.05

_SETTINGS: Final = {
    "AEGIS_RAFT__ELECTION_TIMEOUT_MIN": "150",
    "AEGIS_RAFT__ELECTION_TIMEOUT_MAX": "300",
    "AEGIS_RAFT__HEARTBEAT_INTERVAL": "50",
}


class FailoverBench(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `aegis bench failover`."""

    local: int = 3
    shards: ShardCount | None = None  # None: a cluster without shards
    rounds: int = 30
    how: FailureKind = "kill"
    clients: int = 4  # connections, each with a few writers
    seed: int = 0
    loop: str = "auto"
    tls: bool = False
    transport: TransportKind = "tcp"
    store: StoreKind = "auto"


async def run_failover(bench: FailoverBench, directory: Path, say: Callable[[str], None]) -> dict[str, Any]:
    """Run all rounds and return the metrics. Raises AegisError if the cluster fails to start or recover."""
    if bench.local < 3:
        raise ConfigError(f"--local {bench.local}: failover needs a surviving majority: give 3 or more")
    if not 1 <= bench.rounds <= 10_000 or not 1 <= bench.clients <= 100:
        raise ConfigError("--rounds must be 1 to 10,000, --clients 1 to 100: try --rounds 30 --clients 4")
    async with AsyncExitStack() as stack:
        cluster = LocalProcesses(
            directory,
            count=bench.local,
            sharding=local_sharding(bench.shards, bench.local),
            options=("--cluster", "bench", "--loop", bench.loop),
            environment=_SETTINGS,
            tls=bench.tls,
            transport=bench.transport,
            store=bench.store,
        )
        stack.callback(cluster.kill_all)
        proxy = await _start_proxy(cluster, stack) if bench.how == "blackhole" else None
        say(f"starting {bench.local} nodes in {directory}")
        await wait_in_thread(cluster.start_and_wait)
        databases = [
            await stack.enter_async_context(connect(cluster.url, timeout=WRITE_SECONDS, tls=cluster.tls))
            for _ in range(bench.clients)
        ]
        stream = _WriteLoad(databases, _shard_key_prefixes(await databases[0].shard_map()))
        rounds = _FailoverRounds(bench, cluster, proxy, stream, say, Random(bench.seed))
        async with asyncio.TaskGroup() as group:
            writing = [group.create_task(each) for each in stream.writers()]
            try:
                await (rounds.run() if cluster.sharding is None else rounds.run_on_shards())
            finally:
                for task in writing:
                    task.cancel()
    return rounds.metrics()


async def _start_proxy(cluster: LocalProcesses, stack: AsyncExitStack) -> LinkProxy:
    proxy = LinkProxy({name: node.peer_address for name, node in cluster.nodes.items()})
    await proxy.start()
    stack.push_async_callback(proxy.stop)
    for node in cluster.nodes.values():
        node.peers = dict(proxy.addresses)
    return proxy


def _shard_key_prefixes(shards: ShardMap | None) -> list[str]:
    """Return a key prefix (a hash tag) for each shard."""
    if shards is None:
        return [""]
    return [next(tag for n in count() if shards.shard_for_key(tag := f"{{{n}}}") is shard) for shard in shards]


class _WriteLoad:
    """A continuous write load that detects when all shards accept writes again."""

    WRITERS = 2  # per connection

    def __init__(self, databases: Sequence[Client], prefixes: Sequence[str]) -> None:
        self._clients, self._prefixes = databases, prefixes
        self._unanswered_prefixes: set[str] = set()  # of the shards that haven't answered since the wait began
        self._wait_start_time = float("inf")
        self._all_shards_answered: asyncio.Future[float]
        self.acknowledged = 0

    def writers(self) -> list[Any]:
        """Return one coroutine per writer. Each runs until it is cancelled."""
        return [
            self._write(database, f"w{number}/{which}")
            for number, database in enumerate(self._clients)
            for which in range(self.WRITERS)
        ]

    async def _write(self, database: Client, key: str) -> None:
        for prefix in cycle(self._prefixes):
            await self._put(database, prefix, key)
            await asyncio.sleep(_WRITE_INTERVAL_SECONDS)

    async def _put(self, database: Client, prefix: str, key: str) -> None:
        began = time.monotonic()
        try:
            await database.put(prefix + key, str(began))
        except OutcomeUnknown:
            return
        self.acknowledged += 1
        if began >= self._wait_start_time and not self._all_shards_answered.done():
            self._unanswered_prefixes.discard(prefix)
            if not self._unanswered_prefixes:
                self._all_shards_answered.set_result(time.monotonic())

    async def wait_all_shards_writable(self, since: float) -> float:
        """Return when each shard had acknowledged a write that began at `since` or later."""
        self._wait_start_time, self._all_shards_answered = since, asyncio.get_running_loop().create_future()
        self._unanswered_prefixes = set(self._prefixes)
        probes = [
            asyncio.ensure_future(self._put(each, prefix, f"p{n}"))
            for n, each in enumerate(self._clients)
            for prefix in self._prefixes
        ]
        try:
            async with asyncio.timeout(WRITE_SECONDS):
                answered = await self._all_shards_answered
                await asyncio.gather(*probes)
        except TimeoutError:
            raise Unavailable(f"no write was acknowledged for {WRITE_SECONDS:.0f} s after the leader failed") from None
        finally:
            self._wait_start_time = float("inf")
            for probe in probes:
                probe.cancel()
        return answered


@dataclass
class _FailoverRounds:
    """Runs the failover rounds and collects their results."""

    _bench: FailoverBench
    _cluster: LocalProcesses
    _proxy: LinkProxy | None
    _write_load: _WriteLoad
    _print_line: Callable[[str], None]
    _random: Random
    failover_seconds: list[float] = field(default_factory=list)
    elections: int = 0
    needless_elections: int = 0

    async def run(self) -> None:
        """Run all rounds without shards. Each starts with a stable leader and all nodes caught up."""
        leader, term = await self._wait_caught_up()
        for number in range(1, self._bench.rounds + 1):
            await asyncio.sleep(self._random.uniform(0.0, _FAULT_DELAY_SECONDS_MAX))
            now_leader, now_term = await self._wait_for_leader()
            self.needless_elections += now_term - term
            leader, term = now_leader, now_term
            seconds = await self._measure_failover(leader)
            new_leader, new_term = await self._wait_for_leader(besides=leader)
            self.elections += new_term - term
            self._print_line(f"  {number:3d}: {leader} gone, {new_leader} acknowledged after {seconds * 1000.0:.0f} ms")
            await self._recover_node(leader)
            _, term = await self._wait_caught_up()
            self.needless_elections += term - new_term

    async def run_on_shards(self) -> None:
        """Fail the leader of a random shard in each round. Leadership transfers don't count as elections."""
        cluster = self._cluster
        for number in range(1, self._bench.rounds + 1):
            overview = await asyncio.to_thread(cluster.wait_at_rest)
            leader = self._random.choice(overview.shards).voters[0]
            others = [name for name in cluster.nodes if name != leader]
            before = await asyncio.to_thread(cluster.terms, others)
            await asyncio.sleep(self._random.uniform(0.0, _FAULT_DELAY_SECONDS_MAX))
            seconds = await self._measure_failover(leader)
            after = await asyncio.to_thread(cluster.terms, others)
            elections = {row.id: after.get(row.id, 0) - before.get(row.id, 0) for row in overview.shards}
            needed = [elections.pop(row.id) for row in overview.shards if row.leader == leader]
            self.elections += sum(needed)
            self.needless_elections += sum(elections.values())
            self._print_line(
                f"  {number:3d}: {leader} gone, which led {len(needed)}; all wrote after {seconds * 1000:.0f} ms"
            )
            await self._recover_node(leader)
            await self._wait_caught_up()

    async def _measure_failover(self, leader: NodeId) -> float:
        """Fail `leader`, and return the seconds until writes are acknowledged again."""
        began = time.monotonic()
        if self._proxy is not None:
            self._proxy.isolate(leader)
        else:
            os.kill(self._cluster.nodes[leader].pid, signal.SIGKILL if self._bench.how == "kill" else signal.SIGSTOP)
        self.failover_seconds.append(await self._write_load.wait_all_shards_writable(began) - began)
        return self.failover_seconds[-1]

    async def _recover_node(self, leader: NodeId) -> None:
        node = self._cluster.nodes[leader]
        if self._proxy is not None:
            self._proxy.heal()
        elif self._bench.how == "kill":
            await asyncio.to_thread(node.kill)
            await asyncio.to_thread(node.start)
        else:
            os.kill(node.pid, signal.SIGCONT)

    async def _wait_for_leader(self, besides: NodeId = "") -> tuple[NodeId, int]:
        """Wait for a leader, and return the one with the highest term, and that term."""

        async def leaders() -> list[tuple[int, NodeId]]:
            groups = await self._home_group_statuses(besides)
            return [(group.term, name) for name, group in groups.items() if group.is_leader]

        if found := await wait_until(leaders, seconds=CATCH_UP_SECONDS, interval=_POLL_SECONDS):
            term, name = max(found)
            return name, term
        raise Unavailable(f"no leader after {CATCH_UP_SECONDS:.0f} s")

    async def _wait_caught_up(self) -> tuple[NodeId, int]:
        """Wait until all nodes follow one leader and have applied what was committed at the beginning."""
        target = -1
        groups: dict[NodeId, GroupStatus] = {}

        async def agreed_leader() -> tuple[NodeId, int] | None:
            nonlocal target, groups
            groups = await self._home_group_statuses()
            target = target if target >= 0 else max((each.committed_index for each in groups.values()), default=-1)
            leaders = {each.leader for each in groups.values()}
            terms = {each.term for each in groups.values()}
            if (
                len(groups) == self._bench.local
                and len(leaders) == len(terms) == 1
                and (leader := leaders.pop()) is not None
                and all(each.applied_index >= target for each in groups.values())
            ):
                return leader, terms.pop()
            return None

        if found := await wait_until(agreed_leader, seconds=CATCH_UP_SECONDS, interval=_POLL_SECONDS):
            return found
        raise Unavailable(f"the nodes have not caught up after {CATCH_UP_SECONDS:.0f} s: {groups}")

    async def _home_group_statuses(self, besides: NodeId = "") -> dict[NodeId, GroupStatus]:
        """Return the home group's status on each reachable node except `besides`, which may be paused."""
        asked = [name for name in self._cluster.nodes if name != besides]
        reports = await asyncio.to_thread(self._cluster.reports, asked)
        return {name: report.home for name, report in reports.items()}

    def metrics(self) -> dict[str, Any]:
        """Return the report. Its keys are a stable interface for scripts."""
        ordered = sorted(self.failover_seconds)
        return {
            "median_s": round(median(ordered), 4),
            "p90_s": round(ordered[min(len(ordered) - 1, int(len(ordered) * 0.9))], 4),
            "worst_s": round(ordered[-1], 4),
            "rounds": len(ordered),
            "how": self._bench.how,
            "elections": self.elections,
            "elections_not_needed": self.needless_elections,
            "nodes": self._bench.local,
            "shards": self._bench.shards or 0,
            "clients": self._bench.clients,
            "writes_acknowledged": self._write_load.acknowledged,
            "seed": self._bench.seed,
            "runs": [round(seconds, 4) for seconds in self.failover_seconds],
        }
