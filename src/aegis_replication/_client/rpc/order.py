"""The order of one client's writes to one group: no write overtakes one that its caller has abandoned.

A caller abandons a write by cancelling it, or by getting OutcomeUnknown. A copy of that write may still be on its way,
as on a stalled connection. So later writes wait until the cluster has answered its sequence, after which no copy can
take effect.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Mapping, Sized
from typing import Any

from aegis_replication._client.rpc.calls import Call


class WriteOrder:
    """The calls for which new writes wait. `pending` holds the calls that haven't ended, by their numbers."""

    def __init__(self, pending: Mapping[int, Call]) -> None:
        self._pending = pending
        self.awaited: deque[int] = deque()  # may include calls that have ended
        self.queues: list[Sized] = []  # the writes that wait, by writer

    def first_awaited(self) -> Call | None:
        """Return the oldest awaited call that hasn't ended, or None if writes may be sent."""
        awaited = self.awaited
        while awaited and awaited[0] not in self._pending:
            awaited.popleft()
        return self._pending[awaited[0]] if awaited else None


class WriteFuture(asyncio.Future[bytes]):
    """The future of a write, which reports its cancellation at once.

    A callback would come too late for a program that cancels a task, and writes again without awaiting that task.
    """

    __slots__ = "number", "on_cancelled"
    number: int  # of the call
    on_cancelled: Callable[[int], None]

    def cancel(self, msg: Any = None) -> bool:
        """Cancel the future, and report that if it was pending."""
        is_cancelled = super().cancel(msg)
        if is_cancelled:
            self.on_cancelled(self.number)
        return is_cancelled
