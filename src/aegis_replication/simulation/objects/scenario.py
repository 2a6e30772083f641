"""The scenario "crdt": five nodes must converge after packet loss, partitions, crashes and restored old disks."""

from collections.abc import Generator
from itertools import count
from random import Random
from typing import Any, Final, Literal, TypeAlias

from aegis_replication._base.ids import NodeId
from aegis_replication._core.objects.methods import COUNTER_METHODS, DELETE, Call, Path, encode_call
from aegis_replication._core.objects.requests import Changing, Open, Query, Reading, Update, Wait
from aegis_replication._core.objects.store import ObjectId, ObjectLimits
from aegis_replication._core.objects.values import unpack
from aegis_replication._core.objects.version_vectors import Versions, advance, covers
from aegis_replication._core.protocol import wire
from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation.checkers.objects import COUNTER_ID, SET_ID, SessionView, UpdateLedger
from aegis_replication.simulation.disk import DiskSpeed, Losing, SimulatedDisk
from aegis_replication.simulation.driver import Options, Run
from aegis_replication.simulation.network import Weather
from aegis_replication.simulation.objects.cluster import ObjectCluster

Script: TypeAlias = Generator[Changing | Reading, tuple[int, Any], Any]
"""Yields requests, and is sent the status and body of each reply."""

_ATTEMPTS_MAX: Final = 6
_TIMEOUT_MS: Final = 30.0
_QUORUM_WAIT_MS: Final = 150
_REFUSALS_MAX: Final = 15  # then a client begins anew: what it has seen may have been destroyed with a disk
OBJECT_FAULT_COUNTERS: Final = (
    *("message_dropped", "message_duplicated", "message_delayed", "partition", "partition_one_way", "crash"),
    *("crash_in_call", "older_copy", "node_behind", "objects_copied", "objects_saved"),
    *("object_deleted", "objects_collected", "tally_undone"),
)
"""Every kind of fault that the report of a run with objects counts."""

_NODE_COUNT: Final = 5
_CLIENT_COUNT: Final = 3
_NETWORK_CONDITIONS: Final = Weather(delay_mean_ms=4.0, drop=0.3, duplicate=0.1, straggle=0.05)
_DATA_LOSS_MODES: Final[tuple[Losing, ...]] = ("some", "unsynced", "beginning", "nothing")


class ObjectClient:
    """One client, with one request under way. Its methods return scripts, which `play` carries out."""

    def __init__(self, cluster: ObjectCluster, node: NodeId) -> None:
        self._cluster, self.node = cluster, node
        self._sessions: dict[NodeId, bytes] = {}
        self._sequences = count(1)
        self.seen_versions: dict[ObjectId, Versions] = {}
        self.refusal_count = 0  # by nodes that were behind
        self.results: list[Any] = []  # of the scripts that have ended

    def advance_script(self, script: Script, reply: Any = None) -> None:
        """Go on with a script until its next request is sent."""
        try:
            request = script.send(reply)
        except StopIteration as end:
            self.results.append(end.value)
        else:
            timeout_ms = _TIMEOUT_MS + (request.wait_ms if isinstance(request, Wait) else 0)
            self._cluster.request(self.node, request, lambda *reply: self.advance_script(script, reply), timeout_ms)

    def update(self, id: ObjectId, method: str, *args: Any, path: Path = (), **kwargs: Any) -> Script:
        """Update an object. Returns the status, which may be UNKNOWN, and the version vector or the refusal."""
        if self.node not in self._sessions:
            status, answer = yield Open(id[0])
            if status != wire.OK:
                return wire.DROPPED, None
            self._sessions[self.node] = answer[0]
        call, sequence = encode_call(Call(path, method, args, kwargs)), next(self._sequences)
        needs = {} if method in COUNTER_METHODS else self.seen_versions.get(id, {})
        status, answer = wire.UNKNOWN, None
        for tries in range(_ATTEMPTS_MAX):
            status, answer = yield Update(*id, call, needs, self._sessions[self.node], sequence, sequence)
            if status == wire.SESSION_EXPIRED:
                del self._sessions[self.node]
                status = wire.UNKNOWN if tries else status
                break
            if status != wire.UNKNOWN:
                break
        self._cluster.journal.unknown += status == wire.UNKNOWN
        return status, answer[1] if self._record_reply(id, status, answer) else answer

    def value(self, id: ObjectId) -> Script:
        """Read an object. Returns its value; None without one."""
        status, answer = yield Query(*id, encode_call(Call((), "value", (), {})), self.seen_versions.get(id, {}))
        return unpack(answer[0]) if self._record_reply(id, status, answer) else None

    def wait_for_majority(self, id: ObjectId, goal: Literal["spread", "gathered"], versions: Versions) -> Script:
        """Wait for a majority. Returns whether it was reached."""
        status, answer = yield Wait(*id, goal, "quorum", versions, _QUORUM_WAIT_MS)
        return self._record_reply(id, status, answer) and answer[0] is None

    def _record_reply(self, id: ObjectId, status: int, answer: Any) -> bool:
        """Remember what a reply has shown, and return whether it is an answer."""
        if status == wire.OK:
            self._cluster.journal.acknowledged += 1
            advance(self.seen_versions.setdefault(id, {}), answer[1])
        elif status == wire.BEHIND:
            self._cluster.faults["node_behind"] += 1
            self.refusal_count += 1
        return status == wire.OK


class RandomObjectClient(ObjectClient):
    """A client that uses objects of all types at random, and checks what it is shown."""

    def __init__(self, cluster: ObjectCluster, tally: UpdateLedger, random: Random) -> None:
        super().__init__(cluster, random.choice(cluster.nodes))
        self._ledger, self._random, self._view = tally, random, SessionView(tally)

    def work(self, until_ms: float) -> Script:
        """Make calls until that time."""
        random = self._random
        while self._cluster.clock.now_ms < until_ms:
            if random.random() < 0.2:
                self.node = random.choice(self._cluster.nodes)
            if self.refusal_count > _REFUSALS_MAX:
                self.seen_versions, self.refusal_count, self._view = {}, 0, SessionView(self._ledger)
            steps = (self._increment, self._change_set, self._change_other, self._recreate, self._read, self._count)
            if wrong := (yield from random.choice(steps)()):
                raise InvariantBroken("a read shows what its session and level demand", f"at {self.node}, {wrong}")

    def _increment(self) -> Script:
        """Increment the counter, and sometimes wait for a majority."""
        status, versions = yield from self.update(COUNTER_ID, "increment")
        self._ledger.unknown_increments += status == wire.UNKNOWN
        if status == wire.OK:
            self._view.on_incremented(versions)
            if self._random.random() < 0.3 and (yield from self.wait_for_majority(COUNTER_ID, "spread", versions)):
                self._cluster.check_quorum_write(versions)

    def _change_set(self) -> Script:
        """Add a new element, or remove an own one."""
        view = self._view
        removes = bool(view.own) and self._random.random() < 0.45
        element = view.pop_element_to_remove() if removes else f"{self._random.getrandbits(48):x}"
        status, versions = yield from self.update(SET_ID, "remove" if removes else "add", element)
        if status == wire.OK:
            (view.on_removed if removes else view.on_added)(element, versions)

    def _change_other(self) -> Script:
        """Change an object of another type, by itself or in a map. Few names are shared by all types."""
        random = self._random
        key, number = random.choice("xyz"), random.randrange(1, 100)
        changes: list[tuple[Any, ...]] = [
            ("GCounter", "increment", number),
            ("ResettableCounter", random.choice(("increment", "decrement", "reset"))),
            (random.choice(("LWWRegister", "MVRegister", "MaxRegister", "MinRegister")), "set", number),
            (random.choice(("EWFlag", "DWFlag")), random.choice(("enable", "disable"))),
            (random.choice(("GSet", "TwoPSet", "RWSet", "Bag")), "add", key),
            (random.choice(("TwoPSet", "RWSet", "Bag", "LWWMap", "ORMap")), "remove", key),
            ("LWWMap", "set", key, [number]),
            (random.choice(("List", "Text")), *random.choice((("append", key), ("insert", 0, key), ("delete", 0)))),
        ]
        kind, *call = random.choice(changes)
        if random.random() < 0.3:
            yield from self.update(("ORMap", "ORMap"), *call, path=((key, kind),))
        else:
            yield from self.update((kind if random.random() < 0.9 else "contested", kind), *call)

    def _count(self) -> Script:
        """Update one of two counters in a map, so that they get tallies, and sometimes remove it or delete the map."""
        random, id = self._random, ("counts", "ORMap")
        kind, *call = random.choice((("ResettableCounter", "increment"), ("Bag", "add", 1), ("Bag", "remove", 1)))
        for _ in range(random.randint(1, 3)):
            yield from self.update(id, *call, path=((kind, kind),))
        if random.random() < 0.3:
            yield from self.update(id, *random.choice((("remove", kind), ("remove", kind), (DELETE,))))

    def _recreate(self) -> Script:
        """Update or delete one of a few objects, whose names are reused for other types."""
        random = self._random
        kind, *call = random.choice(
            (("PNCounter", "increment"), ("ORSet", "add", random.choice("xyz")), ("Text", "append", "x"))
        )
        name = random.choice((f"brief {kind}", f"brief {kind}", "brief"))
        yield from self.update((name, kind), *call)
        if random.random() < 0.4:
            yield from self.update((name, kind), DELETE)

    def _read(self) -> Script:
        """Read the set or the counter, now and then after a majority was asked. Returns what is wrong, if anything."""
        if self._random.random() < 0.4:
            elements = yield from self.value(SET_ID)
            return elements is not None and self._view.check_elements(elements)
        spread = dict(self._cluster.quorum_acked_changes)
        if self._random.random() < 0.4 and (yield from self.wait_for_majority(COUNTER_ID, "gathered", {})):
            self._cluster.check_quorum_read(self.seen_versions[COUNTER_ID], spread)
        count = yield from self.value(COUNTER_ID)
        return count is not None and self._view.check_count(count)


class ObjectRun(Run):
    """One seed on a cluster whose clients update replicated objects."""

    counted = OBJECT_FAULT_COUNTERS
    cluster: ObjectCluster

    def __init__(self, seed: int, _: Options) -> None:
        random = self._random = Random(f"{seed}/objects")
        limits = ObjectLimits(
            history_bytes=random.choice((300, 1_500, 1_000_000)),
            message_bytes=random.choice((300, 1_000, 30_000)),
            snapshot_log_bytes=random.choice((2_000, 8_000, 1_000_000)),
            unflushed_bytes=random.choice((500, 1_000_000)),
            sessions=random.choice((2, 100, 100)),
            step_cost=random.choice((1, 4, 128)),
            collect_ms=random.choice((40.0, 200.0)),
            grace_ms=random.choice((0.0, 300.0)),
            garbage_dots=1,
            ended_actors=2,
        )
        self.cluster = ObjectCluster(
            _NODE_COUNT,
            limits,
            seed=seed,
            weather=_NETWORK_CONDITIONS,
            speed=DiskSpeed(random.choice((0.5, 3.0, 8.0))),
            flush_aside=random.random() < 0.5,
            segment_bytes=64 * 1024,
        )
        self._ledger = UpdateLedger()
        self._saved_disk_copy: tuple[NodeId, SimulatedDisk] | None = None
        self._faults_end_ms = random.uniform(4_000.0, 8_000.0)

    def start(self) -> None:
        """Start the clients, which stop by themselves when the faults end."""
        cluster = self.cluster
        for number in range(_CLIENT_COUNT):
            client = RandomObjectClient(cluster, self._ledger, cluster.clock.random(f"client {number}"))
            client.advance_script(client.work(self._faults_end_ms))

    def inject_faults(self) -> None:
        """Partition, crash and restore nodes at random intervals."""
        cluster, random = self.cluster, self._random
        while cluster.clock.now_ms < self._faults_end_ms:
            cluster.run(random.uniform(50.0, 600.0))
            self._start_nodes(0.6)
            if random.random() < 0.15:  # garbage is collected only while all members are reachable
                cluster.network.heal()
                self._start_nodes(1.0)
                cluster.run(1_500.0)
            random.choice((self._repartition, self._crash, self._crash, self._use_older_disk))(
                random.choice(cluster.nodes)
            )

    def heal(self) -> None:
        """Restore the network and start all nodes."""
        cluster = self.cluster
        cluster.heal()
        self._start_nodes(1.0)
        cluster.run(_NETWORK_CONDITIONS.straggle_max_ms + 500.0)  # the last requests arrive

    def check(self) -> None:
        """Check that all nodes become equal, and hold each acknowledged update that wasn't only on a replaced disk."""
        cluster = self.cluster
        seen, store = cluster.wait_converged(), cluster.objects("a").store
        gone = {actor for actor, number in cluster.destroyed_changes.items() if number > seen.get(actor, 0)}
        verdict = self._ledger.judge(
            store.find(*COUNTER_ID).replica.value(),
            store.find(*SET_ID).replica.value(),
            lambda marks: covers(seen, {actor: marks[actor] for actor in gone & marks.keys()}),
        )
        if verdict.why:
            raise InvariantBroken("acknowledged updates count once", verdict.why)

    def report_fields(self) -> dict[str, Any]:
        """Mark the report as that of a run with objects."""
        return {"crdt": True}

    def _start_nodes(self, share: float) -> None:
        """Start about this share of the nodes that are down, and call off power cuts that haven't happened."""
        for node, host in self.cluster.hosts.items():
            host.disk.cut_at = 0
            if not host.is_up and self._random.random() < share:
                self.cluster.start(node)

    def _repartition(self, node: NodeId) -> None:
        """Heal the previous partition, and usually create another."""
        cluster = self.cluster
        cluster.network.heal()
        others = self._random.sample([each for each in cluster.nodes if each != node], _NODE_COUNT - 1)
        match self._random.randrange(4):
            case 0:
                cluster.isolate(node)
            case 1:
                cluster.partition([node, others[0]], others[1:])
            case 2:
                for other in others[1:]:
                    cluster.cut(node, other)

    def _crash(self, node: NodeId) -> None:
        """Cut the power of a node at once or in one of its next calls to the disk, or that of all nodes."""
        cluster, random = self.cluster, self._random
        if random.random() < 0.5:
            disk = cluster.hosts[node].disk
            disk.cut_at = disk.calls + random.randint(1, 12)
            return
        for victim in cluster.nodes if random.random() < 0.1 else [node]:
            cluster.faults["crash"] += 1
            cluster.crash(victim, losing=random.choice(_DATA_LOSS_MODES))

    def _use_older_disk(self, node: NodeId) -> None:
        """Copy a node's disk, or put the last copy back."""
        if self._saved_disk_copy is None:
            self._saved_disk_copy = node, self.cluster.copy_disk(node)
        elif self._random.random() < 0.5:
            self.cluster.restore_disk_copy(*self._saved_disk_copy)
            self._saved_disk_copy = None
