"""A streaming call, independent of gRPC and JSON."""

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import NamedTuple

from aegis_replication._gateway.schema import Proto


class Stream(NamedTuple):
    """Both directions of a call. `send` waits while the caller doesn't read, and allows one sender at a time."""

    requests: AsyncIterator[Proto]
    send: Callable[[Proto], Awaitable[None]]
    requires_leader: bool = False  # whether the stream ends when the cluster has no leader
