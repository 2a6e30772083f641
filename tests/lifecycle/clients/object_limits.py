"""Patches that make a few small CRDT objects behave like many large ones, without their cost."""

from collections import defaultdict, deque
from functools import partial
from random import Random

from aegis_replication._core.objects.service import service
from aegis_replication._core.objects.service.gossip import Found, decode_gossip
from aegis_replication._core.objects.service.service import ObjectService
from aegis_replication._core.objects.store import ObjectLimits
from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.events import Event, Received
from tests.lifecycle.processes import now

PIECE_BYTES = 2048
PIECE_SECONDS = 0.1


def shrink_limits(random: Random) -> None:
    """Lower the limits for good, so that a short life has collections, snapshots, and copies of many pieces."""
    service.ObjectLimits = partial(
        ObjectLimits,
        message_bytes=PIECE_BYTES,
        history_bytes=random.choice([2**9, 2**13, 2**24]),
        snapshot_log_bytes=2**13,
        grace_ms=1000.0,
        garbage_dots=4,
        ended_actors=random.choice([2, 3, 8]),
    )


def delay_pieces() -> None:
    """Hold each answer to a fetch back until the first turn after PIECE_SECONDS, as if it were large."""
    handle, collect = ObjectService.handle, ObjectService.collect
    delayed: defaultdict[ObjectService, deque[tuple[float, Event]]] = defaultdict(deque)

    def handle_or_delay(objects: ObjectService, event: Event, effects: Effects) -> None:
        match event:
            case Received(_, _, wire.Gossip(body)) if isinstance(decode_gossip(body), Found):
                delayed[objects].append((now() + PIECE_SECONDS, event))
            case _:
                handle(objects, event, effects)

    def deliver_and_collect(objects: ObjectService, effects: Effects) -> None:
        while (waiting := delayed[objects]) and waiting[0][0] <= now():
            handle(objects, waiting.popleft()[1], effects)
        collect(objects, effects)

    ObjectService.handle, ObjectService.collect = handle_or_delay, deliver_and_collect
