"""The checkers of a run with objects. They read the entries that nodes write, and all that nodes say."""

from collections import defaultdict
from collections.abc import Mapping
from typing import Any

import msgspec

from aegis_replication._base.ids import OWN_GROUP, GroupId, NodeId
from aegis_replication._core.objects.methods import type_of
from aegis_replication._core.objects.records import Piece, Run, decode_change, decode_records
from aegis_replication._core.objects.requests import Answer
from aegis_replication._core.objects.service.gossip import Found, Seen, decode_gossip
from aegis_replication._core.objects.store import ObjectId
from aegis_replication._core.objects.version_vectors import Versions, advance, covers
from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.effects import Effects
from aegis_replication.crdt import Replica
from aegis_replication.errors import InvariantBroken
from aegis_replication.log import LogWrite, RecoveredGroup, SnapshotMeta
from aegis_replication.simulation.checkers.invariants import InvariantChecker
from aegis_replication.simulation.host import Host
from aegis_replication.storage.base import FORMAT_OBJECTS


class ObjectWatch(InvariantChecker):
    """Checks objects instead of Raft groups."""

    __slots__ = ("_changes", "_copies", "durable")

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.durable: defaultdict[NodeId, Versions] = defaultdict(dict)  # the changes that each disk surely holds
        self._changes: dict[tuple[str, int], bytes] = {}  # all that were ever written, by actor and number
        self._copies: dict[NodeId, int] = {}  # that each process had merged when it was checked

    def on_recovered(self, host: Host, recovered: Mapping[GroupId, RecoveredGroup]) -> None:
        """Check that no earlier program would open a directory with objects."""
        self._copies[host.node] = 0
        if OWN_GROUP in recovered and host.storage.identity.format_version < FORMAT_OBJECTS:
            raise InvariantBroken("the format rises before the first object", f"not on {host.node}")

    def on_turn(self, host: Host) -> None:
        """Check nothing: objects are checked with the effects, which hold their newest changes."""

    def on_loaded(self, host: Host, seen: Versions) -> None:
        """Check that a process has loaded all that was flushed."""
        if not covers(seen, self.durable[host.node]):
            detail = f"{host.node} had flushed {self.durable[host.node]}, and starts with {seen}"
            raise InvariantBroken("flushed changes outlast a crash", detail)
        self.durable[host.node] = dict(seen)
        self.check_objects(host)

    def _check_copy(self, host: Host) -> None:
        """Check a node's objects if it has merged a copy since the last call."""
        objects = host.engine.open_objects()
        if objects.store.is_whole and self._copies[host.node] != objects.gossip.copies:
            host.disk.faults["objects_copied"] += 1
            self._copies[host.node] = objects.gossip.copies
            self.check_objects(host)

    def check_objects(self, host: Host) -> None:
        """Check that a node's objects are the join of exactly the changes that it says it has seen."""
        store = host.engine.open_objects().store
        expected: dict[ObjectId, Replica] = {}
        for (actor, number), change in self._changes.items():
            if number <= store.seen.get(actor, 0):
                name, delta = decode_change(change)
                expected.setdefault((name, delta.kind.NAME), type_of(delta.kind)()).merge(delta)
        for id in sorted({*expected, *store.objects}):
            found = store.objects[id].replica if id in store.objects else None
            if found is None or id not in expected or found.digest() != expected[id].digest():
                detail = f"{host.node} has {found} as {id}, and the changes that it has seen make {expected.get(id)}"
                raise InvariantBroken("equal changes make equal objects", detail)

    def on_effects(self, host: Host, effects: Effects) -> None:
        """Check that numbers of changes are used once, and that a node tells only of durable changes."""
        for run in [each for write in effects.writes for each in _records_of(write) if isinstance(each, Run)]:
            for number, change in enumerate(run.changes, run.first):
                if self._changes.setdefault((run.actor, number), change) != change:
                    raise InvariantBroken("each process has its own name", f"change {number} of {run.actor} twice")
        told: Versions = {}
        for target, _, message in effects.messages:
            if isinstance(message, wire.Gossip):
                advance(told, _versions_in(decode_gossip(message.body)))
                if not self.hosts[target].introduction.features & wire.SERVES_OBJECTS:
                    raise InvariantBroken("older programs get no gossip", f"{host.node} sends some to {target}")
        for _, packet in effects.replies:
            _, status, body = wire.decode_reply(packet[wire.LENGTH.size :])
            if status == wire.OK:
                advance(told, msgspec.msgpack.decode(body, type=Answer).marks)
        if not covers(self.durable[host.node], told):
            detail = f"{host.node} tells of {told}, and has flushed {self.durable[host.node]}"
            raise InvariantBroken("only durable changes are told", detail)
        self._check_copy(host)

    def on_durable(self, host: Host, write: LogWrite) -> None:
        """Note the changes that a disk holds now."""
        for record in _records_of(write):
            advance(self.durable[host.node], _versions_in(record))

    def on_snapshot(self, host: Host, group: GroupId, meta: SnapshotMeta) -> None:
        """Count a snapshot."""
        host.disk.faults["objects_saved"] += 1


def _records_of(write: LogWrite) -> list[Run | Piece]:
    """Return the changes and pieces of copies in a write."""
    return [record for entry in write.entries if write.group == OWN_GROUP for record in decode_records(entry.payload)]


def _versions_in(told: object) -> Versions:
    """Return the changes that a record or message holds, or says that its sender has."""
    match told:
        case Run():
            return {told.actor: told.last}
        case Seen() | Piece():
            return told.seen or {}
        case Found():
            return {run.actor: run.last for run in told.runs} | _versions_in(told.piece)
    return {}
