"""The deletion of a replica that has moved away: first its log, then its snapshots, followed by a pause."""

from collections.abc import Iterable
from math import inf

from aegis_replication._base.ids import GroupId
from aegis_replication._core.replica.effects import DropSnapshots, Effects
from aegis_replication.log import LogWrite

_LAST_WRITE = 0
"""The number of the write that ends a group. A replica numbers its own writes from 1."""


class ReplicaDeletion:
    """The shards that this node is deleting. None of them is reopened in the meantime.

    This keeps late disk completions and messages of a closed replica from reaching a new one.
    """

    def __init__(self, pause_ms: float) -> None:
        self._pause_ms = pause_ms
        # By shard: when its pause ends; infinite while the disk holds something of it.
        self.until_ms: dict[GroupId, float] = {}
        self._cleanups: dict[GroupId, Iterable[None]] = {}

    def begin(self, shard: GroupId, effects: Effects, cleanup: Iterable[None] = ()) -> None:
        """Drop a closed replica's group from the log. `cleanup` frees the replica's memory in steps."""
        self.until_ms[shard], self._cleanups[shard] = inf, cleanup
        effects.writes.append(LogWrite(shard, _LAST_WRITE, is_gone=True))

    def on_persisted(self, shard: GroupId, number: int, effects: Effects) -> None:
        """Request the deletion of a shard's snapshots, once its removal from the log is durable."""
        if number == _LAST_WRITE:
            effects.snapshot_requests.append(DropSnapshots(shard, self._cleanups.pop(shard, ())))

    def on_dropped(self, shard: GroupId, now_ms: float) -> None:
        """Begin the pause, now that all data of the shard has been deleted."""
        self.until_ms[shard] = now_ms + self._pause_ms

    def end_pauses(self, now_ms: float) -> None:
        """Forget the shards whose pause is over."""
        self.until_ms = {shard: until_ms for shard, until_ms in self.until_ms.items() if now_ms < until_ms}
