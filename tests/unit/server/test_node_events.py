"""Tests of the events that an embedded node reports to its program."""

import asyncio
import contextlib
import threading

import pytest

from aegis_replication import LocalCluster, RaftConfig, RaftNode, open, sync
from aegis_replication._core.replica.events import DiskSpaceChanged
from aegis_replication._server.node.event_streams import EventStream
from aegis_replication.events import (
    DiskFilled,
    DiskHasRoom,
    Drained,
    LeaderChanged,
    LeadershipGained,
    LeadershipLost,
    MembersChanged,
    NodeEvent,
    SnapshotInstalled,
    SnapshotMade,
)


async def until(stream: EventStream, kind: type[NodeEvent]) -> NodeEvent:
    """Return the next event of the given type."""
    async with asyncio.timeout(60):
        async for event in stream:
            if isinstance(event, kind):
                return event
    raise AssertionError(f"the stream ended without {kind.__name__}")


@pytest.mark.long
async def test_failover_emits_leadership_gained_and_leader_changed() -> None:
    async with LocalCluster(3) as cluster:
        old = await cluster.wait_leader()
        streams = {name: node.events() for name, node in cluster.nodes.items()}

        await cluster.kill(old)
        new = await cluster.wait_leader()

        gained = await until(streams[new], LeadershipGained)
        assert isinstance(gained, LeadershipGained)
        assert gained.term == cluster.nodes[new].replica().raft.term
        other = next(name for name in cluster.nodes if name != new)
        changed = [event async for event in stream_until_leader(streams[other], new)]
        assert changed[-1] == LeaderChanged(1, gained.term, new)
        assert [event async for event in streams[old]] == []  # a killed node says nothing, and its stream ends


async def stream_until_leader(stream: EventStream, leader: str):  # type: ignore[no-untyped-def]
    async with asyncio.timeout(60):
        async for event in stream:
            yield event
            if isinstance(event, LeaderChanged) and event.leader == leader:
                return


@pytest.mark.long
async def test_draining_leader_emits_leadership_lost_and_drained() -> None:
    async with LocalCluster(3) as cluster:
        leader = cluster.nodes[await cluster.wait_leader()]
        stream, term = leader.events(), leader.replica().raft.term

        is_done = await leader.drain(timeout=60)

        lost, drained = await until(stream, LeadershipLost), await until(stream, Drained)
        assert is_done
        assert isinstance(lost, LeadershipLost)
        assert lost.term == term
        assert drained == Drained(True)


@pytest.mark.long
async def test_membership_change_emits_an_event_on_every_node() -> None:
    async with LocalCluster(3) as cluster:
        db = cluster.client(timeout=60)
        away = next(name for name in cluster.nodes if name != cluster.leader)
        streams = {name: node.events() for name, node in cluster.nodes.items() if name != away}

        await db.remove_node(away)

        for stream in streams.values():
            event = await until(stream, MembersChanged)
            assert isinstance(event, MembersChanged)
            assert event.voters == tuple(name for name in ("n1", "n2", "n3") if name != away)
            assert (event.learners, event.leaving) == ((), ())


@pytest.mark.long
async def test_snapshots_emit_made_and_installed_events() -> None:
    async with LocalCluster(3, snapshot_threshold=20, trailing_entries=0) as cluster:
        db = cluster.client(timeout=60)
        behind = next(name for name in cluster.nodes if name != cluster.leader)
        made = cluster.nodes[await cluster.wait_leader()].events()
        cluster.partition([behind])
        stream = cluster.nodes[behind].events()

        # Until the leader, which keeps what a follower that it heard lately still needs, has forgotten that.
        needed = cluster.nodes[behind].replica().raft.log.last_index + 1
        async with asyncio.timeout(60):
            while cluster.nodes[await cluster.wait_leader()].replica().raft.log.first <= needed:
                await db.put("k", "v")
        snapshot = await until(made, SnapshotMade)
        cluster.heal()
        installed = await until(stream, SnapshotInstalled)

        assert isinstance(snapshot, SnapshotMade)
        assert isinstance(installed, SnapshotInstalled)
        assert snapshot.size_bytes > 0
        assert installed.index >= 20
        assert installed.source in cluster.nodes


async def test_disk_full_and_disk_freed_events_are_emitted_once_each() -> None:
    async with open() as db:
        stream = db.events()

        for free_bytes in (1000, 500, None, None):
            db.node._driver.queue_event(DiskSpaceChanged(free_bytes, "the disk is full"))
            await db.put("k", "v") if free_bytes is None else await db.get("k")
        await db.close()

        told = [event async for event in stream if isinstance(event, DiskFilled | DiskHasRoom)]
        assert told == [DiskFilled("the disk is full"), DiskHasRoom()]


async def test_events_from_own_thread_reach_the_callers_loop() -> None:
    async with open(own_thread=True, snapshot_threshold=5) as db:
        stream = db.events()

        for number in range(10):
            await db.put(f"k{number}", "v")

        assert isinstance(await until(stream, SnapshotMade), SnapshotMade)


async def test_restarted_raft_node_provides_new_event_streams() -> None:
    node = RaftNode(RaftConfig(1), cluster="streams")
    await node.start()
    await node.wait_leader()
    first = node.events()
    await node.stop()
    assert [event async for event in first] == []

    await node.start()
    second = node.events()
    gained = await until(second, LeadershipGained)
    await node.stop()

    assert isinstance(gained, LeadershipGained)


@pytest.mark.long
def test_blocking_api_iterates_over_events() -> None:
    got: list[NodeEvent] = []
    with contextlib.closing(sync.open(snapshot_threshold=5).start()) as db:
        stream = db.events()
        reader = threading.Thread(target=lambda: got.extend(stream))
        reader.start()
        for number in range(10):
            db.put(f"k{number}", "v")
        while not any(isinstance(event, SnapshotMade) for event in got):  # a thread saves it
            db.get("k0")
    reader.join(60)

    assert not reader.is_alive()
