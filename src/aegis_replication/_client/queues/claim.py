"""A worker's claim on a job: its receipt, its extension, and the commit that ends it."""

import asyncio
from collections.abc import Callable
from contextvars import Context
from functools import cached_property
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from aegis_replication._base.asyncio_tools import ignore_error
from aegis_replication._base.short_paths import loop_time
from aegis_replication._client.arguments import deadline_in, seconds_until
from aegis_replication._client.outcomes import convert_settled
from aegis_replication._client.queues.claimer import ClientClosed, Delivery, is_outage, log
from aegis_replication._client.queues.layout import Body, parse
from aegis_replication._client.queues.settings import QueueSettings
from aegis_replication._client.rpc.groups import Write
from aegis_replication._client.rpc.levels import QUORUM, READ_OPTIONS
from aegis_replication._client.rpc.timeouts import RETRY_SECONDS
from aegis_replication.errors import AegisError, ClaimLost, LimitExceeded, NotEverywhere, OutcomeUnknown, Unavailable
from aegis_replication.state_machine.commands import Batch, BatchResult, CompareAndSet, Get, Put, Swap

# The parts of a claim after which it is extended: in a block, before `get` returns it, and before a block starts. The
# last two differ, so that a block which follows `get` at once needs no request that could fail.
AGE_IN_BLOCK: Final = 1 / 3
AGE_AT_GET: Final = 1 / 2
AGE_AT_ENTRY: Final = 2 / 3


class JobClaim:
    """The part of Job that holds its claim. The version of the job's key is the receipt, which each write checks."""

    def __init__(self, queue: QueueSettings, delivery: Delivery) -> None:
        self._queue = queue
        self._key = delivery.job.key
        self._version = delivery.job.version
        self.attempt, self._body = parse(delivery.job)
        self.id = self._body.id
        self._is_lost = False
        self._on_lost: Callable[[], object] = bool  # sets the event of a blocking Job
        self._on_over: Callable[[], object] = bool  # called when the claim has ended or is lost
        self._redelivery: Delivery | None = None  # a later claim of this client, which no write has used yet
        self._label = f"job {self.id!r} of {queue.keys.label}"
        self._visibility_ms = queue.visibility_ms
        self._received_at = delivery.received_at
        self._renewed_at = delivery.requested_at  # the claim's present period began no earlier
        self._writing = asyncio.Lock()  # held by each write to the key, since an extension changes the version
        self._unsettled: OutcomeUnknown | None = None  # of an extension
        self._is_bare = False  # whether the size limit has left no room for the record of an extension
        self._last_value = b""  # that an extension has written, or tried to
        self._timer: asyncio.TimerHandle | None = None  # set while the claim is extended in the background
        self._was_entered = False
        self._is_ended = False
        self._letter: tuple[bytes, str] | None = None  # the key and error of the last burial that was prepared

    @cached_property
    def lost(self) -> asyncio.Event:
        """The event that is set when a write finds the job taken over or cancelled."""
        return asyncio.Event()

    @property
    def _is_held(self) -> bool:
        """Whether the claim is being extended, or hasn't run out yet."""
        if self._is_ended or self._is_lost or self._queue.dispatcher.exchange.is_closed:
            return False
        began_at = max(self._received_at, self._renewed_at)  # a claim that has waited began long after its request
        return self._timer is not None or loop_time() < began_at + self._visibility_ms / 1000

    def _is_older_than(self, part: float) -> bool:
        """Return whether more than `part` of the claim may have passed."""
        return self._renewed_at + part * self._visibility_ms / 1000 < loop_time()

    def _lose(self) -> ClaimLost:
        """Record that the receipt is outdated, and return the error of a write that needs it."""
        if self._is_ended:
            return ClaimLost(f"{self._label} was already acknowledged or returned to the queue; nothing was written")
        self._is_lost = True
        self.lost.set()
        self._on_lost()
        self._on_over()
        if self._was_entered:
            advice = "this process has stalled or couldn't reach the cluster for that long: raise visibility="
        else:
            advice = "process it in a with block soon after get(), call extend(), or raise visibility="
        return ClaimLost(
            f"{self._label} was cancelled, or taken over after its claim of {self._visibility_ms / 1000:g} s had "
            f"lapsed; nothing was written. If it has lapsed, {advice}"
        )

    # --- extension ---

    @property
    def _period_seconds(self) -> float:
        """The visibility that paces the extensions. After an outage, other workers wait only for the queue's."""
        return min(self._visibility_ms, self._queue.visibility_ms) / 1000

    def _start_extending(self, earliest: float = 0.0) -> None:
        """Extend the claim in the background from now on, but not before the loop's time `earliest`."""
        self._stop_extending()
        exchange = self._queue.dispatcher.exchange
        due = max(self._renewed_at + AGE_IN_BLOCK * self._period_seconds, earliest)
        self._timer = exchange.loop.call_at(due, lambda: exchange.spawn(self._extend_again()), context=Context())

    def _stop_extending(self) -> None:
        """Begin no further extension in the background."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    async def _extend_again(self) -> None:
        """Extend the claim, and schedule the next extension unless the block or the claim has ended."""
        timer, dispatcher = self._timer, self._queue.dispatcher
        earliest = deadline_in(min(self._period_seconds / 10, RETRY_SECONDS))  # a request may fail at once
        try:
            now_ms, read_at = await self._read_clock(deadline := dispatcher.deadline(None))
            if timer is not None and self._timer is timer:
                await self._extend_from(now_ms, read_at, deadline)
        except AegisError as error:
            if not is_outage(error):
                if not self._is_ended and self._timer is timer:
                    log.warning("the block of %s continues without a claim: %s", self._label, error)
                return
        if timer is not None and self._timer is timer and not dispatcher.exchange.is_closed:
            self._start_extending(earliest)

    async def _extend(self, deadline: float) -> None:
        """Make the claim last for its visibility from now on. Raises ClaimLost."""
        reading = await self._read_clock(deadline)
        # In a task of its own, because a cancelled caller would miss the new receipt, and couldn't return the job.
        extension = self._queue.dispatcher.exchange.spawn(self._extend_from(*reading, deadline))
        extension.add_done_callback(ignore_error)
        await asyncio.wait([extension])
        if extension.cancelled():
            raise ClientClosed(f"{self._label}: the client was closed during its extension")
        extension.result()

    async def _read_clock(self, deadline: float) -> tuple[int, float]:
        """Return the cluster's time, and the loop's time at which it was no later than that."""
        return await self._queue.clock.now_ms(deadline, self._period_seconds / 6), deadline_in(0)

    async def _extend_from(self, now_ms: int, read_at: float, deadline: float) -> None:
        """Write an extension, which also tells operators since when the job has been claimed."""
        since_ms = max(now_ms - int((read_at - self._received_at) * 1000), 1)
        body = replace(self._body, claimed_attempt=self.attempt, claimed_at_ms=since_ms)
        await self._rewrite(body, self.attempt, now_ms + self._visibility_ms, deadline)
        self._renewed_at = read_at

    # --- the receipt ---

    async def _rewrite(self, body: Body, attempt: int, claimed_until_ms: int, deadline: float) -> None:
        """Replace the job's value, and with it the receipt. Raises ClaimLost."""
        await self._acquire(deadline)
        try:
            try:
                await self._swap(body.stored(attempt, claimed_until_ms), deadline)
            except LimitExceeded:
                self._is_bare = True
                await self._swap(body.bare().stored(attempt, claimed_until_ms), deadline)
        except OutcomeUnknown as error:
            self._unsettled = error
            raise
        finally:
            self._writing.release()

    async def _swap(self, value: bytes, deadline: float) -> None:
        """Write `value` if the receipt is current, and keep the new one."""
        self._last_value = value
        while not self._is_ended:
            swap = CompareAndSet(self._key, value, None, self._receipt())
            if done := await self._queue.dispatcher.write(swap, QUORUM, seconds_until(deadline), name=self._label):
                self._version = done.version
                return
            if self._redelivery is None:
                break
        raise self._lose()

    def _receipt(self) -> int:
        """Return the version for the next write. If this client has claimed the job again, adopt that claim."""
        if self._redelivery is not None:
            self._version, self._redelivery = self._redelivery.job.version, None
        return self._version

    async def _acquire(self, deadline: float) -> None:
        """Acquire `_writing`, and make sure that `_version` is the current receipt."""
        if not (self._writing.locked() or self._unsettled):  # the usual case needs no timer
            await self._writing.acquire()
            return
        try:
            async with asyncio.timeout_at(deadline):
                await self._writing.acquire()
                try:
                    if self._unsettled is not None:
                        await self._settle(self._unsettled, deadline)
                        self._unsettled = None
                except BaseException:
                    self._writing.release()
                    raise
        except TimeoutError, OutcomeUnknown:
            raise Unavailable(f"{self._label}: its extension got no reply; nothing was written: try again") from None

    async def _settle(self, extension: OutcomeUnknown, deadline: float) -> None:
        """Adopt the receipt of an `extension` that got no reply, if it was applied. Raises OutcomeUnknown."""
        try:
            settled = await extension.settle(timeout=seconds_until(deadline))
            if settled and settled.result:  # a failed swap reports the version of the new owner
                self._version = settled.result.version
        except OutcomeUnknown as error:
            if error.settler is not None:
                raise
            # The session can't tell any more, as after a long outage. No other worker writes the same value.
            item = await self._queue.dispatcher.read(Get(self._key), READ_OPTIONS[QUORUM], seconds_until(deadline))
            if item is not None and item.value == self._last_value:
                self._version = item.version

    def _note_end(self, batch: Batch) -> None:
        """Record that `batch` has ended the claim, and log if it has made the job a dead letter."""
        self._is_ended = True
        self._on_over()
        if self._letter is not None:
            (key, error), self._letter = self._letter, None
            if any(isinstance(each, Put) and each.key == key for each in batch.operations):
                log.error("%s is now a dead letter, and won't run again until it is retried: %s", self._label, error)


class JobCommit:
    """The CommitHook that deletes the keys of `jobs` with a batch, and raises ClaimLost unless they are claimed."""

    has_writes = True

    def __init__(self, *jobs: JobClaim) -> None:
        self.jobs = [*jobs]

    async def __call__(
        self, write: Write, command: Batch, /, consistency: str | None, timeout: float | None, *, name: str
    ) -> BatchResult:
        deadline, held = self.jobs[0]._queue.dispatcher.deadline(timeout), list[JobClaim]()
        try:
            for job in sorted(self.jobs, key=attrgetter("_key")) if self.jobs[1:] else self.jobs:
                await job._acquire(deadline)
                held.append(job)
            while True:
                deletions = [CompareAndSet(job._key, None, None, job._receipt()) for job in held]
                is_alone = not (deletions[1:] or command.operations or command.conditions)  # a batch would cost more
                batch = deletions[0] if is_alone else Batch((*deletions, *command.operations), command.conditions)
                result = self._note(command, await write(batch, consistency, seconds_until(deadline), name=name))
                if result.succeeded or not any(job._redelivery for job in held):
                    break
        except OutcomeUnknown as error:
            convert_settled(error, lambda settled: self._note(command, settled))
            raise
        except NotEverywhere:  # it is committed
            self._note(command, BatchResult(True))
            raise
        finally:
            for job in held:
                job._writing.release()
        if result.failed is None or (position := result.failed - len(command.conditions)) < 0:
            return result
        if position < len(held):
            raise held[position]._lose()
        return replace(result, failed=result.failed - len(held))

    def _note(self, command: Batch, result: BatchResult | Swap) -> BatchResult:
        """Mark the jobs as ended if the write was applied, and return its result as that of a batch."""
        if result.succeeded:
            for job in self.jobs:
                job._note_end(command)
        return BatchResult(result.succeeded, (), None if result else 0) if isinstance(result, Swap) else result
