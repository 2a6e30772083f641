"""The calls of one client on their way: connections to nodes, request numbers, answers and deadlines.

An `Exchange` knows neither groups nor leaders. It sends a call to the node that it is told, and tells the call's
`Sender` when the node refused it or was lost.
"""

import asyncio
import os
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final, TypeVar

import msgspec

from aegis_replication._base.forks import belongs_to_parent, in_children
from aegis_replication._base.ids import CATALOG_GROUP, DATA_GROUP, GroupId
from aegis_replication._client.rpc.address_book import AddressBook
from aegis_replication._client.rpc.calls import (
    OPEN_SESSION,
    UNLOGGED,
    Call,
    Declined,
    Refusal,
    Sender,
    final_error,
    refused,
    unanswered,
)
from aegis_replication._client.rpc.links import Connector, Link, Links, ignore_error
from aegis_replication._core.protocol import wire
from aegis_replication.errors import (
    AegisError,
    ChangeRefused,
    InvalidArgument,
    LimitExceeded,
    OutcomeUnknown,
    Overloaded,
    Refused,
    Unavailable,
)

T = TypeVar("T")

CALLS_MAX: Final = 100_000
"""So many calls may wait in one client; the next is refused with Overloaded."""

ASK_SECONDS: Final = 1.0  # within which a node has to answer a question for its status, plus time for the distance
CHECK_SECONDS: Final = 0.5  # between two looks for silent nodes, while calls wait
SILENT_SECONDS: Final = 1.0  # after which a node that owes an answer is asked for a sign of life ...
LOST_SECONDS: Final = 2.0  # ... and after so many more its connection is given up

_KEEPALIVE: Final = 0  # the request number of a question whose answer only shows that the node is alive


class Exchange:
    """Sends the calls of one client, matches answers to them, and ends each exactly once.

    Belongs to the event loop of its first call.
    """

    def __init__(self, connector: Connector, addresses: AddressBook) -> None:
        self.addresses = addresses
        self.endpoints = addresses.endpoints
        self.senders: list[Sender] = []  # told when a connection is lost
        self.calls: dict[int, Call] = {}  # all that have not ended, by number, the oldest first
        self.links = Links(connector, self.calls, self._on_replies, self._on_lost)
        self.consistency_level = ""  # of calls that name none, as the nodes are configured; "" until one has said it
        self.session_prefix = b""  # with which the sessions of this client's user begin, once a node has said it
        self.is_closed = False
        self.loop: asyncio.AbstractEventLoop
        self.has_loop = False  # whether a call of this process has set `loop`
        self._tasks: set[asyncio.Task[Any]] = set()
        self._next_number = 1
        self._refusal: Refusal | None = None  # makes the error of every call, while the client can't be used
        self._after_ended: dict[Callable[[], None], None] = {}  # each is called once, after the next calls have ended
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = 0.0
        in_children(self, Exchange._on_forked)

    def _on_forked(self) -> None:
        """Refuse all calls in a forked child: the connections belong to its parent."""
        self._refusal = partial(belongs_to_parent, os.getppid())
        self.has_loop = False

    def spawn(self, work: Coroutine[Any, Any, T]) -> "asyncio.Task[T]":
        """Run `work` in a background task that `close` cancels. A caller's task must not await the result."""
        task = self.loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    # --- one call ---

    def check_usable(self) -> asyncio.AbstractEventLoop:
        """Return the running event loop. Raises an AegisError if the client can't be used, or not on this loop."""
        if self._refusal is not None:
            raise self._refusal()
        running = asyncio.get_running_loop()
        if not self.has_loop:
            self.loop = running
            self.has_loop = True
        elif self.loop is not running:
            raise InvalidArgument("this client was used on another event loop before: make one for each loop")
        if self.is_closed:
            raise Unavailable("this client is closed: make a new one")
        return running

    def new_call(
        self, sender: Sender | None, kind: int, asked: Any, body: bytes, timeout: float, *, is_internal: bool = False
    ) -> Call:
        """Return a call that ends within `timeout` seconds, whether it is sent or not.

        Raises Unavailable when the client is closed, and Overloaded when too many calls wait. Calls that the client
        makes by itself (`is_internal`) are not counted: without them the others could not go on.
        """
        running = self.check_usable()
        if len(self.calls) >= CALLS_MAX and not is_internal:
            raise Overloaded(f"{CALLS_MAX:,} calls wait in this client already: send again later")
        now = running.time()
        number = self._next_number
        self._next_number = number + 1
        self.calls[number] = call = Call(number, sender, kind, asked, body, now, now + timeout, running.create_future())
        if self._timer is None or call.deadline < self._timer_due:
            self._set_timer(min(call.deadline, now + CHECK_SECONDS))
        return call

    def send(self, call: Call, link: Link, group: GroupId, generation: bytes = b"") -> None:
        """Send a call to the node behind `link`; end it instead if its caller has given up.

        `generation` is that of a shard, which stands before the body of its commands and queries.
        """
        if call.future.done():
            self.end(call)
            return
        if call.is_unsure and call.asked is OPEN_SESSION:
            self.fail(call, unanswered(call, "its answer was lost"))
            return
        kind = wire.REQUESTS[call.kind]
        if kind.feature and not (hello := link.connection.hello).features & kind.feature.bit:
            why = f"{hello.node} runs a program that knows no {kind.feature.name}: upgrade it first"
            self.fail(call, ChangeRefused(why))
            return
        call.link = link
        sender = call.sender
        if sender is not None and not sender.leader_timeout.timed_call:
            sender.leader_timeout.start_timing(call.number, self.loop.time())
        body = generation + call.body if generation and kind.route == "machine" else call.body
        try:
            link.connection.send(wire.encode_request(call.kind, group, call.number, body))
        except LimitExceeded as error:
            call.link = None
            self.fail(call, refused(call, error))

    def end(self, call: Call) -> None:
        """Forget a call whose caller doesn't wait any more."""
        if self.calls.pop(call.number, None) is not None and call.session is not None:
            call.session.on_answered(call.sequence)

    def fail(self, call: Call, error: Exception) -> None:
        """End a call with an error."""
        if call.on_unknown is not None and isinstance(error, OutcomeUnknown) and not call.future.done():
            call.on_unknown(call, error)
        self.end(call)
        if not call.future.done():
            call.future.set_exception(error)

    def call_after_ended(self, function: Callable[[], None]) -> None:
        """Call `function` once, as soon as further calls have ended and so made room for others."""
        self._after_ended[function] = None

    def _on_calls_ended(self) -> None:
        """Call the functions of `call_after_ended`."""
        functions, self._after_ended = self._after_ended, {}
        for function in functions:
            function()

    # --- calls on one connection ---

    def oldest_call(self, link: Link, sender: Sender) -> Call | None:
        """Return the oldest call of `sender` whose answer the node behind `link` owes."""
        return next((call for call in self.calls.values() if call.link is link and call.sender is sender), None)

    def has_calls(self, sender: Sender) -> bool:
        """Whether any call of `sender` has not ended."""
        return any(call.sender is sender for call in self.calls.values())

    def recall(self, link: Link, sender: Sender) -> list[Call]:
        """Take back the calls of `sender` that are on their way by `link`, to send them by another; return them.

        They may have arrived all the same.
        """
        recalled = [call for call in self.calls.values() if call.link is link and call.sender is sender]
        for call in recalled:
            call.link = None
            if call.is_changing:
                call.is_unsure = True
        return recalled

    # --- answers ---

    def _on_replies(self, link: Link, packets: Sequence[bytes]) -> None:
        """Match the replies that one read brought to their calls."""
        calls = self.calls
        link.heard_at = now = self.loop.time()
        link.asked_at = None
        answered: Sender | None = None
        for packet in packets:
            number, status, body = wire.decode_reply(packet)
            call = calls.get(number)
            if call is None or call.link is not link:
                if number == wire.ORIGIN_NOTICE:
                    self.links.on_origin_notice(link, body)
                continue  # it has ended, or was sent to another node since
            sender = call.sender
            if sender is not None and number == sender.leader_timeout.timed_call:
                sender.leader_timeout.end_timing(now)
            if status != wire.OK:
                self._on_refusal(call, link, status, body)
                continue
            if sender is not None:
                if sender is not answered:
                    answered = sender
                    sender.on_answered(now)
                if call.backpressure is not None:
                    sender.on_capacity()
            del calls[number]
            if call.session is not None:
                call.session.on_answered(call.sequence)
            if not call.future.done():
                call.future.set_result(body)
        if self._after_ended:
            self._on_calls_ended()

    def _on_refusal(self, call: Call, link: Link, status: int, body: bytes) -> None:
        """End a call if sending it again is of no use; else leave it to its sender."""
        error = final_error(status, body)
        call.link = None
        if error is not None:
            self.fail(call, refused(call, error) if status in UNLOGGED else error)
        elif call.sender is not None:
            call.sender.on_refused(call, link, status, body)
        else:
            self.fail(call, Declined(link, status, body))

    def _on_lost(self, link: Link, reason: str) -> None:
        """Forget a connection that has ended. Calls that were on their way by it may have arrived."""
        self.links.forget(link)
        for call in [*self.calls.values()]:
            if call.link is link and call.sender is None:
                self.fail(call, Unavailable(reason))
        for sender in self.senders:
            sender.on_lost(link, reason)

    # --- what nodes say of themselves ---

    def ask_seconds(self, address: str) -> float:
        """Return the time within which the node at `address` has to answer a simple question."""
        return ASK_SECONDS + self.links.travel_seconds(address)

    async def ask_node(
        self,
        address: str,
        kind: int,
        group: GroupId,
        body: bytes,
        what: str,
        timeout: float | None = None,
        *,
        allow_unverified: bool = False,
    ) -> tuple[Link, bytes]:
        """Ask the node at `address` once for `what`; return the connection to it, and the body of its answer.

        Raises Unavailable, also in the form Declined; DeadlineExceeded, Refused or ProtocolError.
        """
        timeout = self.ask_seconds(address) if timeout is None else timeout
        call = self.new_call(None, kind, f"{what} of {address}", body, timeout, is_internal=True)
        try:
            link = await self.links.get(address, timeout, allow_unverified=allow_unverified)
            self.send(call, link, group)
            return link, await call.future
        finally:
            self.end(call)
            ignore_error(call.future)

    async def ask_status(
        self, address: str, timeout: float | None = None, *, allow_unverified: bool = False
    ) -> tuple[Link, dict[str, Any]]:
        """Return the connection to the node at `address`, and the node's status. Raises what `ask_node` raises.

        The cluster's default level and the addresses of its nodes are noted.
        """
        link, body = await self.ask_node(
            address, wire.STATUS, DATA_GROUP, b"", "status", timeout, allow_unverified=allow_unverified
        )
        report: dict[str, Any] = msgspec.msgpack.decode(body)
        if self.links.has(link) and not link.is_unverified:
            self.consistency_level = report.get("consistency_level", "quorum")
            home = CATALOG_GROUP if self.links.is_sharded else DATA_GROUP
            self.addresses.note_status(report, home, self.links.addresses().values())
        return link, report

    async def learn_consistency_level(self, timeout: float) -> str:
        """Return the level of calls that name none, as the first node says that answers; "quorum" if none does."""
        await self._until_one_succeeds(lambda at: self.ask_status(at, min(timeout, self.ask_seconds(at))))
        return self.consistency_level or "quorum"

    async def wait_connected(self, timeout: float) -> None:
        """Wait until some node is connected, every attempt has failed, or `timeout` seconds have passed."""
        if not self.links.all():
            await self._until_one_succeeds(partial(self.links.get, timeout=timeout))

    async def _until_one_succeeds(self, ask: Callable[[str], Coroutine[Any, Any, Any]]) -> None:
        """Run `ask` for all endpoints at once, until one has succeeded or all have failed."""
        self.check_usable()
        asking = {self.spawn(ask(address)) for address in self.endpoints}
        for task in asking:
            task.add_done_callback(ignore_error)
        try:
            while asking:
                done, asking = await asyncio.wait(asking, return_when=asyncio.FIRST_COMPLETED)
                if any(not task.cancelled() and task.exception() is None for task in done):
                    return
        finally:
            for task in asking:
                task.cancel()

    # --- time ---

    def _set_timer(self, due: float) -> None:
        """Have `_on_timer` called at `due`, and no earlier."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer_due = due
        self._timer = self.loop.call_at(due, self._on_timer)

    def _on_timer(self) -> None:
        """End the calls that are due, look for silent nodes, and set the timer for the next of either."""
        self._timer = None
        now = self.loop.time()
        due = [call for call in self.calls.values() if call.deadline <= now]
        for call in due:
            self.fail(call, self._timeout_error(call))
        if due:
            self._on_calls_ended()
        for link in dict.fromkeys(call.link for call in self.calls.values() if call.sender is not None):
            if link is not None:
                self._check_alive(link, now)
        if self.calls:
            self._set_timer(min(now + CHECK_SECONDS, *(call.deadline for call in self.calls.values())))

    def _timeout_error(self, call: Call) -> AegisError:
        """Return the error of a call whose time is up. If another cluster has replaced the client's, it is Refused."""
        error = unanswered(call, "timed out")
        is_callers = call.sender is not None and call.asked is not OPEN_SESSION
        if is_callers and isinstance(error, Unavailable) and (why := self.links.replacement):
            return Refused(f"{call.what}: {why}")
        return error

    def _check_alive(self, link: Link, now: float) -> None:
        """Ask a node that owes an answer for a sign of life, or give it up: a stopped process keeps its connections."""
        if link.asked_at is None:
            if now - link.heard_at >= SILENT_SECONDS:
                link.asked_at = now
                link.connection.send(wire.encode_request(wire.STATUS, DATA_GROUP, _KEEPALIVE, b""))
        elif now - link.asked_at >= LOST_SECONDS:
            self.links.drop(link, f"{link.address} gave no sign of life for {now - link.heard_at:.1f} s")

    # --- the end ---

    def refuse(self, refusal: Refusal | None) -> None:
        """Fail all calls with the error that `refusal` makes, those that wait and those to come; None: take calls."""
        self._refusal = refusal
        if refusal is None:
            return
        for sender in self.senders:
            sender.stop()
        for call in [*self.calls.values()]:
            self.fail(call, refused(call, refusal()))

    def close(self) -> None:
        """End all calls, tasks and connections. Writes on their way have an unknown outcome, others no effect."""
        was_open, self.is_closed = not self.is_closed, True
        if not (was_open and self.has_loop):
            return
        if not self.loop.is_closed():
            if self._timer is not None:
                self._timer.cancel()
            for sender in self.senders:
                sender.close()
            for task in self._tasks:
                task.cancel()
            for call in [*self.calls.values()]:
                self.fail(call, unanswered(call, "the client was closed"))
        self.links.close()

    async def wait_closed(self) -> None:
        """Wait until the tasks and connections that `close` has stopped have ended."""
        if self._tasks:
            await asyncio.wait(self._tasks)
        await self.links.wait_closed()
