"""Which disks hold which changes of the CRDT objects, and the invariants that keep procedures from losing any."""

from collections.abc import Iterable, Iterator

from aegis_replication._core.objects.lifecycle import COLLECTOR_ACTOR
from aegis_replication._core.objects.service.own_log import ObjectLog
from aegis_replication._core.objects.version_vectors import Versions, advance, covers
from aegis_replication._core.replica.effects import Effects
from aegis_replication.errors import Unavailable
from tests.lifecycle.disks import Disk
from tests.lifecycle.nodes import Node
from tests.lifecycle.operator import Operator
from tests.lifecycle.processes import CURRENT, now
from tests.lifecycle.record import Invariant

HANDED_OVER = Invariant("a reachable node hands its updates over")
NOT_LOST = Invariant("every member gets every kept update")


class Copies:
    """The version vector of each disk. Creating it patches `ObjectLog` for good."""

    def __init__(self, op: Operator) -> None:
        self._op = op
        self._flushed: dict[Disk, Versions] = {}
        self._removals: dict[Node, float] = {}  # when the removal of each running member was ordered
        release = ObjectLog.release

        def note_and_release(log: ObjectLog) -> Iterator[Effects]:
            process = CURRENT.get()
            if log._durable_write_number == log._last_write_number and log._store.is_whole and not process.is_dead:
                advance(self._flushed.setdefault(process.disks[0], {}), log._store.seen)
            return release(log)

        ObjectLog.release = note_and_release

    def on_any(self, nodes: Iterable[Node]) -> Versions:
        """Return the changes that at least one of the nodes has flushed."""
        return union(self._flushed.get(node.disk, {}) for node in nodes)

    async def wait_until_everywhere(self, changes: Versions) -> None:
        """Wait until every member has `changes`, both on its disk and in its running process."""

        def check() -> None:
            for node in self._op.members:
                if not (covers(self.on_any([node]), changes) and covers(seen_by(node), changes)):
                    raise Unavailable(f"{node.name} has {seen_by(node)}, and not {changes}")

        await self._op.insist(NOT_LOST, check)

    def before_removal(self, node: Node) -> None:
        self._removals[node] = now() if node.running else 0.0

    def after_removal(self, node: Node) -> bool:
        """Return whether a node has left with the only copy of updates, which it may only if it was unreachable."""
        op, ordered_at = self._op, self._removals.pop(node)
        left, kept = self._flushed.pop(node.disk, {}), self.on_any(op.members)
        left = {actor: last for actor, last in left.items() if not actor.startswith(COLLECTOR_ACTOR)}  # no updates
        if covers(kept, left):
            return False
        if op.faults.hit_at.get(node.name, 0.0) < ordered_at:
            op.record.violate(HANDED_OVER, f"{node.name} has left with {left}, and the members have {kept}")
        return True


def seen_by(node: Node) -> Versions:
    """Return the changes that a node has in its memory."""
    return node.running.groups.objects.store.seen if node.running and node.running.groups.objects else {}


def union(vectors: Iterable[Versions]) -> Versions:
    joined: Versions = {}
    for each in vectors:
        advance(joined, each)
    return joined
