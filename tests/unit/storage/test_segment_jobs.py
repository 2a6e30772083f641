"""On a slow disk, maintenance of the log neither flushes nor renames in the thread of the event loop."""

import errno
import threading
from collections import Counter

import pytest

from aegis_replication.errors import DiskFailed
from aegis_replication.log import HardState
from aegis_replication.simulation.checkers.process import LogSizeChecker
from aegis_replication.storage import segment_jobs
from aegis_replication.storage.memory import MemoryFiles
from aegis_replication.storage.segment_jobs import SegmentJobs
from tests.support import variants
from tests.support.storage_lab import Lab, forgotten

IDLE = 5


class WatchedFiles:
    """Counts the calls that may wait for the disk, by whether a job made them. Can fail the next call of a job."""

    def __init__(self, files):
        self.files, self.is_in_job, self.error = files, False, None
        self.in_job, self.in_loop, self.durable = Counter(), Counter(), set()

    def __getattr__(self, name):
        def call(*arguments, **options):
            is_flush = name == "pwritev" and arguments[0] in self.durable
            if is_flush or name in ("sync", "sync_directory", "rename", "unlink", "allocate", "pread"):
                (self.in_job if self.is_in_job else self.in_loop)[name] += 1
                if self.is_in_job and self.error:
                    error, self.error = self.error, None
                    raise error
            result = getattr(self.files, name)(*arguments, **options)
            if name == "open":
                (self.durable.add if options.get("dsync") else self.durable.discard)(result)
            return result

        return call


class SlowNode:
    """A storage with background flushes. A job runs when `finish_job` is called, or when the storage waits for it."""

    def __init__(self, monkeypatch, seed=0, memory=None):
        node, self.job, self.flush, self.last = self, None, None, 0

        class DeferredThread:
            def __init__(self, target, **options):
                self.start = lambda: setattr(node, "job", target)
                self.is_alive, self.join = lambda: node.job is not None, node.finish_job

        monkeypatch.setattr(segment_jobs, "Thread", DeferredThread)
        self.lab = lab = Lab(seed, wrap=WatchedFiles, memory=memory)
        lab.start()
        self.idle = lab.append(1, 4, group=IDLE)
        lab.write(lab.vote(9, "n3", IDLE), self.idle)
        lab.maintain()
        lab.storage.flushes.mode, lab.storage.flushes.has_helper = "aside", True
        lab.storage.start_flush = self.start_flush
        self.files, self.wal = lab.files, lab.storage._wal
        self.files.in_loop.clear()

    def finish_job(self):
        job, self.job = self.job, None
        if job is not None:
            self.files.is_in_job = True
            job()
            self.files.is_in_job = False

    def start_flush(self):
        self.flush = self.flush or self.lab.storage.begin_flush()

    def end_flush(self):
        if self.flush is not None:
            (handles, position), self.flush = self.flush, None
            for handle in handles:
                self.files.files.sync(handle)
            self.lab.storage.end_flush(position)

    def write(self, entries=1, *, compacts=True):
        first, self.last = self.last + 1, self.last + entries
        writes = [self.lab.append(first, self.last + 1, size=4000)]
        if compacts:
            counted = self.files.in_loop.copy()
            writes.append(forgotten(self.lab, self.last))
            self.files.in_loop = counted  # a node saves its snapshots in a thread
        self.end_flush()
        self.lab.write(*writes, durable=False)
        self.start_flush()

    def turn(self, entries=1, *, compacts=True):
        self.finish_job()
        self.write(entries, compacts=compacts)
        self.lab.storage.maintain()

    def write_until_a_job_runs(self):
        while self.job is None:
            self.turn()

    def write_until_a_job_prepares(self):
        while self.job is None:
            self.turn(compacts=False)


@pytest.mark.long
def test_segments_are_created_and_freed_without_blocking_the_loop(monkeypatch):
    node = SlowNode(monkeypatch, memory=MemoryFiles())

    for _ in range(200):
        node.turn()

    assert node.wal.segment_ids[0] > 8
    assert node.files.in_job["sync_directory"] > 16
    assert node.files.in_job["pread"] > 8, "the new segments were not preloaded"
    assert node.files.in_loop.keys() <= {"pread"}, "only records that are carried forward may be read"


def test_idle_node_flushes_to_free_old_segments(monkeypatch):
    node = SlowNode(monkeypatch, memory=MemoryFiles())
    for _ in range(200):
        node.turn(compacts=False)
    node.write()

    for _ in range(30):
        node.end_flush()
        node.finish_job()
        node.lab.storage.maintain()

    assert len(node.files.list(node.lab.log)) <= 5
    assert node.files.in_loop.keys() <= {"pread"}


@variants.quick("1")
@pytest.mark.parametrize("entries", [1, 5, 40])
def test_background_jobs_keep_log_bounded_under_load(monkeypatch, entries):
    node = SlowNode(monkeypatch, memory=MemoryFiles())
    checker = LogSizeChecker(node.lab.storage, node.files)

    for _ in range(100):
        node.turn(entries)
        checker.check()

    assert node.wal.segment_ids[0] > 3
    assert node.lab.restart()[IDLE].entries == list(node.idle.entries)


def test_a_write_that_needs_the_next_segment_waits_for_its_job(monkeypatch):
    node = SlowNode(monkeypatch)
    node.write_until_a_job_prepares()
    current = node.wal.current.id

    node.write(12, compacts=False)

    assert (node.wal.current.id, node.job, node.files.in_loop) == (current + 1, None, {})


@variants.quick("1")
@pytest.mark.parametrize("seed", range(6))
def test_a_power_cut_before_or_after_a_job_loses_nothing(monkeypatch, seed):
    node = SlowNode(monkeypatch, seed)
    for _ in range(3 + seed):
        node.finish_job()
        node.write_until_a_job_runs()
    if seed % 2:
        node.finish_job()
    node.end_flush()

    node.lab.lose_power("some")

    found = node.lab.start()
    assert (found[IDLE].hard_state, found[IDLE].entries) == (HardState(9, "n3"), list(node.idle.entries))
    assert found[1].base.index + len(found[1].entries) == node.last


def test_an_error_in_a_job_fails_the_log(monkeypatch):
    node = SlowNode(monkeypatch)
    node.write_until_a_job_runs()
    node.files.error = OSError(errno.EIO, "Input/output error")
    node.finish_job()

    with pytest.raises(DiskFailed, match="Input/output error"):
        node.lab.storage.maintain()
    assert node.wal.has_failed


def test_enospc_in_job_rejects_writes_until_space_is_freed(monkeypatch):
    node = SlowNode(monkeypatch)
    node.write_until_a_job_prepares()
    node.files.error = OSError(errno.ENOSPC, "No space left on device")
    node.finish_job()
    assert node.lab.storage.room_bytes is not None

    node.end_flush()
    for _ in range(3):
        node.lab.storage.maintain()

    assert node.lab.storage.room_bytes is None
    assert list(node.wal.preallocation.ready) == [node.wal.current.id + 1]


def test_close_waits_for_running_job(monkeypatch):
    node = SlowNode(monkeypatch)
    node.write_until_a_job_runs()

    node.lab.storage.close()

    assert node.job is None


def test_job_runs_inline_if_thread_cannot_start(monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    jobs, threads = SegmentJobs(), []
    jobs.start_flush = lambda: None

    jobs.run(lambda: threads.append(threading.current_thread().name))
    jobs.wait()
    monkeypatch.setattr(threading.Thread, "start", refuse)
    jobs.run(lambda: threads.append(threading.current_thread().name))

    assert threads == ["aegis-segments", threading.current_thread().name]
