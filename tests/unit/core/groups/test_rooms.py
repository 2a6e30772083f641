"""Tests of whose room decides whether a group takes data, and of who is told."""

import msgspec

from aegis_replication._core.consensus.messages import RoomReport
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.groups.room import PLENTY_BYTES, Rooms
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.events import RoomMeasured

VOTERS = ("a", "b", "c")


def connected() -> Rooms:
    """Return the rooms of node a, whose peer c runs an earlier release."""
    rooms = Rooms("a", 1)
    rooms.on_connected("b", PeerInfo(), Effects())
    rooms.on_connected("c", PeerInfo(), Effects())
    return rooms


def measure(rooms: Rooms, room_bytes: int, now_ms: float = 0.0) -> list[str]:
    """Return the peers that are told of a measurement."""
    rooms.on_measured(RoomMeasured(room_bytes), now_ms, effects := Effects())
    return [peer for peer, _, _ in effects.messages]


def test_voter_without_room_stops_writes_once_the_majority_needs_it():
    rooms = connected()
    rooms.on_report("b", RoomReport(-1, "full"), 0.0)
    assert rooms._deciding(VOTERS)[0] == PLENTY_BYTES

    rooms.on_disconnected("c")

    assert rooms._deciding(VOTERS) == (-1, "b", "full")


def test_minority_without_room_stops_no_writes_even_if_an_earlier_release_says_that_it_is_recovering():
    rooms = connected()

    rooms.on_report("b", msgspec.convert([-1, "full", True], RoomReport), 0.0)

    assert rooms._deciding(VOTERS)[0] == PLENTY_BYTES


def test_report_that_is_not_repeated_expires():
    rooms = connected()
    rooms.on_report("b", RoomReport(-1, "full"), 0.0)

    measure(rooms, 2**40, now_ms=10_000.0)

    assert rooms.least_bytes == PLENTY_BYTES
