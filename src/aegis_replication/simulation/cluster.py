"""A simulated cluster for tests: start, crash and cut off its nodes, send requests, and let virtual time pass.

>>> from aegis_replication.simulation import Cluster
>>> cluster = Cluster(3, seed=7)
>>> cluster.put("k", "1")
>>> cluster.crash(cluster.leader(), losing="unsynced")
>>> cluster.get("k")
b'1'

All invariants are checked at each step. The step that breaks one raises InvariantBroken.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import combinations, permutations
from typing import Any

import msgspec
from msgspec.structs import replace

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._classes.api import QUERY_KIND, StateMachine, call, decode_method_result, method_of
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.replica.events import PeerDisconnected
from aegis_replication._core.replica.spec import ReplicaLimits
from aegis_replication.errors import CommandFailed, InvalidArgument, InvariantBroken, OutcomeUnknown, Unavailable
from aegis_replication.log import FORMAT_HIGHEST, EntryId
from aegis_replication.shard.map import Shard, ShardMap
from aegis_replication.simulation.checkers.altered_states import ALTERED_KEY
from aegis_replication.simulation.checkers.invariants import InvariantChecker
from aegis_replication.simulation.clock import Clock
from aegis_replication.simulation.disk import ROOT, DiskSpeed, Losing, SimulatedDisk
from aegis_replication.simulation.host import (
    CHUNK_BYTES,
    Host,
    HostSettings,
    describe_hosts,
    has_caught_up,
    hold_the_same,
    running,
)
from aegis_replication.simulation.network import CALM, Network, Weather
from aegis_replication.simulation.operator import FIRST_OPERATOR, Operator, OperatorRequest, Task
from aegis_replication.simulation.subject import KeyValueSubject, Subject, UserSubject, check_size
from aegis_replication.simulation.trace import Trace
from aegis_replication.simulation.workload import Ask, Client, Journal, Pending, put_request, read_request, swap_request
from aegis_replication.state_machine import commands
from aegis_replication.state_machine.sessions import IDLE_MS, SESSIONS_MAX
from aegis_replication.storage.base import FORMAT_FIRST, Identity, Storage
from aegis_replication.storage.directory import DirectoryStorage

GROUP: GroupId = 1
"""The group that the methods of `Cluster` mean if none is named."""

CALM_CONFIG = RaftConfig(snapshot_threshold=200, trailing_entries=20)
"""The default configuration. It has nodes save snapshots so often that short tests see some."""


class Cluster:
    """A cluster of the nodes "a", "b", "c", ... with a simulated network, and a simulated disk for each node.

    The nodes start immediately. All times are virtual milliseconds. The same arguments and calls always give the same
    run.
    """

    _watch_type: type[InvariantChecker] = InvariantChecker
    _host_type: type[Host] = Host
    _client_type: type[Client] = Client
    _directory_format = FORMAT_FIRST
    _extra_features = 0
    _floor_every_ms = float("inf")

    ranges = ShardMap("range", [Shard(GROUP)])
    """The shards at the start. A cluster without shards appears as one shard."""

    def __init__(
        self,
        nodes: int | Sequence[NodeId] = 3,
        *,
        seed: int = 0,
        config: RaftConfig = CALM_CONFIG,
        groups: Sequence[GroupId] = (GROUP,),
        weather: Weather = CALM,
        speed: DiskSpeed | None = None,
        flush_aside: bool = False,
        segment_bytes: int = 1024 * 1024,
        sessions_max: int = SESSIONS_MAX,
        idle_ms: int = IDLE_MS,
        machine: type[StateMachine] | Subject | None = None,
        limits: ReplicaLimits | None = None,
        priorities: Mapping[NodeId, int] | None = None,
        lease: bool = False,
        clock_error: float = 0.0,
        compare_every_ms: float = float("inf"),
    ) -> None:
        names = [chr(ord("a") + number) for number in range(nodes)] if isinstance(nodes, int) else list(nodes)
        if not names or len(set(names)) != len(names) or any(name.startswith("#") for name in names):
            raise InvalidArgument(f"nodes = {nodes!r}: give a number from 1 to 26, or different names")
        self.seed = seed
        self.clock = Clock(seed)
        self.faults: Counter[str] = Counter()  # how often each kind of fault has happened
        self.trace = Trace(self.clock)
        self.network = Network(self.clock, self._deliver, weather=weather, faults=self.faults)
        # For each node with a bandwidth limit, the function that takes its packets to peers, with their target.
        self.uplinks: dict[NodeId, Callable[[NodeId, bytes], None]] = {}
        self.journal = Journal()
        self.segment_bytes = segment_bytes
        config = config.replace(node_id=names[0], peers=names)
        subject: Subject = UserSubject(machine) if isinstance(machine, type) else machine or KeyValueSubject()
        self.watch = self._watch_type(
            groups,
            lambda: subject.make_machine(sessions_max, idle_ms),
            lambda: subject.make_model(sessions_max, idle_ms),
        )
        self._config, self._groups, self._disk_speed = config, tuple(groups), speed
        self._flush_in_background = flush_aside
        self._limits = replace(
            limits or ReplicaLimits(frame_bytes=segment_bytes // 4),
            compare_every_ms=compare_every_ms,
            floor_every_ms=self._floor_every_ms,
        )
        self._priorities = dict(priorities or {})
        self._lease_ms, self._clock_error = int(lease) * int(config.election_timeout_min_ms), clock_error
        self.hosts: dict[NodeId, Host] = self.watch.hosts
        for name in names:
            self._make_host(name, is_initial_voter=True)
        self.operators: dict[int, Operator] = {}
        self.clients: dict[int, Client] = {}
        self._answers: dict[tuple[int, int], Any] = {}  # by client and request, until `ask` returns them
        # The clients behind `put`, `get` and the like: for None one that asks any node, and for a node one that asks
        # only this node.
        self._pinned_clients: dict[NodeId | None, Client] = {}
        for name in names:
            self.start(name)

    def _make_host(self, name: NodeId, *, is_initial_voter: bool) -> Host:
        """Make a node with an empty disk. It is not started yet."""
        settings = HostSettings(
            self._config.replace(priority=self._priorities.get(name, 1)),
            self._groups,
            self.watch.make_machine,
            self._open_storage,
            replace(self._limits, chunk_bytes=CHUNK_BYTES, restore_pieces=1),
            aside=self._flush_in_background,
            clock_error=self._clock_error,
            lease_ms=self._lease_ms,
            extra_features=self._extra_features,
        )
        disk = SimulatedDisk(self.clock.random(f"disk {name}"), self.faults, self._disk_speed)
        incarnation = self.clock.random(f"incarnation {name}").getrandbits(64)
        parts = (name, settings, self.clock, disk, self._send, self.watch, self.trace)
        host = self.hosts[name] = self._host_type(*parts, incarnation=incarnation, is_initial_voter=is_initial_voter)
        return host

    def _open_storage(self, disk: SimulatedDisk, node: NodeId) -> Storage:
        """Open the data directory on a node's disk."""
        identity = Identity("simulated", node, self.hosts[node].incarnation, self._directory_format)
        return DirectoryStorage.open(f"{ROOT}/data", identity, files=disk, segment_bytes=self.segment_bytes)

    # --- packets ---

    def _send(self, source: str, target: str, packet: bytes) -> None:
        """Send a packet. The network never repeats those from or to clients."""
        if source in self.uplinks and not target.startswith("#"):
            self.uplinks[source](target, packet)
        else:
            self.network.send(source, target, packet, once=target.startswith("#") or source.startswith("#"))

    def _deliver(self, source: str, target: str, packet: bytes) -> None:
        """Deliver a packet. A packet between nodes that have no connection is dropped."""
        if target.startswith("#"):
            number = int(target[1:])
            client = self.clients.get(number) or self.operators[number]
            self.trace.note(client.site, f"is answered by {source}", None, mark=packet)
            client.receive(packet)
        elif source.startswith("#"):
            self.hosts[target].request(int(source[1:]), packet)
        elif self._are_connected(self.hosts[source], self.hosts[target]):
            self.hosts[target].receive(source, packet)

    def _are_connected(self, source: Host, target: Host) -> bool:
        """Return whether two nodes have a connection. Each refuses strangers, and members with a new data directory."""
        if refusal := source.connection_refusal(target):
            self.faults["wiped_refused" if "directory" in refusal else "stranger_refused"] += 1
            self.trace.note(target.node, f"has no connection with {source.node}:", refusal)
            return False
        if target.is_up and target.connections.get(source.node) != source.process_id:
            target.connect_with(source)
        return True

    # --- nodes ---

    @property
    def nodes(self) -> list[NodeId]:
        """The names of all nodes that are not retired."""
        return [node for node, host in self.hosts.items() if not host.is_retired]

    @property
    def workload_clients(self) -> list[Client]:
        """All clients except those behind `ask`, `put`, `get` and the like."""
        return [client for client in self.clients.values() if client.index > 0]

    @property
    def shards(self) -> ShardMap:
        """The current shards."""
        return self.ranges

    def start(self, node: NodeId) -> None:
        """Start a node on its disk. Does nothing if it is retired."""
        host = self._host(node)
        if host.is_retired:
            return
        host.start()
        if host.is_up:
            for other in self.hosts.values():
                if other is not host and other.is_up and not host.connection_refusal(other):
                    other.connect_with(host)
                    host.connect_with(other)

    def add_node(self, name: NodeId | None = None) -> Host:
        """Start one more node with an empty disk. It waits until `administer` adds it to the group."""
        if name is None:
            name = next(letter for letter in "abcdefghijklmnopqrstuvwxyz" if letter not in self.hosts)
        if name in self.hosts:
            raise InvalidArgument(f"node {name!r} already exists: give another name")
        host = self._make_host(name, is_initial_voter=False)
        for client in self.clients.values():
            client.nodes.append(name)
        self.start(name)
        return host

    def upgrade_all(self) -> None:
        """Give all nodes the newest version from their next start on, including nodes that are added later."""
        self._config = self._config.replace(format_highest=FORMAT_HIGHEST)
        for host in self.hosts.values():
            host.upgrade()

    def wipe(self, node: NodeId) -> None:
        """Stop a node and replace its disk by an empty one."""
        host = self._host(node)
        self.crash(node, losing="nothing")
        self.network.disks[node] += 1
        wiped = self.network.disks.total()
        disk = SimulatedDisk(self.clock.random(f"disk {node} {wiped}"), self.faults, self._disk_speed)
        host.renew(disk, self.clock.random(f"incarnation {node} {wiped}").getrandbits(64))
        self.watch.forget(node)
        self.trace.note(node, "has an empty disk")

    def alter_state(self, node: NodeId, group: GroupId = GROUP, *, like: NodeId | None = None) -> None:
        """Add a key to the state of one replica without a command: its own way, or as for the node `like`."""
        replica, checker = self._host(node).replica(group), self.watch.expect_altered_states(group)
        replica.machine.inner.inner.store.put(ALTERED_KEY, ((like or node).encode(), 1))  # type: ignore[attr-defined]
        checker.on_turn(node, replica)
        self.trace.note(node, "has another state than it should")

    def retire(self, node: NodeId) -> None:
        """Shut a node down permanently. Clients stop contacting it."""
        self.crash(node, losing="nothing")
        self.hosts[node].is_retired = True
        for client in self.clients.values():
            client.nodes = self.nodes

    def add_operator(self, group: GroupId | None = None) -> Operator:
        """Add an operator that can request membership changes of `group`, by default the home group."""
        group = min(self._groups) if group is None else group
        index = FIRST_OPERATOR + len(self.operators)
        operator = self.operators[index] = Operator(index, group, self.clock, lambda: self.nodes, self._send)
        return operator

    def administer(self, request: OperatorRequest, *, within_ms: float = 10_000.0) -> bool:
        """Request a membership change or a leadership transfer, and let time pass until it has ended.

        Returns whether it was done; False means that it was refused. Raises Unavailable after `within_ms`.
        """
        operator = next(iter(self.operators.values()), None) or self.add_operator()
        results: list[bool] = []
        operator.do(Task([request], lambda asked, done: results.append(done), must=False))
        self.wait_until(lambda: bool(results), f"answer to {request}", within_ms=within_ms)
        return results[0]

    def stop(self, node: NodeId) -> None:
        """Shut a node down gracefully."""
        self._host(node).stop()
        self._disconnect(node)

    def crash(self, node: NodeId, *, losing: Losing = "some") -> None:
        """Cut a node's power, or kill its process.

        `losing` says which of its unflushed writes are lost: "some", the "beginning" or all ("unsynced"). "nothing"
        kills only the process, and the machine keeps its power.
        """
        self._host(node).crash(losing)
        self._disconnect(node)

    def _disconnect(self, node: NodeId) -> None:
        """Tell all other nodes that their connections with `node` have ended."""
        for other in self.hosts.values():
            if other.node != node:
                other.queue_peer_event(PeerDisconnected(node))

    def pause(self, node: NodeId) -> None:
        """Stop a node's process for a while, as SIGSTOP does."""
        self._host(node).pause()

    def resume(self, node: NodeId) -> None:
        """Resume a paused node."""
        self._host(node).resume()

    def _host(self, node: NodeId) -> Host:
        """Return the host of `node`. Raises InvalidArgument if there is none."""
        if node not in self.hosts:
            raise InvalidArgument(f"there is no node {node!r}: the nodes are {', '.join(self.hosts)}")
        return self.hosts[node]

    def leader(self, group: GroupId = GROUP) -> NodeId:
        """Return the node that leads `group` in the highest term. Lets time pass until there is one.

        Raises Unavailable after 10 s.
        """
        self.wait_until(lambda: self.current_leader(group) is not None, f"a leader of group {group}")
        found = self.current_leader(group)
        assert found is not None, f"group {group} lost its leader between two steps"
        return found

    def current_leader(self, group: GroupId) -> NodeId | None:
        """Return the node that leads `group` in the highest term, or None."""
        leading = [
            (host.replica(group).raft.term, name)
            for name, host in self.hosts.items()
            if host.is_up and group in host.groups.replicas and host.replica(group).raft.is_leader
        ]
        return max(leading)[1] if leading else None

    # --- links ---

    def partition(self, *sides: Iterable[NodeId]) -> None:
        """Cut all links between nodes of different sides. Clients still reach every node."""
        split = [list(side) for side in sides]
        for side, other in combinations(split, 2):
            self.network.split(side, other)
        self.trace.note("network", "is split", split)

    def isolate(self, node: NodeId) -> None:
        """Cut a node off from all others. Clients still reach it."""
        self.partition([node], [name for name in self.hosts if name != node])

    def cut(self, source: NodeId, target: NodeId) -> None:
        """Cut the link from `source` to `target`. Packets still pass in the other direction."""
        self.network.cut(source, target)
        self.trace.note("network", f"is cut from {source} to {target}")

    def heal(self) -> None:
        """Restore all links, and make them fast and reliable."""
        self.network.heal()
        self.network.weather = CALM
        self.trace.note("network", "is healed")
        self._connect_waiting_founders()

    def _connect_waiting_founders(self) -> None:
        """Connect each initial voter to those for which its bootstrap guard waits, as a real node's dialing would.

        A node that starts while another is paused connects with it only at their first packet, and a guard sends none.
        """
        up = [host for host in self.hosts.values() if host.is_up]
        for host, other in permutations(up, 2):
            if (guard := host.groups.bootstrap_guard) is not None and other.node in guard.missing_voters:
                self._are_connected(other, host)

    # --- time ---

    def run(self, duration_ms: float) -> None:
        """Let `duration_ms` of virtual time pass."""
        clock, until_ms = self.clock, self.clock.now_ms + duration_ms
        while (next_ms := clock.next_ms) is not None and next_ms <= until_ms:
            self.step()
        clock.now_ms = max(clock.now_ms, until_ms)

    def wait_until(self, is_true: Callable[[], bool], what: str, *, within_ms: float = 10_000.0) -> None:
        """Let time pass until `is_true()`. Raises Unavailable, which names `what`, after `within_ms`."""
        until_ms = self.clock.now_ms + within_ms
        while not is_true():
            if self.clock.next_ms is None or self.clock.next_ms > until_ms:
                raise Unavailable(f"seed {self.seed}: no {what} within {within_ms:.0f} ms of virtual time")
            self.step()

    def step(self) -> None:
        """Process the next event. On a violation, InvariantBroken includes the seed and the last events."""
        try:
            self.clock.step()
        except InvariantBroken as broken:
            broken.add_note(f"seed {self.seed}, step {self.clock.steps}, {self.clock.now_ms:.3f} ms of virtual time")
            broken.add_note("\n".join(self.trace.story()))
            raise

    # --- clients ---

    def add_client(self, index: int, choose: Callable[..., Ask] | None, **options: Any) -> Client:
        """Add a client. It sends no requests before its `begin` is called."""
        client = self._client_type(
            index,
            clock=self.clock,
            nodes=self.nodes,
            send=self._send,
            journal=self.journal,
            choose=choose,
            on_called=self.watch.on_request_sent,
            on_answer=self._on_answer,
            **options,
        )
        self.clients[index] = client
        return client

    def _on_answer(self, client: Client, pending: Pending, result: Any) -> None:
        """Check an answer, and keep it if `ask` waits for it."""
        self.watch.on_answer(client, pending, result)
        if client.index <= 0:
            self._answers[client.index, pending.number] = result

    def _client_pinned_to(self, at: NodeId | None) -> Client:
        """Return the client that asks only the node `at`, or any node if that is None."""
        client = self._pinned_clients.get(at)
        if client is None:
            client = self._pinned_clients[at] = self.add_client(-len(self._pinned_clients), None)
            if at is not None:
                client.nodes = [self._host(at).node]
        return client

    def group_of(self, key: bytes) -> GroupId:
        """Return the group in which `put`, `get` and the like keep `key`."""
        return GROUP

    def put(self, key: str | bytes, value: str | bytes) -> int:
        """Set `key`, and return its new version.

        Like the methods below, this one lets time pass until there is an answer, and tries other nodes if necessary. It
        raises OutcomeUnknown if no answer comes.
        """
        name, text = commands.text_key(key), commands.text_key(value)
        version: int = self.ask(put_request(self.group_of(name), name, text))
        return version

    def send(self, key: str | bytes, value: str | bytes, *, at: NodeId) -> None:
        """Ask the node `at` to set `key`, without waiting for an answer."""
        name, text = commands.text_key(key), commands.text_key(value)
        self._client_pinned_to(at).ask(put_request(self.group_of(name), name, text), timeout_ms=1_000.0)

    def get(
        self,
        key: str | bytes,
        *,
        at: NodeId | None = None,
        anywhere: bool = False,
        staleness_ms: int = 0,
        within_ms: float = 10_000.0,
    ) -> bytes | None:
        """Return the value of `key`; None if it is absent. Raises Unavailable after `within_ms`.

        `at` asks only this node. With `anywhere` a follower may answer too, and with `staleness_ms` the value may be
        that stale.
        """
        name = commands.text_key(key)
        asked = read_request(self.group_of(name), commands.Get(name), [name])
        asked = replace(asked, is_anywhere=anywhere or staleness_ms > 0, staleness_ms=staleness_ms)
        item = self.ask(asked, at=at, within_ms=within_ms)
        return None if item is None else item[0]

    def increment(self, key: str | bytes, by: int = 1) -> int:
        """Add to the number in `key`, and return the sum."""
        name = commands.text_key(key)
        total: int = self.ask(Ask(self.group_of(name), commands.Increment(name, by), ((name, ("increment", by)),)))
        return total

    def cas(self, key: str | bytes, value: str | bytes, *, expect: str | bytes | None) -> bool:
        """Set `key` if it holds `expect`, or if it is absent and `expect` is None. Returns whether it was set."""
        name, text = commands.text_key(key), commands.text_key(value)
        expected = None if expect is None else commands.text_key(expect)
        return bool(self.ask(swap_request(self.group_of(name), name, text, expected))[0])

    def delete(self, key: str | bytes) -> bool:
        """Remove `key`, and return whether it existed."""
        name = commands.text_key(key)
        return bool(self.ask(Ask(self.group_of(name), commands.Delete(name), ((name, ("delete",)),))))

    def call(self, method: Callable[..., Any], *arguments: Any) -> Any:
        """Run a command or query of your own state machine, such as `cluster.call(Inventory.reserve, "teapot", 1)`.

        Raises CommandFailed if the method raises an error.
        """
        is_query = method_of(method).kind == QUERY_KIND
        result = self.ask(Ask(GROUP, call(method, *arguments), (), is_query=is_query))
        if isinstance(result, tuple):
            raise CommandFailed(*self._client_pinned_to(None).last_failure)
        return decode_method_result(method, msgspec.msgpack.encode(result))

    def ask(self, asked: Ask, *, at: NodeId | None = None, within_ms: float = 10_000.0) -> Any:
        """Send any request, let time pass until it is answered, and return the answer as plain values."""
        client = self._client_pinned_to(at)
        check_size(asked, self.segment_bytes)
        number = client.ask(asked, timeout_ms=within_ms)
        until_ms = self.clock.now_ms + within_ms + 1_000.0
        while number in client.pending and self.clock.next_ms is not None and self.clock.next_ms <= until_ms:
            self.step()
        if (client.index, number) in self._answers:
            return self._answers.pop((client.index, number))
        client.pending.pop(number, None)
        what = f"{type(asked.body).__name__} on group {asked.group}"
        if asked.is_query:
            raise Unavailable(f"seed {self.seed}: no answer to {what} within {within_ms:.0f} ms of virtual time")
        raise OutcomeUnknown(what, f"seed {self.seed}: no answer within {within_ms:.0f} ms of virtual time")

    # --- after the faults ---

    def recover(self, *, within_ms: float = 10_000.0) -> None:
        """End all faults, and let time pass until each group has one leader and all replicas have caught up.

        Raises InvariantBroken("liveness") after `within_ms`.
        """
        self.revive()
        goals: dict[GroupId, EntryId] = {}
        try:
            self.wait_until(
                lambda: all(has_caught_up(self.hosts, group, goals) for group in self.watch.groups),
                "leader and replicas that have caught up",
                within_ms=within_ms,
            )
        except Unavailable:
            raise InvariantBroken("liveness", describe_hosts(self.hosts, within_ms)) from None

    def revive(self) -> None:
        """Heal the network and the disks, and start or resume every node."""
        self.heal()
        for name, host in self.hosts.items():
            host.disk.speed = DiskSpeed()
            host.disk.failing = host.disk.full = host.disk.full_in_place = False
            host.disk.cut_at = 0
            if host.state == "paused":
                self.resume(name)
            elif host.state != "up":
                self.start(name)

    def check(self) -> None:
        """Run the final checks: that all replicas have the same state, and that the history is linearizable.

        Stop the clients and call `recover` first.
        """
        self.wait_until(
            lambda: all(hold_the_same(self.hosts, group) for group in self.watch.groups),
            "moment at which all replicas stand at the same entry",
        )
        self.watch.check_final_state(running(self.hosts), self.journal)
