"""A stop ends a start that waits to join its cluster."""

import asyncio
import threading
from types import SimpleNamespace

import pytest

import aegis_replication as aegis
from aegis_replication._base.lifecycle import JoinWait
from aegis_replication._server import assembly, embedded
from aegis_replication.errors import Unusable
from tests.support.free_ports import NOBODY
from tests.support.waiting import HUNG_SECONDS

ADDRESSES = {"join": NOBODY, "peer_listen": "127.0.0.1:0"}


@pytest.fixture(params=["greeting", "addition"])
def is_waiting(request, monkeypatch):
    """Let a start wait for ever for the cluster's greeting, or to be added. The event is set when it waits."""
    event = threading.Event()

    async def wait(*_):
        event.set()
        await asyncio.Event().wait()

    async def greet(*_):
        return SimpleNamespace(cluster="aegis", is_sharded=False)

    monkeypatch.setattr(assembly, "greet_cluster", wait if request.param == "greeting" else greet)
    monkeypatch.setattr(embedded, "join", wait)
    return event


async def assert_stop_ends_start(start, stop, is_waiting):
    starting = asyncio.create_task(start())
    assert await asyncio.to_thread(is_waiting.wait, HUNG_SECONDS)
    is_waiting.clear()

    stopping = asyncio.create_task(stop())
    await asyncio.wait([starting, stopping], timeout=HUNG_SECONDS)

    starting.cancel()  # if it hangs
    await stopping
    with pytest.raises(Unusable, match="n2 was stopped while it waited to join"):
        starting.result()


async def test_stop_ends_the_join_of_a_raft_node_which_can_then_start_again(is_waiting):
    node = aegis.RaftNode(aegis.RaftConfig("n2"), "memory", **ADDRESSES)

    for _ in range(2):
        await assert_stop_ends_start(node.start, node.stop, is_waiting)


@pytest.mark.parametrize("own_thread", [False, True])
async def test_close_ends_the_join_of_a_database(is_waiting, own_thread):
    db = aegis.open("memory", node_id="n2", own_thread=own_thread, **ADDRESSES)

    await assert_stop_ends_start(db.start, db.close, is_waiting)


async def test_stop_ends_a_wait_that_begins_after_it():
    wait = JoinWait("n2")

    with wait.stopping(), pytest.raises(Unusable):
        async with asyncio.timeout(HUNG_SECONDS), wait.stoppable():
            await asyncio.Event().wait()
