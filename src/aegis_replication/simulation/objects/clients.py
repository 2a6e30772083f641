"""Simulated clients of objects. They switch nodes at random and retry unanswered requests."""

from collections.abc import Generator
from itertools import count
from random import Random
from typing import Any, Final, Literal, TypeAlias

from aegis_replication._base.ids import NodeId
from aegis_replication._core.objects.methods import COUNTER_METHODS, DELETE, Call, Path, encode_call
from aegis_replication._core.objects.requests import Changing, Open, Query, Reading, Update, Wait
from aegis_replication._core.objects.store import ObjectId
from aegis_replication._core.objects.values import unpack
from aegis_replication._core.objects.version_vectors import Versions, advance
from aegis_replication._core.protocol import wire
from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation.checkers.objects import COUNTER_ID, SET_ID, SessionView, UpdateLedger
from aegis_replication.simulation.objects.cluster import ObjectCluster

Script: TypeAlias = Generator[Changing | Reading, tuple[int, Any], Any]
"""Yields requests, and is sent the status and body of each reply."""

_ATTEMPTS_MAX: Final = 6
_TIMEOUT_MS: Final = 30.0
_QUORUM_WAIT_MS: Final = 150
_REFUSALS_MAX: Final = 15  # then a client begins anew: what it has seen may have been destroyed with a disk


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

    def update(self, id: ObjectId, method: str, *args: Any, path: Path = ()) -> Script:
        """Update an object. Returns the status, which may be UNKNOWN, and the version vector or the refusal."""
        if self.node not in self._sessions:
            status, answer = yield Open(id[0])
            if status != wire.OK:
                return wire.DROPPED, None
            self._sessions[self.node] = answer[0]
        call, sequence = encode_call(Call(path, method, args, {})), next(self._sequences)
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
            step = random.choice((self._increment, self._change_set, self._change_other, self._recreate, self._read))
            if wrong := (yield from step()):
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
