"""The Claim requests that the callers of `get` in one client share."""

import asyncio
import logging
from collections import deque
from collections.abc import Coroutine, Iterable, Sequence
from contextlib import nullcontext
from contextvars import Context
from functools import partial
from math import ceil, inf
from typing import Any, Final, NamedTuple, TypeGuard

from msgspec.structs import replace

from aegis_replication._base.asyncio_tools import ignore_error
from aegis_replication._client.arguments import deadline_in
from aegis_replication._client.closing import RELEASE_SECONDS as RELEASE_SECONDS
from aegis_replication._client.dispatcher import Dispatcher
from aegis_replication._client.queues.layout import QueueKeys, parse, span_of
from aegis_replication._client.rpc.calls import LOOK_MS, Call, ShardSplit
from aegis_replication._client.rpc.router import Router
from aegis_replication._client.rpc.timeouts import RETRY_SECONDS
from aegis_replication._client.sharding.topology import Topology
from aegis_replication.errors import AegisError, DeadlineExceeded, OutcomeUnknown, Retryable, Unavailable, Unusable
from aegis_replication.shard.map import Shard
from aegis_replication.state_machine.commands import CompareAndSet, KeyValue, Stats
from aegis_replication.state_machine.coordination import WAIT_MS_MAX
from aegis_replication.state_machine.queue_layout import JOBS_PER_CLAIM_MAX, Claim, Claimed

REQUEST_SECONDS_MIN: Final = 0.5  # a shorter timeout limits only the wait, so that it can get a job that is due
_CLOSED: Final = "this client is closed: create a new one"
OUTAGE: Final = (Retryable, DeadlineExceeded, OutcomeUnknown)

log = logging.getLogger("aegis.queue")


class Delivery(NamedTuple):
    """A job that `claimer` has claimed. The claim began after the loop's time `requested_at`."""

    job: KeyValue
    requested_at: float
    received_at: float
    claimer: Claimer


class ClientClosed(Unusable):
    """The client was closed while a caller waited for a job."""


def is_outage(error: BaseException) -> TypeGuard[AegisError]:
    """Return whether a request that has failed with `error` may succeed later."""
    return isinstance(error, OUTAGE) and not isinstance(error, Unusable)


class Claimer:
    """Claims jobs for the waiting callers, and serves those in their order of arrival.

    While there are callers, one task makes sure that each shard of the queue has a Claim that waits for a single job.
    Whenever one lacks it, the task first runs a round, which claims a job for every caller without waiting. Neither
    adds an entry to the log unless it finds a job. Only the withdrawal of a waiting Claim does.
    """

    def __init__(self, dispatcher: Dispatcher, keys: QueueKeys, visibility_ms: int) -> None:
        self._dispatcher, self._keys, self._visibility_ms = dispatcher, keys, visibility_ms
        self._callers: dict[asyncio.Future[Delivery], float] = {}  # with their deadlines
        self._next_round: asyncio.Future[AegisError | None] | None = None  # ends with the outage that it met, if any
        self._server: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()  # makes `_serve` check the state again
        self._shards: Sequence[Shard] = ()  # of the queue, as of the last round
        self._waits: dict[Shard, asyncio.Task[None]] = {}
        self._held: dict[Shard, tuple[Call, Router]] = {}  # the requests of `_waits`, until they are withdrawn
        self._releases: set[asyncio.Task[None]] = set()
        self._outage_began_at: float | None = None
        self._offered: deque[Delivery] = deque()  # for the next callers

    async def get(self, seconds: float | None) -> Delivery | None:
        """Return a claimed job, or None after `seconds`. With 0, try once, and raise the error of an outage."""
        loop = self._dispatcher.exchange.check_usable()
        if self._dispatcher.queues.held_jobs.is_closing:
            raise ClientClosed(_CLOSED)
        if self._offered:
            return self._offered.popleft()
        caller: asyncio.Future[Delivery] = loop.create_future()
        self._callers[caller] = inf if seconds is None else loop.time() + seconds
        try:
            self._wake_server()
            if seconds is None:
                return await caller
            # A caller with a timeout may get None only if a round has found no job after this call began.
            first_round = self._next_round = self._next_round or loop.create_future()
            either: list[asyncio.Future[Any]] = [caller, first_round]
            limit = max(seconds, REQUEST_SECONDS_MIN) if seconds else None
            await asyncio.wait(either, timeout=limit, return_when=asyncio.FIRST_COMPLETED)
            if not caller.done() and (left := self._callers[caller] - loop.time()) > 0:
                await asyncio.wait([caller], timeout=left)
            if not caller.done():
                self._callers[caller] = -inf  # a timer can fire early
            if not caller.done() and not seconds and (outage := first_round.result()):
                raise outage
            return caller.result() if caller.done() else None
        except asyncio.CancelledError:
            if caller.done() and not caller.cancelled() and not caller.exception():
                self.deliver([caller.result()])
            raise
        finally:
            is_early = self._callers.pop(caller, inf) > loop.time()  # otherwise the waits end by themselves
            if is_early and not self._callers:
                self._withdraw()

    async def finish(self) -> None:
        """Before the client closes, fail the callers, and withdraw the claims that wait for them."""
        self._fail(ClientClosed(_CLOSED))
        self._withdraw()
        if self._server is not None:
            await asyncio.wait([self._server, *self._waits.values()])

    def offer(self, delivery: Delivery) -> None:
        """Give the next caller a job that needs no release, because it is hidden without an attempt."""
        if any(not caller.done() for caller in self._callers):
            self.deliver([delivery])
        else:
            self._offered.append(delivery)

    async def wait_idle(self) -> None:
        """Wait until the claims of the callers that have left are answered, and their jobs are released."""
        while tasks := [each for each in (self._server, *self._waits.values()) if each and not each.done()]:
            await asyncio.wait(tasks)
        while self._releases:
            await asyncio.wait(self._releases)

    def release_later(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `work`, which returns a job, before the next round and before the client closes."""
        self._releases.add(task := self._spawn(work))
        self._dispatcher.queues.held_jobs.add_write(task, self._dispatcher.timeout)
        task.add_done_callback(self._releases.discard)
        task.add_done_callback(ignore_error)  # the claim lapses
        return task

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `work` until the client closes, outside the transactions and leases of the current caller."""
        task = Context().run(self._dispatcher.exchange.spawn, work)
        task.add_done_callback(lambda task: self._fail(ClientClosed(_CLOSED)) if task.cancelled() else None)
        return task

    def _seconds_left(self) -> float:
        """Return the time until the last caller's deadline, which is not positive if nobody is going to wait."""
        return max(self._callers.values(), default=-inf) - asyncio.get_running_loop().time()

    def _wake_server(self) -> None:
        """Make `_serve` check the state, and start it unless it is running."""
        self._changed.set()
        if self._server is None or self._server.done():
            self._server = self._spawn(self._serve())

    async def _serve(self) -> None:
        """Run a round whenever one is requested, the last one has met an outage, or a shard has no waiting claim."""
        outage = None
        while self._next_round is not None or self._seconds_left() > 0:
            is_waiting_everywhere = self._shards and all(shard in self._waits for shard in self._shards)
            if is_waiting_everywhere and self._next_round is None and outage is None:
                self._changed.clear()
                await self._changed.wait()
                continue
            requested, self._next_round = self._next_round, None
            outage = await self._try_round()
            if requested is not None:
                requested.set_result(outage)
            if outage and self._seconds_left() > 0:
                await asyncio.sleep(RETRY_SECONDS)

    async def _try_round(self) -> AegisError | None:
        """Run a round, and return the outage that it has met. Any other error is raised in the callers."""
        outage = None
        try:
            await self._round()
        except Exception as error:
            if not is_outage(error):
                self._fail(error)
                return None
            outage = Unavailable(f"{error.what}: {error.why}") if isinstance(error, OutcomeUnknown) else error
        self._note_outage(outage)
        return outage

    def _note_outage(self, error: AegisError | None) -> None:
        """Log the first round that has failed while callers wait, and the first that succeeds after it."""
        if error is None and self._outage_began_at is not None:
            seconds, self._outage_began_at = deadline_in(0) - self._outage_began_at, None
            log.warning("%s: the cluster answers again, %.0f s after the last warning", self._keys.label, seconds)
        elif error is not None and self._outage_began_at is None and self._seconds_left() > 0:
            self._outage_began_at = deadline_in(0)
            advice = "; no node has answered yet, so check the address" if self._dispatcher.key_router is None else ""
            log.warning("%s: waiting for the cluster%s: %s", self._keys.label, advice, error)

    async def _round(self) -> None:
        """Claim the available jobs for the callers, in key order, and begin to wait if there are too few."""
        if self._releases:
            await asyncio.wait(self._releases)
        topology = await self._dispatcher.topology(self._keys.label)
        shards = deque(topology.shards(span_of(self._keys.jobs)))
        try:
            while shards and self._callers:
                shard = shards.popleft()
                try:
                    if await self._look(topology, shard) or await self._look_after_read(topology, shard):
                        shards.appendleft(shard)
                except ShardSplit:
                    shards.extendleft(reversed(await topology.parts(shard, span_of(self._keys.jobs))))
        finally:
            self._shards = topology.shards(span_of(self._keys.jobs))
            for shard in self._shards:
                if shard not in self._waits and self._seconds_left() > 0 and not topology.exchange.is_closed:
                    self._waits[shard] = self._spawn(self._wait(topology, shard))
                    self._waits[shard].add_done_callback(partial(self._on_wait_ended, shard))

    async def _look(self, topology: Topology, shard: Shard) -> bool:
        """Claim the available jobs of `shard` for the callers, and return whether there were any."""
        if not self._callers:
            return False
        count = max(len(self._callers) - (shard in self._held), 1)  # a claim for no job would be logged
        return await self._claim(topology, shard, min(count, JOBS_PER_CLAIM_MAX), LOOK_MS)

    async def _look_after_read(self, topology: Topology, shard: Shard) -> bool:
        """Do as `_look` once a read has confirmed the leader. One that is cut off or deposed also finds no job."""
        await topology.group(shard).send_query(Stats(), topology.seconds, topology.name)
        return await self._look(topology, shard)

    async def _wait(self, topology: Topology, shard: Shard) -> None:
        """Wait in `shard` until it has a job, or the callers' time is up. A round finds and handles any error again."""
        try:
            while (left := self._seconds_left()) > 0:
                earliest = deadline_in(min(left, RETRY_SECONDS))  # the leader doesn't hold every claim
                if await self._claim(topology, shard, 1, ceil(min(left * 1000, WAIT_MS_MAX))):
                    break
                if self._callers:
                    await asyncio.sleep(earliest - deadline_in(0))
        except AegisError:
            await asyncio.sleep(RETRY_SECONDS)

    def _on_wait_ended(self, shard: Shard, _: object) -> None:
        """Record that `shard` has no waiting claim."""
        del self._waits[shard]
        self._changed.set()

    async def _claim(self, topology: Topology, shard: Shard, count: int, wait_ms: int) -> bool:
        """Claim up to `count` jobs in `shard`, deliver them, and return whether there were any."""
        start, end = self._keys.jobs, self._keys.jobs[:-1] + b"0"
        if topology.layout.map.strategy == "range":
            start, end = max(start, shard.start), min(end, shard.end or end)
        claim, group = Claim(self._keys.jobs, start, end, count, self._visibility_ms, wait_ms), topology.group(shard)
        seconds = topology.seconds + 2 * wait_ms / 1000  # a new leader begins the wait anew
        requested_at, is_held = deadline_in(0), wait_ms > LOOK_MS
        with group.spare_writer() if is_held else nullcontext(group.writer) as writer:
            call = writer.write(claim, seconds, topology.name)
            if is_held:
                self._held[shard] = call, group.router
            try:
                reply = await call.future
            except asyncio.CancelledError:
                await self._abandon(call, requested_at)
                raise
            finally:
                if is_held:
                    self._held.pop(shard, None)
        return self._take_reply(reply, requested_at)

    def _take_reply(self, reply: bytes, requested_at: float) -> bool:
        """Deliver the jobs of a claim, and return whether there were any."""
        claimed: Claimed = Claim.decode_result(reply)
        received_at = deadline_in(0)
        self.deliver([Delivery(job, requested_at, received_at, self) for job in claimed.jobs])
        return bool(claimed.jobs)

    async def _abandon(self, call: Call, requested_at: float) -> None:
        """Withdraw a claim whose task was cancelled, and release its jobs.

        At its end, `asyncio.run` cancels all tasks at once. The claim would otherwise take the job that a cancelled
        worker returns.
        """
        if self._dispatcher.exchange.is_closed:
            return
        if call.future.cancelled():
            call.future = asyncio.get_running_loop().create_future()
        call.future.add_done_callback(ignore_error)
        self._fail(ClientClosed(_CLOSED))
        self._withdraw()
        await asyncio.wait([call.future], timeout=RELEASE_SECONDS)
        if call.future.done() and not (call.future.cancelled() or call.future.exception()):
            self._take_reply(call.future.result(), requested_at)
        if self._releases:
            await asyncio.wait(self._releases, timeout=RELEASE_SECONDS)

    def _withdraw(self) -> None:
        """End the waiting claims: send each again with a count of 0. Its session applies only the first to arrive."""
        while self._held:
            _, (call, router) = self._held.popitem()
            call.request = replace(call.request, count=0, wait_ms=0)
            call.encode_again()
            if call.link is not None and not call.future.done():
                router.send(call)

    def deliver(self, deliveries: Iterable[Delivery]) -> None:
        """Give each job to the next caller, or release it if there is none. A running job gets its own new claim."""
        for delivery in deliveries:
            if (running := self._dispatcher.queues.held_jobs.by_key.get(delivery.job.key)) and not running._is_lost:
                running._redelivery = delivery
            elif caller := next((each for each in self._callers if not each.done()), None):
                del self._callers[caller]
                caller.set_result(delivery)
            elif not self._dispatcher.exchange.is_closed:
                self.release_later(self._release(delivery.job))

    async def _release(self, job: KeyValue) -> None:
        """Undo the claim of `job`, including its attempt. If that fails, the claim lapses."""
        attempt, body = parse(job)
        undo = CompareAndSet(job.key, body.stored(attempt - 1), None, job.version)
        await self._dispatcher.write(undo, "quorum", None)

    def _fail(self, error: Exception) -> None:
        """Raise `error` in all callers."""
        callers, self._callers = self._callers, {}
        for caller in callers:
            if not caller.done():
                caller.set_exception(error)
