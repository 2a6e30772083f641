"""The settings of a queue, and the state that all its handles in one client share."""

import asyncio
from collections.abc import Callable
from typing import Final

from aegis_replication._client.arguments import Result, whole
from aegis_replication._client.base import ClientBase
from aegis_replication._client.guards import Ttl, ttl_ms_of
from aegis_replication._client.queues.claimer import Claimer
from aegis_replication._client.queues.clock import QueueClock
from aegis_replication._client.queues.layout import QueueKeys
from aegis_replication.errors import InvalidArgument

SHARED_MAX: Final = 1_024  # clocks and claimers per client; beyond that, the oldest is no longer shared
VISIBILITY_MS_MIN: Final = 100
RELEASE_SECONDS: Final = 1.0  # how long a worker or client that is stopping tries to return its jobs


class QueueSettings:
    """The validated arguments of `Client.queue`."""

    def __init__(self, client: ClientBase, keys: QueueKeys, visibility: Ttl, attempts: int, backoff: Ttl) -> None:
        self.client, self.keys, self.attempts = client, keys, whole("attempts", attempts)
        self.visibility_ms = ttl_ms_of(visibility, VISIBILITY_MS_MIN, "visibility")
        self.backoff_ms = ttl_ms_of(backoff, 0, "backoff")
        if self.attempts < 1:
            raise InvalidArgument(f"attempts = {attempts}: give 1 or more")

    @property
    def clock(self) -> QueueClock:
        """The client's clock for this queue."""
        return self._shared(0, lambda: QueueClock(self.client, self.keys))

    @property
    def claimer(self) -> Claimer:
        """The client's claimer for this queue and visibility."""
        return self._shared(self.visibility_ms, lambda: Claimer(self.client, self.keys, self.visibility_ms))

    def _shared(self, variant: int, create: Callable[[], Result]) -> Result:
        """Return an object of the client's current process, and create it at first use."""
        shared: dict[object, Result] = self.client._queue_state
        if (key := (self.keys.prefix, variant)) not in shared:
            if len(shared) >= SHARED_MAX:
                del shared[next(iter(shared))]
            shared[key] = create()
        return shared[key]


async def finish_claims(client: ClientBase) -> None:
    """Before `client` closes, try briefly to release the jobs that it has claimed for no caller."""
    if claimers := [each for each in client._queue_state.values() if isinstance(each, Claimer)]:
        await asyncio.wait([client._exchange.spawn(each.finish()) for each in claimers], timeout=RELEASE_SECONDS)
