"""Leadership transfer of all groups before a node stops."""

import asyncio
import contextlib
from collections.abc import Callable, Iterable

from aegis_replication._core.replica.events import Event, LeavingSoon
from aegis_replication._core.replica.replica import Replica
from aegis_replication.transport.base import PeerTransport


class Drain:
    """Asks the engine to transfer all of the node's leaderships to connected peers, and waits for the transfers."""

    def __init__(
        self, replicas: Callable[[], Iterable[Replica]], peers: PeerTransport, queue_event: Callable[[Event], None]
    ) -> None:
        self._replicas, self._peers, self._queue_event = replicas, peers, queue_event
        self._transfers_ended = asyncio.Event()
        self.has_begun = False

    @property
    def is_leading(self) -> bool:
        """Whether the node leads any group."""
        return any(replica.raft.is_leader for replica in self._replicas())

    async def run(self, timeout_seconds: float) -> bool:
        """Transfer all leaderships, waiting at most `timeout_seconds`. Return whether the node leads no group."""
        self.has_begun = True
        voters = {voter for replica in self._replicas() for voter in replica.raft.configuration.voters}
        # Also if it leads nothing: no shard is handed to it from now on.
        self._queue_event(LeavingSoon(unreachable=frozenset(voters - self._peers.connected())))
        if self.is_leading:
            self._transfers_ended.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_seconds):
                    await self._transfers_ended.wait()
        return not self.is_leading

    def end_if_transferred(self) -> None:
        """Wake `run` unless a transfer to a connected peer is in progress. The node calls this after each turn."""
        transfers = [replica.raft.leadership_transfer for replica in self._replicas()]
        if self._peers.connected().isdisjoint(each.target for each in transfers if each is not None):
            self.end()

    def end(self) -> None:
        """Wake `run` whatever the state of the transfers, because the node stops."""
        self._transfers_ended.set()
