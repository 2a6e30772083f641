"""The interface between a replica and the services that answer its administrative requests."""

from collections.abc import Sequence
from typing import Protocol

from aegis_replication._core.protocol.replies import Caller, Reply


class Service(Protocol):
    """Handles one kind of request on a group's leader. A request may stay pending, for example until a commit."""

    def on_request(self, body: bytes, caller: Caller, now_ms: float, replies: list[Reply]) -> None:
        """Answer a request or keep it pending. May raise InvalidArgument, which the replica sends to the caller."""

    def poll(self, now_ms: float, replies: list[Reply]) -> bool:
        """Answer the requests that have completed, and return whether any are still pending.

        The replica calls this method after it has applied entries. After False, polling stops until the next request.
        """

    def fail_pending(self, replies: list[Reply]) -> Sequence[Caller]:
        """End all pending requests, because the replica no longer leads.

        Answers the requests that may have had an effect. Returns the other callers, which the replica redirects.
        """
