"""Tests of the blocking API's work queues."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from aegis_replication import sync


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
