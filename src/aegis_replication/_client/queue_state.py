"""The state that a client's queues share. It lies outside `queues`, which a client imports only at first use."""

from typing import Protocol
from weakref import WeakValueDictionary

from aegis_replication._client.held_jobs import HeldJobs


class Finishing(Protocol):
    """A claimer, as a closing client uses it."""

    async def finish(self) -> None: ...


class QueueState[ClockT, ClaimerT: Finishing]:
    """The clocks, claimers and jobs of one client in one process."""

    def __init__(self) -> None:
        self.clocks: dict[bytes, ClockT] = {}  # by prefix, the least recently used first
        # By prefix and visibility. Their callers and tasks keep them alive.
        self.claimers: WeakValueDictionary[tuple[bytes, int], ClaimerT] = WeakValueDictionary()
        self.held_jobs = HeldJobs()
