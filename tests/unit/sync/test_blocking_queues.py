"""Tests of the blocking API's work queues."""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from types import SimpleNamespace

import pytest

from aegis_replication import sync


@pytest.mark.long
def test_blocking_worker_retries_buries_and_acknowledges_jobs(aegis_cluster_sync):
    db = aegis_cluster_sync.client()
    queue = db.queue("q", int, attempts=2, backoff=0)
    queue.put(0, id="zero")
    db.transact(lambda tx: queue.within(tx).put(5))

    while job := queue.get(timeout=0):
        with job, db.transaction() as tx:
            tx.increment("total", 10 // job.value)
            queue.within(tx).ack(job)

    assert db.get("total").value == b"2"
    assert [(each.id, each.attempts) for each in queue.dead_letters()] == [("zero", 2)]
    assert (db.queues(), queue.stats()) == (["q"], sync.QueueStats(0, 0, 1, None))
    assert (queue.retry_dead(), queue.purge_dead()) == (1, 0)


@pytest.mark.long
def test_claim_is_extended_while_the_thread_blocks_and_returned_at_ctrl_c(aegis_cluster_sync):
    db = aegis_cluster_sync.client()
    db.queue("q", int).put(1)

    with db.watch(prefix="queues/") as changes, pytest.raises(KeyboardInterrupt):  # noqa: PT012, SIM117
        with db.queue("q", int, visibility=0.3).get():
            assert [next(changes).kind for _ in ("claim", "extension")] == ["put", "put"]
            raise KeyboardInterrupt

    assert db.queue("q", int).get(timeout=20).attempt == 1


def test_close_ends_the_iteration_of_a_blocking_worker(aegis_cluster_sync):
    db = aegis_cluster_sync.client()
    queue = db.queue("q", int)
    queue.put(1)

    with ThreadPoolExecutor() as pool, aegis_cluster_sync.client().watch("done") as done:
        values = pool.submit(lambda: [(job.value, db.put("done", "1"))[0] for job in queue])
        next(done)
        db.get("done")
        db.close()
        assert values.result(30) == [1]


@pytest.mark.long
@pytest.mark.parametrize("is_transact", [False, True])
@pytest.mark.parametrize("is_on_loop", [False, True])
def test_failed_job_rolls_back_the_transaction_around_it(aegis_cluster_sync, is_transact, is_on_loop):
    db = aegis_cluster_sync.client()
    queue = db.queue("q", int, backoff=0)
    queue.put(1)

    def work(tx):
        with queue.get(timeout=60) as job:
            tx.increment("total")
            assert job.attempt == 2

    def run():
        if is_transact:
            db.transact(work)
        else:
            with db.transaction() as tx:
                work(tx)

    async def run_on_loop():  # as in a notebook
        run()

    for _ in range(2):
        asyncio.run(run_on_loop()) if is_on_loop else run()

    assert [(each.key, each.value) for each in db.list()] == [(b"total", b"1")]


class GeventTimeout(BaseException):
    """Stands for gevent.Timeout."""


@pytest.mark.long
@pytest.mark.parametrize(
    ("error", "is_main", "stops"),
    [
        (SystemExit, False, False),
        (SystemExit, True, True),
        (KeyboardInterrupt, False, True),
        (GeneratorExit, False, True),
        (asyncio.CancelledError, True, False),
        (GeventTimeout, True, False),
    ],
)
def test_only_a_request_to_stop_ends_a_worker(aegis_cluster_sync, monkeypatch, error, is_main, stops):
    monkeypatch.setitem(sys.modules, "gevent.timeout", SimpleNamespace(Timeout=GeventTimeout))
    queue = aegis_cluster_sync.client().queue("q", int, backoff=0)
    queue.put(1)

    def is_stopped():
        with suppress(error):
            with queue.get(timeout=60):
                raise error
            return False
        return True

    with ThreadPoolExecutor(1) as pool:
        assert (is_stopped() if is_main else pool.submit(is_stopped).result()) == stops
    assert queue.get(timeout=60).attempt == (1 if stops else 2)


def test_blocking_job_is_extended_postponed_buried_and_lost(aegis_cluster_sync):
    db = aegis_cluster_sync.client()
    queue = db.queue("q", int, attempts=1)
    queue.put(1, id="a")

    queue.get().postpone(0)
    db.transact(lambda tx: queue.within(tx).postpone(queue.get(), 0))
    queue.get().bury("first")
    queue.retry_dead()
    db.transact(lambda tx: queue.within(tx).bury(queue.get(), "second"))
    assert [each.error for each in queue.dead_letters()] == ["second"]
    queue.retry_dead()
    job = queue.get()
    job.extend(60)
    db.delete_range(prefix="queues/")

    with pytest.raises(sync.ClaimLost):
        job.extend()
    assert job.lost.is_set()


@pytest.mark.long
@pytest.mark.parametrize(
    ("handled", "is_before", "stops"),
    [
        (KeyboardInterrupt, False, True),
        (KeyboardInterrupt, True, False),
        (SystemExit, False, False),
        (GeneratorExit, False, False),
    ],
)
def test_error_during_another_exception_ends_a_worker_only_after_ctrl_c(aegis_cluster_sync, handled, is_before, stops):
    queue = aegis_cluster_sync.client().queue("q", int, backoff=0)
    queue.put(1)

    def while_handling(work):
        try:
            raise handled
        except handled:
            work()

    def fail():
        raise TimeoutError

    def run_job():
        with queue.get(timeout=60):
            fail() if is_before else while_handling(fail)

    with pytest.raises(TimeoutError) if stops else nullcontext():
        while_handling(run_job) if is_before else run_job()

    assert queue.get(timeout=60).attempt == (1 if stops else 2)
