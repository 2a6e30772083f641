"""Backpressure for large client requests: a node reads a limited number of bytes, and the rest waits unread.

A leader that reads more large writes than it can replicate has to refuse some, and clients resend them. The wasted work
delays its heartbeats.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Final, Protocol

from aegis_replication._core.protocol.wire import LENGTH, REPLY_HEAD, Request

LARGE_BYTES: Final = 64 * 1024  # a request above this waits for its turn
TURN_BYTES: Final = 2 * 1024 * 1024  # after so many bytes of large requests the node takes a turn before more is read
KEEPALIVE_SECONDS: Final = 0.4  # between keepalives for clients whose large requests take their time


class Reader(Protocol):
    """The connection interface that backpressure uses."""

    def update_backpressure(self) -> None:
        """Stop reading or continue, as `ClientShare.must_wait` says now."""

    def send_keepalive(self) -> None:
        """Send a keepalive to a client that is waiting for a reply."""


class LargeRequests:
    """The large requests of all clients of one port. They are read first come, first served."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max  # that may be in progress
        self.under_way = 0  # bytes of large requests that are read or not answered yet
        self.arriving: set[ClientShare] = set()  # whose large request is coming in
        self.overdue: dict[ClientShare, int] = {}  # those of them that were given more time, with their full sizes
        self.is_reading_paused = False  # nothing more is read of these until the node has taken a turn
        self.keepalive_clients: set[ClientShare] = set()  # whose clients wait for an answer, and get keepalives
        self._queue: deque[tuple[ClientShare, int]] = deque()  # who waits, with the size of the next request
        self._turn_bytes = 0  # read of large requests since the last rest
        self._keepalive_timer: asyncio.TimerHandle | None = None

    def begin(self, share: ClientShare, size: int) -> bool:
        """Count a request of `size` bytes and return True if it may be read now. Else `share.on_turn` is called later.

        One request may always be read, however large it is. A `size` of 0 waits for what was read already.
        """
        if self._queue or not self._has_capacity(size):
            self._queue.append((share, size))
            return False
        self.under_way += size
        return True

    def count(self, difference: int) -> None:
        """Correct the bytes in progress. If there are fewer now, others get their turn."""
        self.under_way += difference
        assert self.under_way >= 0, f"{self.under_way} bytes of large requests are under way"
        while self._queue and self._has_capacity(self._queue[0][1]):
            share, size = self._queue.popleft()
            self.under_way += size
            share.on_turn(size)

    def remove_waiter(self, share: ClientShare) -> None:
        """Forget a connection that waits and has ended."""
        self._queue = deque(each for each in self._queue if each[0] is not share)
        self.count(0)

    def _has_capacity(self, size: int) -> bool:
        """Return whether a request of `size` bytes may be read now."""
        return not self.under_way or self.under_way + size <= self.bytes_max

    def on_bytes_read(self, count: int) -> None:
        """After many bytes, pause reading for one turn of the event loop, so that heartbeats are not delayed.

        One turn would read from every client whose socket is full, and some loops read each of them until it is empty.
        """
        self._turn_bytes += count
        if self._turn_bytes >= TURN_BYTES and not self.is_reading_paused:
            self.is_reading_paused = True
            asyncio.get_running_loop().call_soon(self._resume_reading)
            for share in self.arriving:
                share.connection.update_backpressure()

    def _resume_reading(self) -> None:
        """Read on, since the node has taken its turn."""
        self.is_reading_paused, self._turn_bytes = False, 0
        for share in self.arriving:
            share.connection.update_backpressure()

    def send_keepalives_to(self, share: ClientShare) -> None:
        """Send a client keepalives until its large requests are answered.

        Without them it would take this node for lost, look for another leader, and send everything again.
        """
        self.keepalive_clients.add(share)
        if self._keepalive_timer is None:
            self._keepalive_timer = asyncio.get_running_loop().call_later(KEEPALIVE_SECONDS, self.send_keepalives)

    def send_keepalives(self) -> None:
        """Send the keepalives that are due."""
        self._keepalive_timer = None
        awaiting, self.keepalive_clients = self.keepalive_clients, set()
        for share in awaiting:
            if share.has_pending:
                share.connection.send_keepalive()
                self.send_keepalives_to(share)

    def stop(self) -> None:
        """Send no more keepalives."""
        if self._keepalive_timer is not None:
            self._keepalive_timer.cancel()


class ClientShare:
    """The large requests of one client's connection."""

    __slots__ = ("_port_requests", "arriving", "connection", "is_waiting", "unanswered_sizes")

    def __init__(self, all_requests: LargeRequests, connection: Reader) -> None:
        self._port_requests = all_requests
        self.connection = connection
        self.unanswered_sizes: dict[int, int] = {}  # bytes of those that were read, by the request's number
        self.arriving = 0  # bytes that are counted for the one that is coming in; 0: there is none
        self.is_waiting = False  # the next one must not be read yet

    @property
    def has_pending(self) -> bool:
        """Whether the client waits for a large request of its own."""
        return bool(self.unanswered_sizes or self.arriving or self.is_waiting)

    @property
    def must_wait(self) -> bool:
        """Whether nothing may be read from the connection now."""
        return self.is_waiting or (bool(self.arriving) and self._port_requests.is_reading_paused)

    def on_requests(self, requests: Sequence[Request], following: int) -> None:
        """Count the large ones of the `requests` that were read, and read the next large one when it has its turn.

        `following` is the size of the large request that has begun to come in after them; 0 if there is none.
        """
        came = 0
        for _, _, number, body in requests:
            if len(body) > LARGE_BYTES:
                self.unanswered_sizes[number] = self.unanswered_sizes.get(number, 0) + len(body)
                came += len(body)
        everyone = self._port_requests
        everyone.count(came - self.arriving)
        self._set_arriving_bytes(0)
        if following or everyone.under_way > everyone.bytes_max:
            if everyone.begin(self, following):
                self._set_arriving_bytes(following)
            else:
                self.is_waiting = True
        self.connection.update_backpressure()
        if self.has_pending:
            everyone.send_keepalives_to(self)

    def on_turn(self, size: int) -> None:
        """Read the next large request, of `size` bytes."""
        self.is_waiting = False
        self._set_arriving_bytes(size)
        self.connection.update_backpressure()

    def on_replies(self, packets: bytes) -> None:
        """Release the capacity of the large requests that these replies answer."""
        freed = position = 0
        while position < len(packets):
            size, _, request, _ = REPLY_HEAD.unpack_from(packets, position)
            freed += self.unanswered_sizes.pop(request, 0)
            position += LENGTH.size + size
        if freed:
            self._port_requests.count(-freed)

    def shrink_reservation(self, count: int) -> None:
        """Reserve only the `count` received bytes of a slow request, so that other requests need not wait."""
        freed = self.arriving - count
        self.arriving = count
        self._port_requests.count(-freed)

    def reserve_as_overdue(self, size: int) -> bool:
        """Move the arriving request of `size` bytes to a second budget, and return whether it fits there.

        It may take minutes, for which the requests of faster clients must not wait.
        """
        overdue = self._port_requests.overdue
        if self.arriving and self not in overdue:
            if overdue and sum(overdue.values()) + size > self._port_requests.bytes_max:
                return False
            overdue[self] = size
            self.shrink_reservation(1)  # 0 would mean that nothing arrives
        return True

    def end(self) -> None:
        """Release all capacity, because the connection has ended."""
        if self.is_waiting:
            self._port_requests.remove_waiter(self)
        self._port_requests.count(-self.arriving - sum(self.unanswered_sizes.values()))
        self.unanswered_sizes, self.is_waiting = {}, False
        self._set_arriving_bytes(0)

    def _set_arriving_bytes(self, size: int) -> None:
        """Note that `size` bytes of a large request are coming in; 0: none are."""
        self.arriving = size
        self._port_requests.overdue.pop(self, None)
        if size:
            self._port_requests.arriving.add(self)
        else:
            self._port_requests.arriving.discard(self)
