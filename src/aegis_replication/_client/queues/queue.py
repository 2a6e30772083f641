"""A queue's calls for producers, workers and operators."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, Generic, Self

from msgspec.structs import replace

from aegis_replication._base.arguments import as_real_number
from aegis_replication._client.arguments import Text, deadline_in, seconds_until
from aegis_replication._client.base import ClientBase
from aegis_replication._client.collections.codecs import T
from aegis_replication._client.collections.schema import Schema
from aegis_replication._client.guards import Ttl, ttl_ms_of
from aegis_replication._client.outcomes import settled_as
from aegis_replication._client.queues.claim import AGE_AT_GET, JobCommit
from aegis_replication._client.queues.claimer import OUTAGE, REQUEST_SECONDS_MIN, ClientClosed, log
from aegis_replication._client.queues.failures import error_text
from aegis_replication._client.queues.job import Job
from aegis_replication._client.queues.layout import SUFFIX_BYTES, Body, names_prefix, parse, span_of
from aegis_replication._client.queues.settings import QueueSettings
from aegis_replication._client.rpc.levels import QUORUM, READ_OPTIONS
from aegis_replication._client.sharding.key_router import scan_range
from aegis_replication._client.transactions.transaction import Transaction
from aegis_replication._core.coordination.client.cursors import Span
from aegis_replication.errors import (
    ClaimLost,
    DiskFull,
    InvalidArgument,
    InvalidValue,
    OutcomeUnknown,
    PermissionDenied,
    Unavailable,
)
from aegis_replication.state_machine.commands import (
    KEYS_PER_REPLY_MAX,
    Batch,
    CompareAndSet,
    Count,
    Delete,
    DeleteRange,
    KeyValue,
    Put,
    Range,
    prefix_end,
)
from aegis_replication.state_machine.queues import decode_job, due_ms_of, job_key

_REVIVALS_MAX: Final = 64  # concurrent writes of `retry_dead`


@dataclass(frozen=True)
class QueueStats:
    """The numbers of a queue's jobs. `waiting` includes delayed jobs."""

    waiting: int
    claimed: int
    dead: int
    oldest_age: float | None  # the seconds since the first waiting job became due; None if none is due


@dataclass(frozen=True)
class DeadLetter(Generic[T]):
    """A job that is no longer delivered, with its last error. `value` is the stored bytes if they can't be decoded."""

    id: str
    value: T | bytes
    attempts: int
    error: str


class Queue(Generic[T]):
    """A durable queue whose jobs are delivered at least once, in order of due time. Create one with `db.queue()`.

        async for job in mail:
            async with job:
                await send(job.value)

    The iteration outlasts any outage, and ends when the client is closed.
    """

    def __init__(self, settings: QueueSettings, schema: Schema[T, str]) -> None:
        self._settings, self._schema, self._client, self._keys = settings, schema, settings.client, settings.keys

    async def put(self, value: T, *, delay: Ttl = 0, id: str | None = None, timeout: float | None = None) -> str | None:
        """Add a job that is due after `delay` seconds, and return its id.

        If a job with the given `id` is waiting or claimed, nothing is added and the result is None.
        """
        deadline = self._client._deadline(timeout)
        name, put = await self._new_job(self._body(value, id), delay, deadline)
        command = put if id is None else Batch((CompareAndSet(self._keys.unique(id), b"", None, 0), put))
        with settled_as(lambda result: name if result else None):
            result = await self._client._write(
                command, None, seconds_until(deadline), name=f"put to {self._keys.label}"
            )
        return name if result else None

    async def get(self, *, timeout: float | None = None) -> Job[T] | None:
        """Claim the next job. Return None if there is none within `timeout` seconds, also during an outage.

        A timeout of None waits indefinitely. 0 tries once, and raises Unavailable if the cluster doesn't answer.
        """
        seconds = None if timeout is None else as_real_number(timeout)
        if timeout is not None and (seconds is None or not seconds >= 0):
            raise InvalidArgument(f"timeout = {timeout!r}: give seconds, 0 to try once, or None to wait indefinitely")
        deadline = deadline_in(seconds) if seconds else None
        while claimed := await self._settings.claimer.get(seconds_until(deadline) if deadline else seconds):
            job: Job[T] = Job(self._settings, claimed)
            try:
                if await self._prepare(job, deadline):
                    return job
            except (ClaimLost, *OUTAGE):  # the next worker tries again
                pass
            if deadline and deadline <= deadline_in(0):
                break
        return None

    async def _prepare(self, job: Job[T], deadline: float | None) -> bool:
        """Decode a claimed job and return True. If it can't run, bury or retry it instead."""

        def limit() -> float:
            """Return the deadline of a write."""
            return self._client._deadline(deadline and max(seconds_until(deadline), REQUEST_SECONDS_MIN))

        if job.attempt > self._settings.attempts:
            error = (
                f"attempt {job.attempt - 1} was not finished: its claim lapsed, because the worker died, stalled, "
                "couldn't reach the cluster, or didn't start the job in time"
            )
            error += f"; before that: {job._body.error}" * bool(job._body.error)
            await job._end(job._burial(error, job.attempt - 1), limit())
            return False
        try:
            job.value = self._schema.decode(self._keys.prefix, job._body.data)
        except InvalidValue as invalid:  # a worker of another version may be able to decode it
            error = f"it can't be decoded: {error_text(invalid.__cause__ or invalid)}"
            log.error("%s has failed: %s", job._label, error)
            await job._fail(error, None, limit())
            return False
        if job._is_older_than(AGE_AT_GET):  # the reply may have waited, as for a process that was suspended
            try:
                await job._extend(limit())
            except (*OUTAGE, asyncio.CancelledError):
                if not self._client._exchange.is_closed:
                    undo = job._rewrite(job._body, job.attempt - 1, 0, self._client._deadline(None))
                    job._claimer.release_later(undo)
                raise
        return True

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Job[T]:
        try:
            job = await self.get()
        except Unavailable as error:
            if isinstance(error, ClientClosed) or self._client._exchange.is_closed:
                raise StopAsyncIteration from None
            raise
        assert job is not None, "get() without a timeout has returned no job"
        return job

    def within(self, transaction: Transaction) -> "QueueTransaction[T]":
        """Return this queue as part of `transaction`, so that its writes commit with the transaction or not at all."""
        if getattr(transaction, "_write_batch", None) != self._client._write:
            raise InvalidArgument(f"within() got {transaction!r:.80}: give a transaction of the queue's client")
        return QueueTransaction(self, transaction)

    async def stats(self, *, timeout: float | None = None) -> QueueStats:
        """Count the jobs. This reads all that are due, page by page; `timeout` applies to each request."""
        jobs, waiting, claimed, age = self._keys.jobs, 0, 0, None
        try:
            now_ms = await self._settings.clock.now_ms(self._client._deadline(timeout), 0.0)
        except (PermissionDenied, DiskFull):  # reading the cluster's clock is a write
            now_ms = time.time_ns() // 1_000_000
        async for found in self._scan((jobs, delayed := job_key(jobs, now_ms + 1)), timeout):
            if decode_job(found.value)[1] > now_ms:
                claimed += 1
            else:
                waiting, age = waiting + 1, (now_ms - due_ms_of(jobs, found.key)) / 1000 if age is None else age
        waiting += await self._client._read(Count(delayed, prefix_end(jobs)), None, timeout)
        dead = await self._client._read(Count(*span_of(self._keys.dead(None))), None, timeout)
        return QueueStats(waiting, claimed, dead, age)

    async def dead_letters(self, *, timeout: float | None = None) -> AsyncIterator[DeadLetter[T]]:
        """Iterate over the dead letters in order of their ids. `timeout` applies to each page."""
        async for found in self._scan(span_of(self._keys.dead(None)), timeout):
            attempts, body = parse(found)
            value: T | bytes = body.data
            with suppress(InvalidValue):
                value = self._schema.decode(self._keys.prefix, body.data)
            yield DeadLetter(body.id, value, attempts, body.error)

    async def retry_dead(self, id: str | None = None, *, timeout: float | None = None) -> int:
        """Queue the dead letters with `id`, or all, with new attempts, and return how many were queued.

        A letter stays if a job with its id is queued. `timeout` applies to each request. After an error, call it again.
        """
        total, letters = 0, list[KeyValue]()
        async for found in self._scan(span_of(self._keys.dead(id)), timeout):
            letters.append(found)
            if len(letters) == _REVIVALS_MAX:
                total, letters = total + await self._revive(letters, timeout), []
        return total + await self._revive(letters, timeout)

    async def purge_dead(self, id: str | None = None, *, timeout: float | None = None) -> int:
        """Remove the dead letters with `id`, or all, and return their number. `timeout` applies to each request."""
        total, command = 0, DeleteRange(*span_of(self._keys.dead(id)), KEYS_PER_REPLY_MAX)
        with settled_as(lambda removed: total + removed):
            while removed := await self._client._write(command, None, timeout, name=f"purge {self._keys.label}"):
                total += removed
        return total

    def _body(self, value: T, id: str | None) -> Body:
        """Return the body of a new job. Without `id`, its id is still empty."""
        if id is not None:
            self._keys.unique(id)  # validates it
        return Body(id or "", self._schema.encode(self._keys.prefix, value), id is not None)

    async def _new_job(self, body: Body, delay: Ttl, deadline: float) -> tuple[str, Put]:
        """Return the id of a new job, and the write that stores it."""
        key = await self._settings.clock.new_key(ttl_ms_of(delay, 0, "delay"), deadline)
        body = body if body.id else replace(body, id=key[-SUFFIX_BYTES:].hex())
        return body.id, Put(key, body.stored())

    async def _revive(self, letters: list[KeyValue], timeout: float | None) -> int:
        """Queue dead letters again, each with a write of its own, and return how many were queued."""
        batches, deadline = [], self._client._deadline(timeout)
        for found in letters:
            body = replace(parse(found)[1], error="")
            unique = [CompareAndSet(self._keys.unique(body.id), b"", None, 0)] if body.is_unique else []
            _, put = await self._new_job(body, 0, deadline)
            batches.append(Batch((CompareAndSet(found.key, None, None, found.version), *unique, put)))
        try:
            return sum(map(bool, await asyncio.gather(*[self._client._write(each, None, timeout) for each in batches])))
        except OutcomeUnknown as error:  # no single write tells the result
            raise OutcomeUnknown(f"retry_dead of {self._keys.label}", error.why) from None

    async def _scan(self, span: Span, timeout: float | None) -> AsyncIterator[KeyValue]:
        """Iterate over a range of the queue's keys."""
        router, seconds = await self._client._route(self._keys.label, timeout)
        async for found in scan_range(router, Range(*span), READ_OPTIONS[QUORUM], seconds):
            yield found


class QueueTransaction(Generic[T]):
    """Adds and ends jobs when a transaction commits. Create one with `Queue.within`.

    If a job that it ends has been taken over, the commit writes nothing and raises ClaimLost.
    """

    def __init__(self, queue: Queue[T], transaction: Transaction) -> None:
        self._queue, self._transaction = queue, transaction

    async def put(self, value: T, *, delay: Ttl = 0, id: str | None = None) -> str | None:
        """Add a job as `Queue.put` does. `delay` counts from this call."""
        name, put = await self._queue._new_job(self._queue._body(value, id), delay, self._deadline())
        if id is not None:
            unique = self._queue._keys.unique(id)
            if await self._transaction.get(unique) is not None:
                return None
            self._transaction._require_capacity(2)  # the id must not be buffered without its job
            await self._transaction.put(unique, b"")
        await self._transaction.put(put.key, put.value)
        return name

    async def ack(self, job: Job[Any]) -> None:
        """Remove `job` from the queue."""
        self._end(job, self._checked(job)._removal())

    async def retry(self, job: Job[Any], *, delay: Ttl | None = None) -> None:
        """Queue `job` again as `Job.retry` does."""
        self._end(job, await self._checked(job)._retrial(None, delay, self._deadline()))

    async def postpone(self, job: Job[Any], delay: Ttl) -> None:
        """Queue `job` again as `Job.postpone` does."""
        self._end(job, await self._checked(job)._postponement(delay, self._deadline()))

    async def bury(self, job: Job[Any], error: str | BaseException) -> None:
        """Make `job` a dead letter as `Job.bury` does."""
        self._end(job, self._checked(job)._burial(error, job.attempt))

    def _deadline(self) -> float:
        """Return the deadline of the transaction's next request."""
        return self._queue._client._deadline(self._transaction._time_left())

    def _checked(self, job: object) -> Job[Any]:
        """Return `job`. Raises InvalidArgument unless it is from this queue."""
        if not isinstance(job, Job) or job._queue.keys.prefix != self._queue._keys.prefix:
            raise InvalidArgument(f"job = {job!r:.80}: give a job from get() of {self._queue._keys.label}")
        return job

    def _end(self, job: Job[Any], writes: list[Put | Delete]) -> None:
        """Make the commit delete the key of `job`, and apply `writes`."""
        transaction = self._transaction
        transaction._require_open()
        # A caller may catch LimitExceeded, and the commit would then delete the job without writing its successor.
        transaction._require_capacity(len(writes))
        if not isinstance(commit := transaction._write_commit, JobCommit):
            commit = transaction._write_commit = JobCommit(transaction._write_batch, [])
        if job in commit.jobs:
            raise InvalidArgument(f"this transaction already ends {job._label}: end a job only once")
        commit.jobs.append(job)
        job._transaction = transaction
        for each in writes:
            transaction._write(each.key, each.value if isinstance(each, Put) else None)


async def queue_names(client: ClientBase, root: Text, deadline: float) -> list[str]:
    """Return the result of `Client.queues`, with one read for each queue."""
    names, (start, end) = list[str](), span_of(prefix := names_prefix(root))
    while items := (await client._read(Range(start, end, 1), None, seconds_until(deadline))).items:
        name, separator, _ = items[0].key.removeprefix(prefix).partition(b"}/")
        names += [name.decode(errors="replace")] if name and separator else []
        start = prefix + name + (b"}0" if separator else b"\0")
    return sorted(names)
