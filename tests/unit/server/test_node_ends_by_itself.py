"""Tests of how the failure of an embedded node and its cause reach the program."""

import asyncio
import shutil
from pathlib import Path

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication.errors import DiskFailed, NodeFailed, OutcomeUnknown
from aegis_replication.state_machine.commands import Put

HUNG_SECONDS = 60.0
REASON = "node n?1 stopped after a failure: DiskFailed: "


@pytest.mark.long
@pytest.mark.parametrize("own_thread", [False, True])
async def test_calls_and_context_exit_raise_node_failed_with_the_cause(tmp_path: Path, own_thread: bool) -> None:
    async def program() -> None:
        async with aegis.open(tmp_path / "data", own_thread=own_thread, timeout=HUNG_SECONDS) as db:
            await db.put("k", "v")
            shutil.rmtree(tmp_path / "data")

            failure = await db.wait_failed()

            assert isinstance(failure, NodeFailed)
            for call in (db.put("k", "w"), db.get("k"), db.get("k", replica="any"), db.members()):
                with pytest.raises(NodeFailed, match=REASON):
                    await call

    with pytest.raises(NodeFailed, match=REASON) as left:
        await program()

    assert isinstance(left.value.__cause__, DiskFailed)


async def test_pending_calls_raise_node_failed(tmp_path: Path) -> None:
    """The peers never start, so the calls wait for a majority."""
    db = aegis.open(tmp_path / "data", peers=["n2", "n3"], cluster="waits for ever", timeout=HUNG_SECONDS)
    await db.start()
    calls = [asyncio.create_task(call) for call in (db.put("k", "v"), db.get("k"), db.get("k", replica="any"))]
    await asyncio.wait(calls, timeout=0.0)

    db.node.storage.fail("the disk is gone")
    shutil.rmtree(tmp_path / "data")

    for call in calls:
        with pytest.raises(NodeFailed, match="stopped after a failure"):
            await call
    await db.close()


@pytest.mark.long
async def test_logged_write_raises_outcome_unknown_when_the_node_fails(tmp_path: Path) -> None:
    both = {
        name: aegis.open(tmp_path / name, node_id=name, peers=["n1", "n2"], cluster="unknown", timeout=HUNG_SECONDS)
        for name in ("n1", "n2")
    }
    for db in both.values():
        await db.start()
    await both["n1"].put("k", "v")
    leader = next(db for db in both.values() if db.node.is_leader)
    follower = next(db for db in both.values() if db is not leader)
    await leader.put("k", "v")
    await follower.close()

    log = leader.node.replica().raft.log
    last_index = log.last_index
    writing = asyncio.create_task(leader.put("k", "w"))
    while log.last_index == last_index:  # noqa: ASYNC110
        await asyncio.sleep(0)
    shutil.rmtree(tmp_path / leader.node.id)

    with pytest.raises(OutcomeUnknown, match="stopped after a failure"):
        await writing
    await leader.close()


@pytest.mark.long
async def test_wait_failed_lets_a_service_shut_down_with_its_node(tmp_path: Path) -> None:
    async def program() -> None:
        async with aegis.open(tmp_path / "data") as db:
            serving = asyncio.create_task(asyncio.Event().wait())
            failing = asyncio.create_task(db.wait_failed())
            failing.add_done_callback(lambda _: serving.cancel())
            shutil.rmtree(tmp_path / "data")
            await serving

    with pytest.raises(NodeFailed, match=REASON):
        await program()


@pytest.mark.long
async def test_exception_in_the_block_takes_precedence_over_node_failed(tmp_path: Path) -> None:
    async def program() -> None:
        async with aegis.open(tmp_path / "data") as db:
            shutil.rmtree(tmp_path / "data")
            await db.wait_failed()
            raise LookupError("mine")

    with pytest.raises(LookupError, match="mine"):
        await program()


@pytest.mark.long
async def test_wait_failed_returns_none_on_close(tmp_path: Path) -> None:
    async with aegis.open(tmp_path) as db:
        waiting = asyncio.create_task(db.wait_failed())
        await db.put("k", "v")

    assert await waiting is None


@pytest.mark.long
def test_blocking_api_raises_node_failed(tmp_path: Path) -> None:
    def program() -> None:
        with sync.open(tmp_path / "data", timeout=HUNG_SECONDS) as db:
            db.put("k", "v")
            shutil.rmtree(tmp_path / "data")
            db.wait_failed()

            with pytest.raises(NodeFailed, match=REASON):
                db.put("k", "w")

    with pytest.raises(NodeFailed, match=REASON):
        program()


@pytest.mark.long
async def test_raft_node_raises_node_failed(tmp_path: Path) -> None:
    node = aegis.RaftNode(aegis.RaftConfig(), tmp_path / "data")

    async def program() -> None:
        async with node:
            await node.wait_leader(timeout=HUNG_SECONDS)
            shutil.rmtree(tmp_path / "data")
            await node.node.wait_failed()

            assert not node.is_leader
            with pytest.raises(NodeFailed, match=REASON):
                await node.propose(Put(b"k", b"v"), timeout=HUNG_SECONDS)
            with pytest.raises(NodeFailed, match=REASON):
                await node.wait_leader(timeout=HUNG_SECONDS)

    with pytest.raises(NodeFailed, match=REASON):
        await program()


@pytest.mark.long
async def test_database_that_failed_can_be_started_again(tmp_path: Path) -> None:
    db = aegis.open(tmp_path / "data", timeout=HUNG_SECONDS)
    await db.start()
    await db.put("k", "v")
    (tmp_path / "data").rename(tmp_path / "elsewhere")
    await db.wait_failed()
    (tmp_path / "elsewhere").rename(tmp_path / "data")

    await db.start()

    found = await db.get("k")
    assert found is not None
    assert found.value == b"v"
    await db.close()
