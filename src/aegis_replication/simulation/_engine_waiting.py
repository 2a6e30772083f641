"""The scenario "engine-waiting": waiting queries and periodic commands meet crashes, partitions and elections."""

from collections.abc import Callable
from itertools import count
from random import Random
from typing import Any, Final, cast

from msgspec import Raw, msgpack
from msgspec.structs import replace

from aegis_replication._base.ids import NodeId
from aegis_replication._core.protocol import wire
from aegis_replication.errors import InvariantBroken, NotYet, Unavailable
from aegis_replication.simulation._engines import WORKLOAD_COMMANDS, EngineCluster, EngineKind, EngineSubject
from aegis_replication.simulation.checkers._engine_waiting import INTERVALS_MS, SAMPLE_MS, Poll, WaitingChecker
from aegis_replication.simulation.cluster import GROUP
from aegis_replication.simulation.driver import Options
from aegis_replication.simulation.host import running
from aegis_replication.simulation.network import CALM
from aegis_replication.simulation.own_disk import KeyValueInDataDirectory, OwnDisk
from aegis_replication.simulation.plan import Plan
from aegis_replication.simulation.replication import RECOVERY_MS, ReplicationRun
from aegis_replication.simulation.variants import Variant
from aegis_replication.state_machine._requests import HOLD_SECONDS, MAY_WAIT
from aegis_replication.state_machine._threaded import PeriodicCommand
from aegis_replication.state_machine.base import FAILED, DurableCommandMachine, Failure, Machine
from aegis_replication.state_machine.commands import NO_SESSION, Get, Increment, encode_command, encode_query
from aegis_replication.state_machine.message import OwnCall
from aegis_replication.state_machine.own import OwnMachine
from aegis_replication.state_machine.sessions import IDLE_MS, SESSIONS_MAX

_FAULTS: Final = ("crash", "kill", "restart", "pause", "partition", "isolate", "one_way")
_POLLER: Final = 800  # the connection of all polls
_POLL_GAP_MS: Final = 50.0  # on average
_READER_SECONDS: Final = 0.03
_WRITTEN_KEYS: Final = (b"r0", b"n0", b"n1")  # by the workload


class _WaitingMachine(KeyValueInDataDirectory):
    """A key-value machine that also answers polls."""

    def __init__(self, on_not_yet: Callable[[Poll], None]) -> None:
        super().__init__()
        self._on_not_yet = on_not_yet
        self.handlers = {kind: self.handlers[kind] for kind in WORKLOAD_COMMANDS}

    def attach(self, disk: OwnDisk) -> None:
        """Give the machine its files."""
        self.disk = disk

    def query(self, query: bytes) -> Any:
        if not query.startswith(MAY_WAIT):
            return super().query(query)
        poll = msgpack.decode(query.removeprefix(MAY_WAIT), type=Poll)
        if (item := super().query(encode_query(Get(poll.key)))) and item[1] > poll.after:
            return item
        self._on_not_yet(poll)
        return Failure(FAILED, (NotYet().kind, ""))  # as the adapter of an engine reports it


class _Subject(EngineSubject):
    """A _WaitingMachine as a storage engine with periodic commands."""

    def __init__(self, kind: EngineKind, on_not_yet: Callable[[Poll], None]) -> None:
        super().__init__(kind)
        self._on_not_yet = on_not_yet

    def make_machine(self, sessions_max: int, idle_ms: int) -> Machine:
        """Return a machine that has no files yet."""
        own = cast(DurableCommandMachine, OwnMachine(_WaitingMachine(self._on_not_yet)))
        machine = self._kind.wrap(own, sessions_max, idle_ms)
        machine.periodic = [
            PeriodicCommand(key.decode(), encode_command(NO_SESSION, 0, 0, Increment(key, 1)), interval_ms)
            for key, interval_ms in INTERVALS_MS.items()
        ]
        return machine


class _Cluster(EngineCluster):
    """A cluster that sends polls, and checks each reply to one as it leaves its node."""

    _watch_type = WaitingChecker
    watch: WaitingChecker

    def __init__(self, nodes: int, **options: Any) -> None:
        options["lease"] = bool(options["seed"] & 4)
        super().__init__(nodes, **options)
        self._random, self._numbers = self.clock.random("polls"), count(1)

    def start(self, node: NodeId) -> None:
        """Start a node whose readers are so slow that commands often overtake their queries."""
        super().start(node)
        self.hosts[node].process.tasks.reader_seconds = _READER_SECONDS

    def poll(self, key: bytes) -> None:
        """Ask any node for the next change of `key`, or sometimes for a change that has already happened."""
        random = self._random
        host = self.hosts[random.choice(self.nodes)]
        _, version = self.watch.model.items.get(key, (b"", 0))
        poll = Poll((_POLLER, next(self._numbers)), key, version if random.random() < 0.7 else version // 2)
        kind, body = wire.QUERY, encode_query(OwnCall(Raw(MAY_WAIT + msgpack.encode(poll))))
        if not host.leads or random.random() < 0.25:
            kind, body = wire.READ, wire.encode_read(0, body)
        self.watch.on_poll_sent(poll, host)
        self._send(f"#{_POLLER}", host.node, wire.encode_request(kind, GROUP, poll.caller[1], body))

    def _send(self, source: str, target: str, packet: bytes) -> None:
        if target != f"#{_POLLER}":
            super()._send(source, target, packet)
            return
        number, status, body = wire.decode_reply(packet[4:])
        if status in (wire.OK, wire.FAILED):
            answer = msgpack.decode(body, type=tuple[bytes, int]) if status == wire.OK else None
            self.watch.on_poll_answered((_POLLER, number), answer)
        else:
            self.watch.on_poll_refused((_POLLER, number))


class EngineWaitingRun(ReplicationRun):
    """A short ReplicationRun on a storage engine with periodic commands, whose replicas all get polls."""

    counted = (
        *("crash", "kill", "restart", "pause", "partition", "partition_one_way"),
        *("query_waited", "query_rerun_in_vain", "woken_at_leader", "woken_at_follower"),
        *("wait_interrupted", "wait_crashed", "wait_expired"),
        *("periodic_at_takeover", "periodic_repeated", "periodic_resumed"),
    )
    cluster_type = _Cluster
    cluster: _Cluster

    def __init__(self, seed: int, options: Options) -> None:
        subject = _Subject(EngineKind.of_seed(seed), lambda poll: self.cluster.watch.on_not_yet(poll))
        super().__init__(seed, options, subject, Variant("engine-waiting", "", "engine waiting", 0.0, _light_plan))
        self._random = self.cluster.clock.random("waiting")
        self._is_polling = True

    def start(self) -> None:
        """Wait until the cluster has formed, and start the clients and the polls."""
        self.cluster.recover()
        super().start()
        self._tick()

    def _tick(self) -> None:
        """Check the waiting polls regularly, and sometimes send another."""
        self.cluster.clock.after(SAMPLE_MS, self._tick)
        self.cluster.watch.sample_waits()
        if self._is_polling and self._random.random() < SAMPLE_MS / _POLL_GAP_MS:
            self.cluster.poll(self._random.choice((*_WRITTEN_KEYS, *INTERVALS_MS)))

    def check(self) -> None:
        """Check that periodic commands go on without clients and that all waits end, then the states at rest."""
        cluster, watch = self.cluster, self.cluster.watch
        self._is_polling = False
        for host in running(cluster.hosts):
            host.process.tasks.slow_share = 0.0
        # The log may already hold one more command of each kind, so only a later entry shows a new proposal.
        last = max(host.replica(GROUP).raft.log.last_index for host in running(cluster.hosts))
        self._await(
            lambda: all(watch.model.items.get(key) != watch.model.at(last, key) for key in INTERVALS_MS),
            "a periodic command doesn't resume",
        )
        cluster.faults["periodic_resumed"] += 1
        if self.seed % 15 != 14:  # the other runs take the time to let the remaining waits expire
            for key in _WRITTEN_KEYS:
                cluster.put(key, "0")
        self._await(lambda: not watch.waits, "a node still holds a query", 1000 * HOLD_SECONDS + RECOVERY_MS)
        cluster.check()  # waits until all replicas have applied their whole logs, so that no engine is ahead

    def _await(self, is_true: Callable[[], bool], failure: str, within_ms: float = RECOVERY_MS) -> None:
        """Let time pass until `is_true()`. Raises InvariantBroken with the text `failure` if that takes too long."""
        try:
            self.cluster.wait_until(is_true, failure, within_ms=within_ms)
        except Unavailable:
            raise InvariantBroken("liveness", f"healed for {within_ms:.0f} ms, but {failure}") from None


def _light_plan(plan: Plan, _: Random) -> Plan:
    """Return a short plan with pauses between the writes, since each write would make up for a lost wake-up."""
    raft = plan.raft | {"election_timeout": (200, 300), "heartbeat_interval": 66, "check_quorum": True}
    plan = replace(plan, nodes=3, groups=1, raft=raft, weather=CALM, flush_ms=1.0, may_upgrade=False)
    plan = replace(plan, clients=1, client_depth=2, pause_ms=150.0, without_session=0.0)
    return replace(plan, kinds=_FAULTS, gap_ms=400.0, duration_ms=2_400.0, sessions_max=SESSIONS_MAX, idle_ms=IDLE_MS)
