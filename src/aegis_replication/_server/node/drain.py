"""How a node hands over the groups that it leads before it stops."""

import asyncio
from collections.abc import Callable, Iterable

from aegis_replication._core.replica.events import Event, LeavingSoon
from aegis_replication._core.replica.replica import Replica


class Drain:
    """Asks the engine to hand over all groups that the node leads, and waits until no hand-over is under way."""

    def __init__(self, replicas: Callable[[], Iterable[Replica]], queue_event: Callable[[Event], None]) -> None:
        self._replicas, self._queue_event = replicas, queue_event
        self._ended: asyncio.Future[None] | None = None  # set while `run` waits, and after it
        self.has_begun = False

    @property
    def is_leading(self) -> bool:
        """Whether the node leads any group."""
        return any(replica.raft.is_leader for replica in self._replicas())

    async def run(self, timeout_seconds: float) -> bool:
        """Hand over all groups. Returns whether the node leads none, after `timeout_seconds` at the latest."""
        self.has_begun = True
        self._queue_event(LeavingSoon())  # also if it leads nothing: no shard is handed to it from now on
        if not self.is_leading:
            return True
        self._ended = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(timeout_seconds):
                await self._ended
        except TimeoutError:
            pass
        return not self.is_leading

    def end_if_transferred(self) -> None:
        """End the waiting in `run` if no hand-over is under way any more. The node calls it after each turn."""
        if self._ended is None or self._ended.done():
            return
        if not any(replica.raft.leadership_transfer is not None for replica in self._replicas()):
            self._ended.set_result(None)
