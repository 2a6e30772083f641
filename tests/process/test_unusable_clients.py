"""A call that can never succeed raises Unusable, and no wait of the client outlasts that error."""

import asyncio
import os
import shutil
import signal
from contextlib import AsyncExitStack

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication.raft import RaftConfig, RaftNode
from tests.support.free_ports import NOBODY
from tests.support.shared_nodes import kill_nodes, no_node_left, node_of, node_processes
from tests.support.waiting import HUNG_SECONDS, until


async def enter(block):
    async with block:
        pass


async def write(tx):
    await tx.put("a", "1")


def calls_of(db, tmp_path):
    """Return a call of each kind, by name. Those with retries of their own would go on for the client's timeout."""
    return {
        "get": lambda: db.get("a"),  # first, because a write on a dead connection has an unknown outcome
        "put": lambda: db.put("a", "1"),
        "stale get": lambda: db.get("a", consistency="one"),
        "get at all": lambda: db.get("a", consistency="all"),
        "list": db.list,
        "ttl": lambda: db.ttl("a"),
        "transact": lambda: db.transact(write),
        "read in transact": lambda: db.transact(lambda tx: tx.get("a")),
        "lease": lambda: enter(db.lease()),
        "lock": lambda: enter(db.lock("b")),
        "lock with a timeout": lambda: enter(db.lock("b", timeout=HUNG_SECONDS)),
        "semaphore": lambda: enter(db.semaphore("c", 2)),
        "campaign": lambda: enter(db.election("d").campaign("me")),
        "observe": lambda: anext(db.election("d").observe()),
        "watch": lambda: enter(db.watch("a")),
        "mirror": lambda: enter(db.mirror("a")),
        "enqueue": lambda: db.queue("q", str).put("job"),
        "job": lambda: db.queue("q", str).get(),
        "job with a timeout": lambda: db.queue("q", str).get(timeout=HUNG_SECONDS / 2),
        "members": db.members,
        "crdt": lambda: db.crdt("hits", aegis.GCounter).increment(),
        "crdts": db.crdts,
        "backup": lambda: db.backup(tmp_path / "backup"),
    }


async def other_outcomes(calls):
    """Make the calls one after another, and return the outcomes that aren't Unusable."""
    outcomes = {}
    for name, call in calls.items():
        [outcomes[name]] = await asyncio.gather(asyncio.wait_for(call(), HUNG_SECONDS), return_exceptions=True)
    return {name: each for name, each in outcomes.items() if not isinstance(each, aegis.Unusable)}


def test_handlers_of_temporary_errors_catch_unusable():
    assert issubclass(sync.Unusable, aegis.Unavailable)


@pytest.mark.parametrize("state", ["closed", "never started", "closed before its start"])
async def test_calls_to_a_database_that_is_not_open_raise_unusable(state, tmp_path):
    db = aegis.open()
    if state == "closed":
        await (await db.start()).put("a", "1")
    if state != "never started":
        await db.close()

    assert await other_outcomes(calls_of(db, tmp_path)) == {}


async def test_call_during_the_start_may_be_retried(tmp_path):
    starting = asyncio.create_task((db := aegis.open(tmp_path)).start())
    await asyncio.sleep(0)

    with pytest.raises(aegis.Unavailable) as raised:
        await db.get("a")
    await (await starting).close()

    assert not isinstance(raised.value, aegis.Unusable)


async def test_stopped_raft_node_raises_unusable():
    async with RaftNode(RaftConfig(node_id=1, peers=[1]), "memory") as node:
        pass

    with pytest.raises(aegis.Unusable):
        await node.wait_leader()


async def test_outage_is_not_unusable_but_a_close_during_it_is():
    async with aegis.connect(NOBODY, timeout=HUNG_SECONDS) as db:
        waiting = asyncio.create_task(db.put("a", "1"))
        with pytest.raises(aegis.Unavailable) as raised:
            await db.get("a", timeout=0.01)

    assert not isinstance(raised.value, aegis.Unusable)
    with pytest.raises(aegis.Unusable):
        await waiting


def test_blocking_calls_raise_unusable_after_a_close():
    with sync.open() as db:
        with db.watch("a") as changes, db.mirror("a") as mirror:
            pass
        for call in (changes.get, mirror.changed):
            with pytest.raises(sync.Unusable):
                call()

    with pytest.raises(sync.Unusable):
        db.put("a", "1")


@pytest.fixture
def directory(tmp_path):
    with no_node_left(tmp_path / "data") as path:
        yield path


def remove(directory, successor):
    """Remove a shared directory in use. Return the open database that replaces it, if `successor` has options."""
    directory.rename(removed := directory.with_name("removed"))
    kill_nodes(directory)
    until("the node ends", lambda: not node_processes(directory))
    shutil.rmtree(removed)
    if successor is None:
        return sync.open()
    other = directory.with_name("other")  # a client would find a directory that is only half created
    with sync.open(other, **successor) as db:
        db.put("a", "new")
    other.rename(directory)
    return sync.open(directory, shared=True, **successor)


@pytest.mark.long
@pytest.mark.parametrize("successor", [None, {}, {"cluster": "other"}])
async def test_calls_raise_unusable_after_the_directory_is_removed_or_replaced(directory, tmp_path, successor):
    async with aegis.open(directory, shared=True, timeout=10 * HUNG_SECONDS) as db:
        await db.put("a", "1")

        with await asyncio.to_thread(remove, directory, successor):
            assert await other_outcomes(calls_of(db, tmp_path)) == {}


async def test_waits_end_with_unusable_when_the_directory_is_removed(directory):
    async with aegis.open(directory, shared=True, timeout=10 * HUNG_SECONDS) as db, AsyncExitStack() as blocks:
        await db.batch().put("locks/{e}/holder/0", "other").commit()
        changes = await blocks.enter_async_context(db.watch("a"))
        mirror = await blocks.enter_async_context(db.mirror("a"))
        leaders = db.election("e").observe()
        await anext(leaders)
        queued = await blocks.enter_async_context(db.watch(prefix="locks/"))
        waiter = asyncio.create_task(enter(db.lock("e", ttl=600)))
        await anext(queued)
        await db.queue("q", str).put("job")
        job = await (await db.queue("q", str).get()).__aenter__()
        worker = asyncio.create_task(anext(db.queue("q", str)))

        async def follow_mirror():
            await mirror.changed()
            await mirror.changed()

        waits = {
            "watch": changes.get,
            "mirror": follow_mirror,
            "observe": lambda: anext(leaders),
            "lock": lambda: waiter,
            "worker": lambda: worker,
        }
        with await asyncio.to_thread(remove, directory, None):
            assert await other_outcomes(waits) == {}
            await asyncio.wait_for(job.__aexit__(None, None, None), HUNG_SECONDS)  # it doesn't repeat the write


@pytest.mark.long
def test_blocking_holder_loses_its_lock_to_the_removal_of_the_directory_and_not_to_time(directory):
    def hold(db):
        with db.lock("a", ttl=30) as held:
            remove(directory, None).close()
            until("the lock is lost", lambda: not held.is_valid)

    with sync.open(directory, shared=True, timeout=HUNG_SECONDS) as db:
        with pytest.raises(sync.LeaseLost, match="removed or replaced"):
            hold(db)
        with pytest.raises(sync.Unusable):
            db.get("a")


@pytest.mark.long
async def test_write_in_flight_ends_with_an_unknown_outcome_when_the_directory_is_removed(directory):
    async with aegis.open(directory, shared=True, timeout=10 * HUNG_SECONDS) as db:
        await db.put("a", "1")
        os.kill(node_of(directory), signal.SIGSTOP)
        writing = asyncio.create_task(db.put("a", "2"))
        await asyncio.sleep(0)

        with await asyncio.to_thread(remove, directory, None), pytest.raises(aegis.OutcomeUnknown) as raised:
            await asyncio.wait_for(writing, HUNG_SECONDS)

    assert isinstance(raised.value.__cause__, aegis.Unusable)
