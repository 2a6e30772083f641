"""The writes that end a job's claim, and the task with which the client repeats the last write of a block."""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import Context
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from aegis_replication._client.arguments import deadline_in, seconds_until
from aegis_replication._client.guards import Ttl, ttl_ms_of
from aegis_replication._client.outcomes import convert_settled
from aegis_replication._client.queues.claim import JobClaim, JobCommit
from aegis_replication._client.queues.claimer import Delivery, is_outage, log
from aegis_replication._client.queues.failures import ERROR_CHARACTERS_MAX, error_text
from aegis_replication._client.queues.layout import Body, parse
from aegis_replication._client.queues.settings import QueueSettings
from aegis_replication._client.rpc.levels import QUORUM
from aegis_replication._client.rpc.timeouts import RETRY_SECONDS
from aegis_replication.errors import (
    AegisError,
    InvalidArgument,
    LimitExceeded,
    OutcomeUnknown,
    readable,
)
from aegis_replication.state_machine.commands import Batch, Delete, KeyValue, Put

BACKOFF_MS_MAX: Final = 3_600_000

Writes = list[Put | Delete]
Outcome = Callable[[float], Awaitable[Writes]]  # returns, within a deadline, the writes that end a block


class JobEnding(JobClaim):
    """The part of Job that acknowledges, retries, buries or returns it."""

    def __init__(self, queue: QueueSettings, delivery: Delivery) -> None:
        super().__init__(queue, delivery)
        self._is_in_block = False
        self._delivery = delivery
        self._outcome: Outcome | None = None  # of the last block, until the cluster has answered
        self._ending: asyncio.Task[None] | None = None  # writes the outcome

    # --- the write that ends a block ---

    async def _conclude(self, outcome: Outcome, seconds: float | None = None) -> None:
        """Have the client write `outcome`, unless the job has ended, and wait up to `seconds` for the answer."""
        if not (self._is_ended or self._outcome):
            await asyncio.wait([self._hand_over(outcome)], timeout=seconds or self._patience_seconds)

    @property
    def _patience_seconds(self) -> float:
        """The time for one try to write an outcome."""
        return max(self._visibility_ms / 1000, self._queue.dispatcher.timeout)

    def _hand_over(self, outcome: Outcome) -> asyncio.Task[None]:
        """Return a task of the client that writes `outcome`. It runs outside the caller's transactions and leases."""
        dispatcher = self._queue.dispatcher
        self._outcome, dispatcher.queues.held_jobs.by_key[self._key] = outcome, self
        self._ending = Context().run(dispatcher.exchange.spawn, self._write_outcome())
        dispatcher.queues.held_jobs.add_write(self._ending, dispatcher.timeout)
        return self._ending

    async def _write_outcome(self) -> None:
        """Repeat the write of `_outcome` until the cluster answers, or the client closes."""
        exchange, is_logged = self._queue.dispatcher.exchange, False
        unsettled: OutcomeUnknown | None = None
        try:
            while self._outcome is not None and not self._is_ended:
                try:
                    if unsettled is not None and unsettled.settler is not None:
                        await unsettled.settle()  # marks the job as ended if the write was applied
                        unsettled = None
                    else:
                        deadline = deadline_in(self._patience_seconds)
                        await self._end(await self._outcome(deadline), deadline, QUORUM)  # nobody sees NotEverywhere
                except AegisError as error:
                    if not is_outage(error):
                        raise
                    if not is_logged:
                        log.warning(
                            "%s has ended, but may run again unless the cluster answers: %s", self._label, error
                        )
                    unsettled, is_logged = error if isinstance(error, OutcomeUnknown) else unsettled, True
                    await asyncio.sleep(RETRY_SECONDS)
        except AegisError as error:
            log.warning("%s may run again: %s", self._label, error)
        except asyncio.CancelledError:
            if exchange.is_closed:
                log.warning("%s may run again, and has used an attempt: the client has closed unanswered", self._label)
            raise
        self._outcome = self._ending = None
        self._let_go()

    def _let_go(self) -> None:
        """Let the client hand out the job again, unless a block, its transaction or its outcome still holds it."""
        held = self._queue.dispatcher.queues.held_jobs.by_key
        if not (self._is_in_block or self._timer or self._outcome) and held.get(self._key) is self:
            del held[self._key]
            if (unused := self._redelivery) is not None:
                self._redelivery = None
                unused.claimer.deliver([unused])

    def _on_client_closing(self) -> None:
        """Start the job's last write, unless it is under way."""
        if self._outcome is None:
            self._delivery.claimer.release_later(self._refund())
        elif self._ending is not None and self._ending.cancelling():  # `asyncio.run` cancels all tasks at its end
            self._hand_over(self._outcome)

    async def _refund(self) -> None:
        """Undo the attempt, because the client closes during the block. The block may run on, so the claim stays."""
        if not self._is_ended:
            self._stop_extending()
            await self._hide(self._queue.dispatcher.deadline(None))
            log.warning("%s returns when its claim lapses: the client has closed during its block", self._label)

    async def _hide(self, deadline: float) -> None:
        """Undo the attempt, and keep the job from all workers for one visibility."""
        now_ms, _ = await self._read_clock(deadline)
        await self._rewrite(self._body, self.attempt - 1, now_ms + self._visibility_ms, deadline)

    # --- the writes that accompany the deletion of the job's key ---

    def _removal(self) -> Writes:
        """Return the writes that remove the job from the queue."""
        return [Delete(self._queue.keys.unique(self.id))] if self._body.is_unique else []

    async def _success(self, deadline: float) -> Writes:
        """Return `_removal`, as the outcome of a block."""
        return self._removal()

    def _burial(self, error: str | BaseException, attempts: int) -> Writes:
        """Return the writes that make the job a dead letter."""
        if not isinstance(error, str | BaseException):
            raise InvalidArgument(f"error = {error!r:.60}: give text or an exception")
        text = readable(error)[:ERROR_CHARACTERS_MAX] if isinstance(error, str) else error_text(error)
        key = self._queue.keys.dead(self.id) + self._key.removeprefix(self._queue.keys.jobs)
        self._letter = key, text
        return [*self._removal(), Put(key, self._unclaimed(error=text, returns=0, ended_attempts=0).stored(attempts))]

    async def _retrial(self, error: str | None, delay: Ttl | None, deadline: float) -> Writes:
        """Return the writes that queue the job again, or bury it after its last attempt."""
        queue = self._queue
        backoff_ms = min(queue.backoff_ms << min(self.attempt - 1, 32), max(BACKOFF_MS_MAX, queue.backoff_ms))
        delay_ms = backoff_ms if delay is None else ttl_ms_of(delay, 0, "delay")
        error = self._body.error if error is None else error
        if self.attempt >= queue.attempts:
            return self._burial(error or "retry() was called in the last attempt", self.attempt)
        return await self._move(self._unclaimed(error=error), self.attempt, delay_ms, deadline)

    async def _postponement(self, delay: Ttl, deadline: float) -> Writes:
        """Return the writes that queue the job again without using its attempt."""
        return await self._move(self._unclaimed(returns=0), self.attempt - 1, ttl_ms_of(delay, 0, "delay"), deadline)

    async def _move(self, body: Body, attempts: int, delay_ms: int, deadline: float) -> Writes:
        """Return the writes that give the job a new due time."""
        keys, key = self._queue.keys, await self._queue.clock.new_key(delay_ms, deadline)
        put = Put(key, replace(body, ended_attempts=attempts).stored(attempts))
        return [put, Put(keys.unique(self.id), keys.hint(key))] if body.is_unique else [put]

    def _unclaimed(self, **changes: Any) -> Body:
        """Return the job's body with `changes`, and without the time of a claim."""
        return replace(self._body, claimed_attempt=0, claimed_at_ms=0, **changes)

    async def _end(self, writes: Writes, deadline: float, level: str | None = None) -> None:
        """Delete the job's key together with `writes`. An error text that makes the value too large is left out."""
        commit = partial(JobCommit(self), self._queue.dispatcher.write)
        try:
            try:
                await commit(Batch(tuple(writes)), level, seconds_until(deadline), name=self._label)
            except LimitExceeded:
                await commit(Batch(tuple(map(self._bare, writes))), level, seconds_until(deadline), name=self._label)
        except OutcomeUnknown as error:
            convert_settled(error, lambda result: None)
            raise

    def _fitting(self, write: Put | Delete) -> Put | Delete:
        """Return `write`, or its bare form if the nodes would refuse its size. A transaction gets no second try."""
        bytes_max = self._queue.dispatcher.exchange.links.value_bytes()
        return self._bare(write) if isinstance(write, Put) and len(write.value) > bytes_max else write

    def _bare(self, write: Put | Delete) -> Put | Delete:
        """Return `write` with the smallest value that holds the job."""
        if isinstance(write, Delete) or (self._body.is_unique and write.key == self._queue.keys.unique(self.id)):
            return write
        attempts, body = parse(KeyValue(write.key, write.value, 0))
        return Put(write.key, body.bare().stored(attempts))
