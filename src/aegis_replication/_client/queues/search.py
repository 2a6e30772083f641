"""The search for a job by its id.

Jobs are keyed by due time, and get a new key at each retry. A chosen id has a key whose value points to the job, and a
generated id contains the job's first due time. Both are only hints: if the job isn't there, the queue is read in pages.
"""

from contextlib import suppress
from functools import partial
from typing import Final

from aegis_replication._client.dispatcher import Dispatcher
from aegis_replication._client.queues.inspection import PAGE_JOBS
from aegis_replication._client.queues.layout import HINT_BYTES, QueueKeys, first_due_ms, parse, span_of
from aegis_replication._client.rpc.levels import QUORUM, READ_OPTIONS
from aegis_replication._client.sharding.keyspace import read_page
from aegis_replication._client.sharding.snapshot import Snapshot
from aegis_replication._client.spans import resumed
from aegis_replication._core.coordination.cursors import Span
from aegis_replication.errors import AegisError, Compacted, Unavailable
from aegis_replication.state_machine.commands import CompareAndSet, Get, KeyValue, Page, Range, ReverseRange
from aegis_replication.state_machine.queue_layout import job_key

_PASSES: Final = 2
"""How often a queue of several pages is read before a job counts as absent.

A retry moves a job to a later due time, so a pass in key order meets it either before or after the move. The exception
is a retry without a delay by a worker whose reading of the cluster's clock lags: it can move a fresh job back across
the end of a page. To escape the second pass too, the job must do so again, with a worker that lags even more.
"""


class JobSearch:
    """Finds the job with `id`. Each request may take `timeout` seconds. Raises InvalidArgument for an invalid id."""

    def __init__(self, dispatcher: Dispatcher, keys: QueueKeys, id: str, timeout: float | None) -> None:
        self._dispatcher = dispatcher
        self._keys = keys
        self._id = id
        self._timeout = timeout
        self.id_key = keys.unique(id)

    async def read(self, key: bytes) -> KeyValue | None:
        """Return the current item of `key`, or None."""
        item = await self._dispatcher.read(Get(key), READ_OPTIONS[QUORUM], self._timeout)
        return None if item is None else KeyValue(key, item.value, item.version)

    async def queued(self) -> KeyValue | None:
        """Return the waiting or claimed job, or None. This writes nothing."""
        if (held := await self.read(self.id_key)) is not None:
            if job := await self._at_hint(held):
                return job
            if (latest := await self.read(self.id_key)) is None:  # the job has just ended
                return None
            job = await self._at_hint(latest) if latest != held else None
        elif (due_ms := first_due_ms(self._id)) is not None:
            job, _ = await self._pass(span_of(job_key(self._keys.jobs, due_ms)))
        else:
            return None
        for _ in range(0 if job else _PASSES):
            job, is_atomic = await self._pass(span_of(self._keys.jobs))
            if job or is_atomic:
                break
        return job

    async def in_any_state(self) -> KeyValue | None:
        """Return the queued job, or else the latest dead letter with the id, or None. This writes nothing."""
        # The dead letters are read before and after the jobs, because a job can move between them in both directions.
        letter = await self._dead_letter()
        # A generated id is not generated again, so a later job with it has the id's key.
        if letter and not parse(letter)[1].is_unique and await self.read(self.id_key) is None:
            return letter
        found = await self.queued() or await self._dead_letter()
        return await self.queued() if letter and not found else found

    async def holder(self, held: KeyValue) -> KeyValue | None:
        """Return the job for which the id's key `held` exists. None proves that there was no such job at one moment.

        The id is then free if its key still has the version of `held`, since a job with a chosen id enters the queue
        only with a write to that key. Raises Unavailable if the queue changes too fast to be searched.
        """
        if (job := await self._at_hint(held)) is not None:
            return job
        job, is_atomic = await self._pass(span := span_of(self._keys.jobs))
        if job or is_atomic:
            return job
        # A job that is missed here would get a duplicate, so further passes aren't enough. The snapshot is the last
        # resort because it turns on the change history. CheckRange would never succeed while workers run.
        dispatcher = self._dispatcher
        try:
            async with Snapshot(
                dispatcher.on_layout, dispatcher.write, span, dispatcher.seconds(self._timeout)
            ) as view:
                async for found in view.scan(page_size=PAGE_JOBS):
                    if self._matches(found):
                        return found
        except Compacted:
            raise Unavailable(
                f"{self._keys.label} changes too fast to check whether id {self._id!r} still has a job; nothing was "
                "written: try again, or keep a longer history"
            ) from None
        return None

    async def free_version(self) -> int | None:
        """Return the version that the id's key must have for a new job to take it, or None if a job has the id."""
        held = await self.read(self.id_key)
        while held is not None:
            if await self._at_hint(held):
                return None
            if (latest := await self.read(self.id_key)) != held:  # the job has just moved or ended: that needs no scan
                held = latest
            elif (job := await self.holder(held)) is None:
                return held.version
            else:
                with suppress(AegisError):  # without the new hint, the next search is only slower
                    repair = CompareAndSet(self.id_key, self._keys.hint(job.key), None, held.version)
                    await self._dispatcher.write(repair, QUORUM, self._timeout, name=self._keys.label)
                return None
        return 0

    async def _at_hint(self, held: KeyValue) -> KeyValue | None:
        """Return the job if it is where the id's key `held` points."""
        if not 0 < len(held.value) <= HINT_BYTES:
            return None
        found = await self.read(self._keys.jobs + held.value)
        return found if found and self._matches(found) else None

    async def _pass(self, span: Span) -> tuple[KeyValue | None, bool]:
        """Read `span` until the job appears. Return it or None, and whether a single request has read everything."""
        query = Range(*span, PAGE_JOBS)
        requests = 0
        while True:
            read = partial(read_page, query, self._keys.label)
            page, replies = await self._dispatcher.on_layout(read, self._timeout, self._keys.label)
            requests += len(replies)
            job = next(filter(self._matches, page.items), None)
            if job or page.cursor is None:
                return job, requests == 1
            query = resumed(query, page.cursor)

    async def _dead_letter(self) -> KeyValue | None:
        """Return the dead letter with the id that was due last, or None."""
        query = ReverseRange(*span_of(self._keys.dead(self._id)), 1)
        page: Page = await self._dispatcher.read(query, READ_OPTIONS[QUORUM], self._timeout)
        return next(iter(page), None)

    def _matches(self, found: KeyValue) -> bool:
        """Return whether the job `found` has the id."""
        return parse(found)[1].id == self._id
