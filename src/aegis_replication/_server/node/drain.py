"""Leadership transfer of all groups before a node stops."""

import asyncio
from collections.abc import Callable, Iterable

from aegis_replication._core.replica.events import Event, LeavingSoon
from aegis_replication._core.replica.replica import Replica


class Drain:
    """Asks the engine to transfer all of the node's leaderships, and waits for the transfers to end."""

    def __init__(self, replicas: Callable[[], Iterable[Replica]], queue_event: Callable[[Event], None]) -> None:
        self._replicas, self._queue_event = replicas, queue_event
        self._ended: asyncio.Future[None] | None = None  # set while `run` waits, and after it
        self.has_begun = False

    @property
    def is_leading(self) -> bool:
        """Whether the node leads any group."""
        return any(replica.raft.is_leader for replica in self._replicas())

    async def run(self, timeout_seconds: float) -> bool:
        """Transfer all leaderships, waiting at most `timeout_seconds`. Return whether the node leads no group."""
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
        """Wake `run` if no leadership transfer is in progress. The node calls this after each turn."""
        if self._ended is None or self._ended.done():
            return
        if not any(replica.raft.leadership_transfer is not None for replica in self._replicas()):
            self._ended.set_result(None)
