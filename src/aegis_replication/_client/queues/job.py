"""A claimed job: the extension of its claim, and the writes that end it."""

import asyncio
import logging
import os
from contextlib import suppress
from contextvars import Context
from traceback import format_exception_only
from typing import Any, Final, Generic, Self

from msgspec.structs import replace

from aegis_replication._base.forks import is_inherited, notice_fork
from aegis_replication._client.arguments import Attempt, Write, deadline_in, seconds_until
from aegis_replication._client.collections.codecs import T
from aegis_replication._client.guards import Ttl, ttl_ms_of
from aegis_replication._client.outcomes import settled_as
from aegis_replication._client.queues.claimer import OUTAGE
from aegis_replication._client.queues.layout import parse
from aegis_replication._client.queues.settings import RELEASE_SECONDS, QueueSettings
from aegis_replication._core.transactions.atomic_commit import TransactionState
from aegis_replication.errors import (
    AegisError,
    ClaimLost,
    InvalidArgument,
    LimitExceeded,
    NotEverywhere,
    OutcomeUnknown,
    Unavailable,
    readable,
)
from aegis_replication.state_machine.commands import Batch, BatchResult, CompareAndSet, Delete, KeyValue, Put, Swap

ERROR_CHARACTERS_MAX: Final = 1_000
BACKOFF_MS_MAX: Final = 3_600_000

log = logging.getLogger("aegis.queue")


class Job(Generic[T]):
    """A job that `Queue.get` has claimed, with its `value`, its `id` and the number of this `attempt`, from 1.

    `async with job` extends the claim until the block ends, and then acknowledges the job. If the block raises an
    Exception, the job is retried with backoff, and the exception is logged and suppressed. So is a failure to
    acknowledge; call `ack` in the block to see it. A cancellation or Ctrl-C returns the job at once, and propagates.
    """

    value: T

    def __init__(self, queue: QueueSettings, claimed: KeyValue) -> None:
        self._queue, self._key, self._version = queue, claimed.key, claimed.version
        self.attempt, self._body = parse(claimed)
        self.id, self._label = self._body.id, f"job {self._body.id!r} of {queue.keys.label}"
        self._extend_at = deadline_in(queue.visibility_ms / 3000)
        self._writing = asyncio.Lock()  # held by each write to the key, since an extension changes the version
        self._unsettled: OutcomeUnknown | None = None  # of an extension
        self._timer: asyncio.TimerHandle | None = None  # set during the block
        self._transaction: Attempt | None = None  # the last one that was told to end the job
        self._is_ended = False
        self._process = 0  # that has entered the block; not necessarily the one that has claimed the job

    def __repr__(self) -> str:
        return f"<{self._label}, attempt {self.attempt}>"

    async def ack(self, *, timeout: float | None = None) -> None:
        """Remove the job from the queue. Raises ClaimLost if another worker has taken it over."""
        await self._end(self._removal(), self._queue.client._deadline(timeout))

    async def retry(self, *, delay: Ttl | None = None, timeout: float | None = None) -> None:
        """Queue the job again after `delay` seconds, by default the backoff. Raises ClaimLost as `ack` does.

        After its last attempt, the job becomes a dead letter instead.
        """
        await self._fail(None, delay, self._queue.client._deadline(timeout))

    async def __aenter__(self) -> Self:
        if self._timer is not None:
            raise InvalidArgument(f"{self._label} is already in a with block: enter it only once")
        notice_fork()
        if not (exchange := self._queue.client._exchange).has_loop:  # this is the first call of a forked child
            exchange.check_usable()
        self._process = os.getpid()
        self._schedule_extension()
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        await self._leave(error)
        return self._suppresses(error)

    def _suppresses(self, error: BaseException | None) -> bool:
        """Return whether the end of the block handles `error`."""
        return isinstance(error, Exception) and not is_inherited(self._process)

    async def _leave(self, error: BaseException | None) -> None:
        """End the block, unless that has been done."""
        if self._timer is None or is_inherited(self._process):
            return
        self._timer.cancel()
        self._timer = None
        deadline = deadline_in(max(self._queue.visibility_ms / 1000, self._queue.client.timeout))
        if isinstance(error, Exception):
            log.error("%s: attempt %d has failed", self._label, self.attempt, exc_info=error)
        is_pending = self._transaction is not None and self._transaction.state is TransactionState.PREPARING
        if self._is_ended or (is_pending and error is None):  # a transaction around the block commits after it
            return
        try:
            if error is None:
                await self._end(self._removal(), deadline)
            elif isinstance(error, Exception):
                await self._fail(error_text(error), None, deadline)
            else:
                await self._rewrite(0, deadline_in(RELEASE_SECONDS))
        except AegisError as failure:
            log.warning("%s may run again: %s", self._label, failure)

    # --- the end of the claim ---

    def _removal(self) -> list[Put | Delete]:
        """Return the writes that accompany the deletion of the job's key when it leaves the queue."""
        return [Delete(self._queue.keys.unique(self.id))] if self._body.is_unique else []

    def _burial(self, error: str, attempts: int) -> list[Put | Delete]:
        """Return the writes that make the job a dead letter."""
        key = self._queue.keys.dead(self.id) + self._key.removeprefix(self._queue.keys.jobs)
        return [*self._removal(), Put(key, replace(self._body, error=error).stored(attempts))]

    async def _retrial(self, error: str | None, delay: Ttl | None, deadline: float) -> list[Put | Delete]:
        """Return the writes that queue the job again, or bury it after its last attempt."""
        queue = self._queue
        backoff_ms = min(queue.backoff_ms << min(self.attempt - 1, 32), max(BACKOFF_MS_MAX, queue.backoff_ms))
        delay_ms = backoff_ms if delay is None else ttl_ms_of(delay, 0, "delay")
        error = self._body.error if error is None else error
        if self.attempt >= queue.attempts:
            return self._burial(error or "retry() was called in the last attempt", self.attempt)
        key = await queue.clock.new_key(delay_ms, deadline)
        return [Put(key, replace(self._body, error=error).stored(self.attempt))]

    async def _fail(self, error: str | None, delay: Ttl | None, deadline: float) -> None:
        """End a failed attempt."""
        await self._end(await self._retrial(error, delay, deadline), deadline)

    async def _end(self, writes: list[Put | Delete], deadline: float) -> None:
        """Delete the job's key together with `writes`. An error text that makes the value too large is left out."""
        commit = JobCommit(self._queue.client._write, [self])
        with settled_as(lambda result: None):
            try:
                await commit(Batch(tuple(writes)), None, seconds_until(deadline), name=self._label)
            except LimitExceeded:
                value = replace(self._body, error="").stored(min(self.attempt, self._queue.attempts))
                writes = [Put(each.key, value) if isinstance(each, Put) else each for each in writes]
                await commit(Batch(tuple(writes)), None, seconds_until(deadline), name=self._label)

    def _lost(self) -> ClaimLost:
        """Return the error for a write whose receipt is outdated."""
        why = "was already acknowledged or retried" if self._is_ended else "was taken over after its claim had lapsed"
        advice = "" if self._is_ended else ": process it in a with block, or raise visibility="
        return ClaimLost(f"{self._label} {why}; nothing was written{advice}")

    # --- the extension of the claim ---

    def _schedule_extension(self) -> None:
        """Extend the claim when a third of it has passed."""
        exchange = self._queue.client._exchange
        self._timer = exchange.loop.call_at(self._extend_at, lambda: exchange.spawn(self._extend()), context=Context())

    async def _extend(self) -> None:
        """Extend the claim, and schedule the next extension unless the block or the claim has ended."""
        queue, timer = self._queue, self._timer
        deadline, self._extend_at = queue.client._deadline(None), deadline_in(queue.visibility_ms / 3000)
        try:
            with suppress(*OUTAGE):
                now_ms = await queue.clock.now_ms(deadline, queue.visibility_ms / 6000)
                if self._timer is not None:
                    await self._rewrite(now_ms + queue.visibility_ms, deadline)
        except AegisError:  # the write that ends the job reports it
            return
        if timer is not None and self._timer is timer and not queue.client._exchange.is_closed:
            self._schedule_extension()

    async def _rewrite(self, claimed_until_ms: int, deadline: float) -> None:
        """Change the end of the claim, and with it the receipt. Raises ClaimLost."""
        await self._acquire(deadline)
        try:
            swap = CompareAndSet(self._key, self._body.stored(self.attempt, claimed_until_ms), None, self._version)
            if not (done := await self._queue.client._write(swap, "quorum", seconds_until(deadline), name=self._label)):
                raise self._lost()
            self._version = done.version
        except OutcomeUnknown as error:
            self._unsettled = error
            raise
        finally:
            self._writing.release()

    async def _acquire(self, deadline: float) -> None:
        """Acquire `_writing`, and make sure that `_version` is the current receipt."""
        if not (self._writing.locked() or self._unsettled):  # the usual case needs no timer
            await self._writing.acquire()
            return
        try:
            async with asyncio.timeout_at(deadline):
                await self._writing.acquire()
                try:
                    if self._unsettled and (settled := await self._unsettled.settle(timeout=seconds_until(deadline))):
                        self._version = settled.result.version
                    self._unsettled = None
                except BaseException:
                    self._writing.release()
                    raise
        except (TimeoutError, OutcomeUnknown):
            raise Unavailable(f"{self._label}: its extension got no reply; nothing was written: try again") from None


class JobCommit:
    """A Write for a batch that also deletes the keys of `jobs`, and raises ClaimLost unless they are still claimed."""

    def __init__(self, write: Write, jobs: list[Job[Any]]) -> None:
        self._write, self.jobs = write, jobs

    async def __call__(self, command: Any, consistency: str | None, timeout: float | None, *, name: str) -> BatchResult:
        deadline, held = self.jobs[0]._queue.client._deadline(timeout), list[Job[Any]]()
        try:
            for job in sorted(self.jobs, key=lambda job: job._key):
                await job._acquire(deadline)
                held.append(job)
            deletions = [CompareAndSet(job._key, None, None, job._version) for job in held]
            is_alone = not (deletions[1:] or command.operations or command.conditions)  # a batch would cost more
            batch = deletions[0] if is_alone else Batch((*deletions, *command.operations), command.conditions)
            with settled_as(self._note):
                result = self._note(await self._write(batch, consistency, seconds_until(deadline), name=name))
        except NotEverywhere:  # it is committed
            self._note(BatchResult(True))
            raise
        finally:
            for job in held:
                job._writing.release()
        if result.failed is None or (position := result.failed - len(command.conditions)) < 0:
            return result
        if position < len(held):
            raise held[position]._lost()
        return replace(result, failed=result.failed - len(held))

    def _note(self, result: BatchResult | Swap) -> BatchResult:
        """Mark the jobs as ended if the write was applied, and return its result as that of a batch."""
        for job in self.jobs:
            job._is_ended |= result.succeeded
        return BatchResult(result.succeeded, (), None if result else 0) if isinstance(result, Swap) else result


def error_text(error: BaseException) -> str:
    """Return the type and message of `error`, as a job records them."""
    text = "".join(format_exception_only(error)).strip().removeprefix(f"{type(error).__module__}.")
    return readable(text)[:ERROR_CHARACTERS_MAX]
