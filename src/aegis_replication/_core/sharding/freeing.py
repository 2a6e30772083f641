"""Freeing the replica of a shard that has moved away: its log first, then its snapshots, then a pause."""

from collections.abc import Iterable
from math import inf

from aegis_replication._base.ids import GroupId
from aegis_replication._core.replica.effects import DropSnapshots, Effects
from aegis_replication.log import LogWrite

_LAST_WRITE = 0
"""The number of the write that ends a group. A replica numbers its own writes from 1."""


class Freeing:
    """The shards that this node is freeing. None of them is opened again meanwhile.

    So what the disk still answers for a closed replica reaches no new one, and its last messages have arrived.
    """

    __slots__ = ("_pause_ms", "_cleanups", "until_ms")

    def __init__(self, pause_ms: float) -> None:
        self._pause_ms = pause_ms
        # By shard: when its pause ends; infinite while the disk holds something of it.
        self.until_ms: dict[GroupId, float] = {}
        self._cleanups: dict[GroupId, Iterable[None]] = {}

    def begin(self, shard: GroupId, effects: Effects, cleanup: Iterable[None] = ()) -> None:
        """Have the log forget a shard whose replica is closed. `cleanup` frees the replica's memory in steps."""
        self.until_ms[shard], self._cleanups[shard] = inf, cleanup
        effects.writes.append(LogWrite(shard, _LAST_WRITE, is_gone=True))

    def on_persisted(self, shard: GroupId, number: int, effects: Effects) -> None:
        """Have the snapshots of a shard deleted once the log has durably forgotten it."""
        if number == _LAST_WRITE:
            effects.snapshot_requests.append(DropSnapshots(shard, self._cleanups.pop(shard, ())))

    def on_dropped(self, shard: GroupId, now_ms: float) -> None:
        """Begin the pause: the disk holds nothing of the shard any more."""
        self.until_ms[shard] = now_ms + self._pause_ms

    def end_pauses(self, now_ms: float) -> None:
        """Forget the shards whose pause is over."""
        self.until_ms = {shard: until_ms for shard, until_ms in self.until_ms.items() if now_ms < until_ms}
