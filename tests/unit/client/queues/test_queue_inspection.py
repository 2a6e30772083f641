"""Tests of looking up, listing, counting and cancelling jobs, and of ids that have no job."""

import asyncio
from contextlib import contextmanager
from unittest.mock import patch

import pytest

import aegis_replication as aegis
from aegis_replication import ClaimLost, InvalidArgument, JobInfo, QueueStats
from aegis_replication._client.queues import inspection, search
from aegis_replication._client.rpc import groups
from aegis_replication._client.rpc.writer import Writer
from aegis_replication._client.sharding.layouts import Layout
from aegis_replication.state_machine.commands import Range
from tests.support import variants
from tests.support.queue_stories import (  # noqa: F401
    LAYOUTS,
    RANGES,
    _nodes_in_virtual_time,
    _virtual_wall_clock,
    now,
    story,
)

JOBS = b"queues/{q}/job/"
IDS = b"queues/{q}/id/"


@pytest.fixture(autouse=True)
def _small_pages(monkeypatch):
    monkeypatch.setattr(inspection, "PAGE_JOBS", 2)
    monkeypatch.setattr(search, "PAGE_JOBS", 2)


@contextmanager
def recorded_reads(after_page=None):
    """Record the queries of all clients, and await `after_page` after each page of jobs, with or without a snapshot."""
    queries = []
    encode_query = groups.encode_query
    read_each = Layout.read_each

    async def read_page(*arguments):
        result = await read_each(*arguments)
        if after_page:
            await after_page()
        return result

    with (
        patch.object(groups, "encode_query", lambda query: queries.append(query) or encode_query(query)),
        patch.object(Layout, "read_each", read_page),
    ):
        yield queries


def pages(queries):
    return sum(type(each) is Range for each in queries)


async def move(db, key, due_ms):
    """Give a job another due time as a worker of the last release does, which leaves the hint as it is."""
    new_key = JOBS + due_ms.to_bytes(8) + key[-14:]
    await db.batch().delete(key).put(new_key, (await db.get(key)).value).commit()
    return new_key


async def key_of(db, id):
    return JOBS + (await db.get(IDS + id.encode())).value


async def fill(db, count=5):
    """Return the queue with `count` jobs, and in the case of range shards, with a split among them."""
    queue = db.queue("q", int)
    for number in range(count):
        await queue.put(number, id=f"job-{number}")
    shards = await db.shard_map()
    if shards and shards.strategy == "range":
        at = await key_of(db, "job-2")
        await aegis.Cluster(db).split(shards.shard_for_key(at).id, at=at)
    return queue


@pytest.mark.long
@story(layouts=LAYOUTS)
async def test_find_follows_a_job_through_each_state(cluster, db):
    queue = db.queue("q", str, attempts=2, backoff=10, visibility=3)
    for id in ("chosen", None):
        id = await queue.put("ada", id=id, delay=5)
        due_at = pytest.approx(10**9 + now() + 5, abs=0.5)
        assert await queue.find(id) == JobInfo(id, "delayed", "ada", 0, due_at, "", None)
        await asyncio.sleep(6)
        assert (await queue.find(id)).state == "waiting"
        async with await queue.get():
            await asyncio.sleep(20)
            running, stats = await queue.find(id), await queue.stats()
            raise OSError("refused")
        assert running == JobInfo(id, "claimed", "ada", 1, due_at, "", pytest.approx(20, abs=0.5))
        assert stats.longest_claim == pytest.approx(20, abs=0.5)
        found = await queue.find(id)
        assert (found.state, found.attempts, found.error, found.claimed_for) == ("delayed", 1, "OSError: refused", None)
        await (await queue.get()).retry()
        assert await queue.find(id) == JobInfo(id, "dead", "ada", 2, found.due_at, "OSError: refused", None)
        assert not await queue.cancel(id)
        assert (await queue.purge_dead(id), await queue.find(id)) == (1, None)


@pytest.mark.long
@story()
async def test_find_and_duplicate_put_read_no_other_jobs(cluster, db):
    queue = await fill(db)
    await (await queue.get()).retry(delay=100)
    await (await queue.get()).bury("no")
    await queue.retry_dead()
    await db.transact(lambda tx: queue.within(tx).put(9, id="in a transaction"))
    generated = await queue.put(7, delay=500)

    with recorded_reads() as queries:
        for id in ("job-0", "job-1", "job-4", "in a transaction"):
            assert ((await queue.find(id)).id, await queue.put(0, id=id)) == (id, None)
        assert await queue.find("unknown") is None
        assert pages(queries) == 0
        assert ((await queue.find(generated)).value, pages(queries)) == (7, 1)


@story()
async def test_duplicate_put_leaves_a_correct_hint_alone(cluster, db):
    queue = await fill(db, 1)
    before = await db.get(IDS + b"job-0")

    assert await queue.put(1, id="job-0") is None
    assert (await db.get(IDS + b"job-0")).version == before.version


@story()
async def test_find_of_a_dead_letter_with_a_generated_id_reads_no_jobs(cluster, db):
    queue = db.queue("q", int)
    id = await queue.put(1)
    await (await queue.get()).bury("no")

    with recorded_reads() as queries:
        assert ((await queue.find(id)).state, pages(queries)) == ("dead", 0)


@story()
async def test_hint_that_is_too_long_for_a_key_is_ignored(cluster, db):
    queue = await fill(db, 1)
    await db.put(IDS + b"job-0", bytes(70_000))

    assert (await queue.find("job-0")).value == 0


@story()
async def test_search_without_a_hint_reads_a_short_queue_once(cluster, db):
    queue = await fill(db, 1)

    for id, has_job in (("job-0", True), ("ended", False)):
        await db.put(IDS + id.encode(), b"")
        with recorded_reads() as queries, patch.object(search, "Snapshot", wraps=search.Snapshot) as snapshot:
            assert (await queue.find(id) is not None, pages(queries)) == (has_job, 1)
            assert (await queue.put(1, id=id) is None, pages(queries)) == (has_job, 2)
        snapshot.assert_not_called()  # it would turn on the change history


@story()
async def test_duplicate_put_in_a_transaction_reads_no_other_jobs(cluster, db):
    queue = await fill(db)

    with recorded_reads() as queries:
        assert await db.transact(lambda tx: queue.within(tx).put(0, id="job-4")) is None
    assert pages(queries) == 0


@story()
async def test_job_that_ends_during_the_search_for_its_id_causes_no_scan(cluster, db):
    queue, read, running = await fill(db), search.JobSearch.read, []

    async def read_then_ack(*arguments):
        found = await read(*arguments)
        if running:
            await running.pop().ack()
        return found

    with patch.object(search.JobSearch, "read", read_then_ack), recorded_reads() as queries:
        running.append(await queue.get())
        assert await queue.find("job-0") is None
        running.append(await queue.get())
        assert await queue.put(1, id="job-1") == "job-1"

    assert pages(queries) == 0


@variants.quick("range")
@story(layouts=LAYOUTS | RANGES)
async def test_outdated_hint_admits_no_duplicate_and_is_repaired(cluster, db):
    queue = await fill(db)
    await db.put(IDS + b"job-3", b"")
    await move(db, await key_of(db, "job-4"), 2**42)

    assert [(await queue.find(id)).value for id in ("job-3", "job-4")] == [3, 4]
    assert await queue.put(0, id="job-3") is None
    assert await db.transact(lambda tx: queue.within(tx).put(0, id="job-4")) is None

    with recorded_reads() as queries:
        assert [await queue.put(0, id=id) for id in ("job-3", "job-4")] == [None, None]
    assert (pages(queries), (await queue.stats()).waiting) == (0, 5)


@pytest.mark.long
@story(layouts=LAYOUTS | RANGES)
async def test_id_without_a_job_is_taken_by_exactly_one_caller(cluster, db):
    queue = await fill(db)
    await (await queue.get()).bury("no")

    async def put_twice(tx):
        return any(await asyncio.gather(*[queue.within(tx).put(1, id="job-0") for _ in range(2)]))

    def callers():
        return [lambda: queue.put(1, id="job-0"), lambda: db.transact(put_twice), queue.retry_dead]

    for racing in (callers()[:1] * 2, callers()[1:2] * 2, callers()[2:], callers()):
        await db.put(IDS + b"job-0", b"")
        assert sum(map(bool, await asyncio.gather(*[call() for call in racing]))) == 1
        assert [each.id async for each in queue.jobs()].count("job-0") == 1
        await db.delete(await key_of(db, "job-0"))


@story()
async def test_job_that_moves_behind_the_search_is_not_missed(cluster, db):
    queue = await fill(db)
    key, moves = await key_of(db, "job-4"), []

    async def move_once():
        nonlocal key
        if moves:
            key = await move(db, key, moves.pop())

    calls = (lambda: queue.find("job-4"), lambda: queue.put(0, id="job-4"), lambda: queue.cancel("job-4"))
    results = []
    for number, call in enumerate(calls):
        key = await move(db, key, 2**42 + number)
        moves.append(number)
        with recorded_reads(move_once):
            results.append(await call())

    assert (results[0].value, results[1:], (await queue.stats()).waiting) == (4, [None, True], 4)


@pytest.mark.long
@story()
async def test_job_that_evades_each_page_gets_no_duplicate(cluster, db):
    queue = await fill(db, 7)
    key = await move(db, await key_of(db, "job-6"), 2**42)
    pages_read = 0

    async def evade():
        nonlocal key, pages_read
        pages_read += 1
        if pages_read in (1, 3, 4):  # a pass has three pages; this defeats two passes
            key = await move(db, key, 2**42 if pages_read == 3 else pages_read)

    with recorded_reads(evade):
        assert await queue.put(0, id="job-6") is None
    assert (pages_read > 4, (await queue.stats()).waiting) == (True, 7)


@pytest.mark.long
@story(layouts=LAYOUTS)
async def test_cancel_frees_the_id_and_ends_a_claim(cluster, db):
    queue = db.queue("q", int)
    ids = [await queue.put(0, id="claimed"), await queue.put(1, id="delayed", delay=60), await queue.put(2)]
    job = await queue.get()

    assert [await queue.cancel(id) for id in ids * 2] == [True] * 3 + [False] * 3
    assert await db.count() == 0
    assert await queue.put(3, id="claimed") == "claimed"
    with pytest.raises(ClaimLost):
        await job.ack()
    assert (await queue.find("claimed")).value == 3


@story()
async def test_cancel_follows_a_job_that_is_retried_before_the_removal(cluster, db):
    queue = db.queue("q", int)
    id = await queue.put(0)
    claimed = [await queue.get()]

    async def retry():
        if claimed:
            await claimed.pop().retry(delay=60)

    with recorded_reads(retry):
        assert await queue.cancel(id)
    assert (claimed, await db.count()) == ([], 0)


@pytest.mark.long
@story(layouts=LAYOUTS | RANGES)
async def test_clear_removes_jobs_and_ids_but_no_dead_letters_or_other_queues(cluster, db):
    queue = await fill(db, 7)
    await (await queue.get()).bury("no")
    await queue.get()
    await db.put(IDS + b"without a job", b"")
    await db.queue("q2", int).put(1)

    with patch("aegis_replication._client.queues.queue.KEYS_PER_REPLY_MAX", 2):
        assert await queue.clear() == 6

    assert (await queue.stats(), await db.count(), await queue.clear()) == (QueueStats(0, 0, 1, None), 2, 0)


@story()
async def test_page_of_one_state_is_filled_despite_jobs_in_other_states(cluster, db):
    queue = db.queue("q", int)
    for value, delay in enumerate([0, 0, 0, 60, 70]):
        await queue.put(value, delay=delay)
    await queue.get()

    for state, values in [("waiting", [1, 2]), ("delayed", [3, 4])]:
        with patch.object(inspection, "PAGE_JOBS", 4):
            page = await queue.list_jobs(state=state, limit=2)
        assert ([each.value for each in page], page.cursor) == (values, None)


@variants.quick("range")
@story(layouts=LAYOUTS | RANGES)
async def test_jobs_are_listed_by_state_and_in_pages(cluster, db):
    queue = await fill(db)
    await queue.put(5, delay=60)
    await queue.get()
    await db.queue("q", int, visibility=1).get()
    await asyncio.sleep(2)  # the second claim lapses

    async def values(**options):
        return [each.value async for each in queue.jobs(**options)]

    assert await values(page_size=4) == [0, 1, 2, 3, 4, 5]
    assert [await values(state=each) for each in ("claimed", "delayed")] == [[0], [5]]
    assert await values(state="waiting", page_size=1) == [1, 2, 3, 4]
    assert (await values(page_size=2, max_items=3), await values(max_items=0)) == ([0, 1, 2], [])
    first = await queue.list_jobs(limit=4)
    rest = await queue.list_jobs(cursor=first.cursor)
    assert ([each.value for each in rest], rest.cursor) == ([4, 5], None)
    assert (await queue.list_jobs(state="claimed", cursor=JOBS + b"\xff")).items == ()
    for call in (queue.list_jobs(state="dead"), queue.list_jobs(limit=0), queue.find(""), queue.cancel(None)):
        with pytest.raises(InvalidArgument):
            await call


@pytest.mark.long
@story(layouts=LAYOUTS)
async def test_stats_counts_all_jobs_but_reads_only_some(cluster, db):
    queue = db.queue("q", int)
    with patch.object(inspection, "COUNTED_MAX", 3):
        for prefix in (JOBS + bytes(8), JOBS + (2**42).to_bytes(8), b"queues/{q}/dead/"):
            for size in (3, 20):
                await asyncio.gather(*[db.put(prefix + bytes([number]), b"1") for number in range(size)])
                with recorded_reads() as queries:
                    stats = await queue.stats()
                assert (stats.waiting + stats.dead, stats.is_exact) == (size, size == 3 or prefix != JOBS + bytes(8))
                assert len(queries) <= 6
            stats = await queue.stats(exact=True)
            assert (stats.waiting + stats.dead, stats.is_exact) == (20, True)
            await db.delete_range(prefix=prefix)


@pytest.mark.long
@story(layouts=LAYOUTS)
async def test_reader_inspects_by_the_cluster_clock_without_a_write_or_denial(cluster, db):
    queue = await fill(db)
    await db.put(IDS + b"job-4", b"")
    await db.put(IDS + b"without a job", b"")
    await asyncio.sleep(5)
    await db.add_user("root", "admin")
    queue = cluster.client(token=await db.add_user("monitor", "read", prefix="queues/{q}/")).queue("q", int)

    with patch.object(Writer, "write", side_effect=AssertionError("a write")):
        assert await queue.stats() == QueueStats(5, 0, 0, pytest.approx(5, abs=1))
        assert ((await queue.find("job-4")).state, await queue.find("without a job")) == ("waiting", None)
        assert len([each async for each in queue.jobs(state="waiting")]) == 5
    for call in (queue.cancel("job-0"), queue.clear()):
        with pytest.raises(aegis.PermissionDenied):
            await call
