"""Mutants of the rules for nodes that lack room."""

from collections.abc import Iterable, Sequence

from aegis_replication._base.ids import NodeId
from aegis_replication._core.groups.room import PLENTY_BYTES, Rooms
from aegis_replication._core.replica import replica
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.reclaiming import Reclaiming
from aegis_replication.simulation.mutants.mutant import MutantGroup

bugs = MutantGroup(scenario="no-room")


@bugs.instead(Rooms, "_send")
def room_not_reported(rooms: Rooms, peers: Iterable[NodeId], effects: Effects) -> None:
    """Followers don't report their room, so a leader fills them up."""


@bugs.instead(Rooms, "_deciding")
def one_full_node_stops_writes(rooms: Rooms, voters: Sequence[NodeId]) -> tuple[int, NodeId, str]:
    """A group refuses data as soon as any voter lacks room."""
    return min(((rooms._report_of(node).room_bytes, node, "") for node in voters), default=(PLENTY_BYTES, "", ""))


@bugs.instead(replica, "adds_data")
def deletes_need_room(command: object) -> bool:
    """A group without room refuses deletes too."""
    return command is not None


@bugs.instead(Reclaiming, "advance_snapshot")
def room_never_reclaimed(reclaiming: Reclaiming, now_ms: float, free_bytes: int, **conditions: float) -> None:
    """No snapshot follows the deletes of a node without room."""


@bugs.instead(Reclaiming, "advance_snapshot")
def any_entry_causes_a_snapshot(reclaiming: Reclaiming, now_ms: float, free_bytes: int, **conditions: float) -> None:
    """A node without room saves a snapshot although that gives back next to nothing."""
    if conditions["is_scarce"] and reclaiming.gain_bytes and not reclaiming._flow.is_saving_or_requested:
        reclaiming._flow.snapshots.make_due()
