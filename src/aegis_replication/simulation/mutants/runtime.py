"""Mutants of the work on a node's event loop: flushes, marks, segment jobs, snapshot work and the timing of turns."""

from collections.abc import Callable, Sequence
from typing import Any

from aegis_replication._core.consensus.leader import Leader
from aegis_replication._core.replica.effects import StoreChunk
from aegis_replication._server.runtime.log_work import LogWork
from aegis_replication._server.runtime.snapshot_work import SnapshotWork
from aegis_replication._server.runtime.store_work import StoreWork
from aegis_replication._server.runtime.turn_scheduler import TurnScheduler
from aegis_replication.errors import DiskFailed
from aegis_replication.log import LogWrite
from aegis_replication.simulation.mutants.mutant import Mutant, around, instead
from aegis_replication.storage.flush import Flusher
from aegis_replication.storage.recycling import Recycler
from aegis_replication.storage.segment_jobs import SegmentJobs

# --- the log ---


def _skip_inline_flush(write: Any, work: LogWork, writes: Sequence[LogWrite]) -> bool:
    if work._flusher.is_inline and work._writes_being_flushed is None:
        work._storage.write(writes, durable=False)
        return True
    return bool(write(work, writes))


def _report_later_writes(on_flush_ended: Any, work: LogWork, error: DiskFailed | None) -> None:
    work._writes_being_flushed, work._unflushed_writes = (
        [*(work._writes_being_flushed or ()), *work._unflushed_writes],
        [],
    )
    on_flush_ended(work, error)


def _end_without_error(end: Any, flusher: Flusher, error: DiskFailed | None) -> None:
    if error is not None:
        flusher._storage._wal._failure = None  # type: ignore[attr-defined]
    end(flusher, None)


def _forget_waiting_writes(write: Any, work: LogWork, writes: Sequence[LogWrite]) -> bool:
    if work._flusher.is_inline and work._writes_being_flushed is not None:
        work._storage.write(writes, durable=False)
        work._writes_being_flushed = [*work._writes_being_flushed, *work._unflushed_writes, *writes]
        work._unflushed_writes = []
        return False
    return bool(write(work, writes))


def _report_writes_with_mark(on_flush_ended: Any, work: LogWork, error: DiskFailed | None) -> None:
    if not work._writes_being_flushed:
        work._writes_being_flushed, work._unflushed_writes = work._unflushed_writes, []
    on_flush_ended(work, error)


# --- segment jobs ---


def _trust_deferred_flush(flush_to: Any, recycler: Recycler, end: int) -> bool:
    return bool(flush_to(recycler, end)) or recycler._jobs.is_in_background


def _abandon_job(wait: Any, jobs: SegmentJobs) -> None:
    jobs._thread = None
    wait(jobs)


# --- snapshot work ---


async def _skip_waiting(work: SnapshotWork, function: Callable[..., Any], *arguments: object) -> Any:
    """Start a flush of a snapshot's file in a thread, and continue at once."""
    result = work._loop.run_in_executor(None, function, *arguments)
    return 0 if function.__name__ == "publish" and not arguments else await result


def _store_concurrently(work: SnapshotWork, request: Any) -> None:
    work._start_task(request.group, work._store_chunk(request))


async def _share_earlier_flush(flush: Any, work: StoreWork, *, is_urgent: bool) -> None:
    if not work._last_successful_flush:
        await flush(work, is_urgent=is_urgent)


# --- turns ---


def _drop_deferred_turn(on_client_input: Any, scheduler: TurnScheduler) -> None:
    if scheduler._now() >= scheduler._defer_until:
        on_client_input(scheduler)


def _run_only_at_once(on_input: Any, scheduler: TurnScheduler) -> None:
    if not scheduler._light_load_turns_needed:
        on_input(scheduler)


def _defer_any_progress(leader: Leader, source: str, message: Any) -> bool:
    followers = leader.replication.progress
    return source in followers and followers[source].match < message.matched == leader.state.log.last_index


RUNTIME = (
    Mutant(
        "inline_flush_skipped",
        "in inline mode, a write is reported as durable without a flush",
        (around(LogWork, "_write", _skip_inline_flush),),
    ),
    Mutant(
        "flush_covers_later_writes",
        "a background flush also counts for the writes that came after its start",
        (around(LogWork, "_on_flush_ended", _report_later_writes),),
    ),
    Mutant(
        "helper_error_ignored",
        "a background flush that failed counts as successful",
        (around(Flusher, "_end", _end_without_error),),
        scenario="flush-modes",
    ),
    Mutant(
        "helper_exit_ends_flush",
        "a background flush counts as successful when its helper process exits",
        (instead(Flusher, "_flush_inline", lambda flusher: flusher._end(None)),),
        scenario="flush-modes",
    ),
    Mutant(
        "mode_change_skips_flush",
        "after a change to inline mode, the last background flush also counts for later writes",
        (around(LogWork, "_write", _forget_waiting_writes),),
        scenario="flush-modes",
    ),
    Mutant(
        "mark_flush_covers_later_writes",
        "the background flush of a mark also counts for the writes that came after its start",
        (around(LogWork, "_on_flush_ended", _report_writes_with_mark),),
        scenario="flush-modes",
    ),
    Mutant(
        "deferred_flush_not_awaited",
        "a segment job frees segments as soon as the recycler has asked for a flush",
        (around(Recycler, "_flush_to", _trust_deferred_flush),),
        scenario="flush-modes",
    ),
    Mutant(
        "segment_job_not_awaited",
        "a write that needs the next segment doesn't wait for the job that creates it",
        (around(SegmentJobs, "wait", _abandon_job),),
        scenario="flush-modes",
    ),
    Mutant(
        "snapshot_flush_not_awaited",
        "a snapshot counts as saved before its thread has flushed and renamed it",
        (instead(SnapshotWork, "_in_thread", _skip_waiting),),
    ),
    Mutant(
        "chunks_stored_concurrently",
        "a snapshot chunk is stored while a thread still flushes the previous one",
        (instead(SnapshotWork._by_type, StoreChunk, _store_concurrently),),
    ),
    Mutant(
        "checkpoint_shares_earlier_flush",
        "a checkpoint relies on a flush of the store that began before it",
        (around(StoreWork, "_flush", _share_earlier_flush),),
        scenario="disk-store",
    ),
    Mutant(
        "deferred_turn_dropped",
        "a request that comes right after an immediate turn gets no turn",
        (around(TurnScheduler, "on_client_input", _drop_deferred_turn),),
    ),
    Mutant(
        "input_dropped_under_load",
        "input gets no turn if the load is too high for an immediate one",
        (around(TurnScheduler, "on_input", _run_only_at_once),),
    ),
    Mutant(
        "committing_ack_deferred",
        "an acknowledgement is deferred although it commits an entry",
        (instead(Leader, "is_redundant", _defer_any_progress),),
    ),
)
