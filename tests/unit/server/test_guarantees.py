"""Promises of docs/guarantees.md as a program sees them, on real nodes in virtual time. `-m promise` runs the rest."""

import asyncio
import time
from types import SimpleNamespace

import pytest
from msgspec import Struct
from msgspec.structs import replace

import aegis_replication as aegis
from aegis_replication import LocalCluster
from aegis_replication.log import FORMAT_HIGHEST, FORMAT_PREVIOUS
from aegis_replication.state_machine.commands import Put
from tests.support.class_deploys import NODES, Nodes
from tests.support.queue_stories import now, story
from tests.support.stored_shards import _quick_disks  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

HOUR = 3_600


class User(Struct):
    email: str


def step_wall_clock(monkeypatch, seconds):
    """Make the system clock of all nodes wrong by `seconds`."""
    clock = SimpleNamespace(time=lambda: 10**9 + now() + seconds, time_ns=lambda: int(clock.time() * 1e9))
    monkeypatch.setattr("aegis_replication._server.node.node.time", SimpleNamespace(**vars(time) | vars(clock)))


def followers(cluster):
    return [name for name in cluster.nodes if name != cluster.leader]


async def value_of(db, key, **options):
    return (item := await db.get(key, **options)) and item.value


# --- writes ---


@pytest.mark.promise("Writes are ordered")
@story(3)
async def test_all_nodes_apply_concurrent_writes_in_the_order_of_their_versions(cluster, db):
    clients, values = [cluster.client() for _ in range(3)], [b"%d" % number for number in range(30)]
    before = await db.put("key", "before")

    versions = await asyncio.gather(*[clients[int(value) % 3].put("key", value) for value in values])
    await asyncio.sleep(1)

    assert sorted(versions) == [*range(before + 1, before + 31)]
    for name in [*followers(cluster), cluster.leader]:
        await db.transfer_leader(name)
        item = await db.get("key")
        assert (item.version, item.value) == max(zip(versions, values, strict=True)), name


@pytest.mark.promise("A write is atomic")
@story()
async def test_batch_whose_last_step_fails_changes_nothing(cluster, db):
    await db.batch().put("kept", "1").put("text", "no number").commit()

    with pytest.raises(aegis.NotAnInteger):
        await db.batch().put("new", "1").delete("kept").increment("text").commit()

    assert [item.key async for item in db.scan()] == [b"kept", b"text"]


@pytest.mark.promise("An error tells you whether the write may have happened")
@story(3)
async def test_failed_write_takes_effect_later_only_if_it_raised_outcome_unknown(cluster, db):
    await db.put("key", "opens the session")
    leader, (returning, absent) = cluster.leader, followers(cluster)
    await cluster.kill(returning)
    await cluster.kill(absent)

    with pytest.raises(aegis.OutcomeUnknown):
        await db.put("logged", "1", timeout=2)
    with pytest.raises(aegis.Unavailable):
        await db.put("refused", "1", timeout=2)
    await cluster.start(returning)

    assert await cluster.wait_leader() == leader
    assert [await value_of(db, key) for key in ("logged", "refused")] == [b"1", None]


@pytest.mark.promise("A write that the client retries is applied once")
@story(3)
async def test_write_that_is_resent_to_the_next_leader_is_applied_once(cluster, db):
    await db.increment("count")
    logs = [cluster.nodes[name].replica().raft.log for name in followers(cluster)]
    last_index = cluster.nodes[cluster.leader].replica().raft.log.last_index

    write = asyncio.create_task(db.increment("count"))
    while all(log.last_index <= last_index for log in logs):  # noqa: ASYNC110
        await asyncio.sleep(0)
    cluster.partition([old := cluster.leader])
    await cluster.kill(old)

    assert not write.done()
    assert (await write, await value_of(db, "count")) == (2, b"2")


# --- indexes ---


@pytest.mark.promise("A lookup by a unique value sees every earlier write")
@story(3, {"leader that never steps down": {"check_quorum": False}})
async def test_unique_lookup_sees_a_write_that_a_replaced_leader_has_missed(cluster, db):
    reader, writer = (
        each.collection("users/", User, indexes=[aegis.Index("email", unique=True)]) for each in (db, cluster.client())
    )
    await reader.build_indexes()
    assert await reader.find_one(email="ada@example.org") is None
    cluster.partition([cluster.leader])

    await writer.put("ada", User("ada@example.org"), timeout=60)

    assert (await reader.find_one(email="ada@example.org", timeout=60)).key == "ada"


# --- queues ---


@pytest.mark.promise("No job is lost")
@story(3)
async def test_job_outlasts_its_workers_and_the_leader_and_ends_as_a_dead_letter(cluster, db):
    queue = db.queue("q", str, visibility=1, attempts=2)
    await queue.put("job")

    first = await queue.get()
    await cluster.kill(cluster.leader)
    second = await queue.get(timeout=10)

    assert (first.attempt, second.attempt, await queue.get(timeout=10)) == (1, 2, None)
    assert [letter.value async for letter in queue.dead_letters()] == ["job"]


@pytest.mark.promise("One worker at a time holds a job")
@story()
async def test_second_worker_gets_a_job_only_after_the_visibility_of_the_first(cluster, db):
    first, second = (cluster.client().queue("q", str, visibility=5) for _ in range(2))
    await first.put("job")
    held = await first.get()

    assert await second.get(timeout=4.5) is None
    assert (await second.get(timeout=2)).id == held.id


@pytest.mark.promise("Workers get jobs in the order in which the jobs become due")
@story()
async def test_backlog_is_delivered_in_the_order_of_its_due_times(cluster, db):
    queue = db.queue("q", int)
    for delay in (3, 1, 4, 0, 2):
        await queue.put(delay, delay=delay)

    await asyncio.sleep(5)

    assert [(await queue.get()).value for _ in range(5)] == [0, 1, 2, 3, 4]


# --- watches, leases and locks ---


@pytest.mark.promise("A watch delivers each change once and in order")
@story(3)
async def test_watch_delivers_each_change_once_and_in_order_while_leaders_die(cluster, db):
    async def collect(changes):
        return [int((await changes.get(timeout=10)).value) for _ in range(9)]

    async with db.watch("count") as changes:
        seen = asyncio.create_task(collect(changes))
        for _ in range(3):
            await asyncio.gather(db.increment("count"), db.increment("count"))
            await cluster.kill(leader := cluster.leader)
            await db.increment("count")
            await cluster.start(leader)

        assert await seen == [*range(1, 10)]
        assert await changes.get(timeout=1) is None


@pytest.mark.promise("A dead process's leases and locks end after their ttl")
@story(3)
async def test_lock_of_a_holder_that_stops_renewing_passes_on_after_its_ttl(cluster, db):
    holder = cluster.client()
    with pytest.MonkeyPatch.context() as dying:  # neither renews nor releases
        dying.setattr("aegis_replication._client.coordination.renewal.Renewals.add", lambda *_: None)
        dying.setattr("aegis_replication._client.coordination.lease.Lease._guard_task", lambda _: None)
        await holder.lock("job", ttl=5).__aenter__()
    began = now()

    async with db.lock("job", timeout=10):
        assert 4.9 < now() - began < 6


@pytest.mark.promise("Leaving a `with` block releases its lock or lease")
@story()
async def test_lock_and_lease_are_released_at_the_end_of_their_block(cluster, db):
    async with db.lock("job", ttl=HOUR), db.lease(HOUR) as lease:
        await db.put("present", "yes", lease=lease)

    assert await db.get("present") is None
    async with cluster.client().lock("job", timeout=1):
        pass


@pytest.mark.promise("A write that is fenced with a lock is refused once the lock is lost")
@story()
async def test_fenced_batch_and_transaction_of_a_former_holder_write_nothing(cluster, db):
    async with db.lock("job") as former:
        await db.batch().fence(former).put("report", "in time").commit()

    async with cluster.client().lock("job"):
        with pytest.raises(aegis.LeaseLost):
            await db.batch().fence(former).put("report", "late").commit()
        with pytest.raises(aegis.LeaseLost):
            await db.transact(lambda tx: tx.fence(former).put("report", "late"))

    assert await value_of(db, "report") == b"in time"


# --- the cluster ---


@pytest.mark.promise("The cluster serves reads and writes while a majority")
@story(5)
async def test_three_of_five_nodes_serve_calls_and_keep_their_leader_when_the_others_return(cluster, db):
    minority = [cluster.leader, followers(cluster)[0]]
    cluster.partition(minority)

    await db.put("key", "value")
    assert await value_of(db, "key") == b"value"

    raft = cluster.nodes[cluster.leader].replica().raft
    term = raft.term
    await asyncio.sleep(3)
    cluster.heal()
    await db.put("key", "everywhere", consistency="all")
    assert (raft.is_leader, raft.term) == (True, term)


@pytest.mark.promise("You can add, remove and replace any node")
@story(3)
async def test_no_write_fails_or_repeats_while_the_leader_is_replaced_by_a_new_node(cluster, db):
    counts, is_replaced = [], asyncio.Event()

    async def keep_writing():
        while not is_replaced.is_set():
            counts.append(await db.increment("count"))
            await asyncio.sleep(0.01)

    async with asyncio.TaskGroup() as group:
        group.create_task(keep_writing())
        old, staying = cluster.leader, followers(cluster)
        added = await cluster.add_node()
        await db.remove_node(old)
        await asyncio.sleep(0.5)
        assert {row.node for row in (await db.members()).members if row.role == "voter"} == {*staying, added}
        assert cluster.leader != old
        await cluster.kill(staying[0])  # the new node is needed for a majority
        await asyncio.sleep(0.5)
        is_replaced.set()

    assert counts == [*range(1, await db.increment("count"))]


@pytest.mark.promise("A cluster rejects a node that could corrupt its data")
@story(3)
async def test_member_whose_data_is_from_another_cluster_is_refused(cluster, db):
    leader, name = cluster.nodes[cluster.leader].groups, followers(cluster)[0]
    own = cluster.nodes[name].groups.peer_info

    foreign = replace(own, origin=leader.origin + 1)

    assert leader.peer_refusal(name, own) is None
    assert "separately bootstrapped clusters" in leader.peer_refusal(name, foreign).reason


@pytest.mark.promise("If a shard loses its majority")
@story(3, {"one replica each": {"shards": aegis.Sharding("hash", 3, replication_factor=1)}})
async def test_only_the_keys_of_a_shard_without_a_majority_fail(cluster, db):
    keys = [f"key/{number}" for number in range(12)]
    for key in keys:
        await db.put(key, "before")
    await asyncio.sleep(5)  # until the nodes have reported their keys
    (lost,) = [row for row in (await aegis.Cluster(db).shards()).shards if row.voters == ("n3",)]

    await cluster.kill("n3")
    reads = await asyncio.gather(*[value_of(db, key, timeout=2) for key in keys], return_exceptions=True)

    served = [key for key, read in zip(keys, reads, strict=True) if read == b"before"]
    assert 0 < len(keys) - len(served) == sum(isinstance(read, aegis.Unavailable) for read in reads) == lost.keys
    assert await db.write_batch([Put(key.encode(), b"after") for key in served], timeout=2)


@pytest.mark.promise("Nodes of this release and the previous one can share a cluster")
def test_cluster_keeps_the_previous_format_under_any_leader_until_the_last_node_is_upgraded(tmp_path):
    async def main():
        async with Nodes(tmp_path, format_highest=FORMAT_PREVIOUS) as nodes:
            for name in ("n2", "n1", "n3"):
                for leader in NODES:
                    await (db := await nodes.lead(leader)).increment("count")
                    assert (await db.members()).format == FORMAT_PREVIOUS
                await nodes.restart(name, format_highest=FORMAT_HIGHEST)

            db = await nodes.lead("n1")
            await asyncio.sleep(1)
            assert ((await db.members()).format, await value_of(db, "count")) == (FORMAT_HIGHEST, b"9")

    run(main())


@pytest.mark.promise("With the default settings, a wrong clock")
@pytest.mark.parametrize("step", [HOUR, -HOUR])
def test_step_of_the_system_clock_causes_no_election_and_no_outdated_read(monkeypatch, step):
    async def main():
        async with LocalCluster(3, seed=1) as cluster:
            db = cluster.client()
            await db.put("key", "old")
            raft = cluster.nodes[cluster.leader].replica().raft
            term = raft.term

            step_wall_clock(monkeypatch, step)
            await asyncio.sleep(2)
            await db.put("key", "new")

            assert await value_of(db, "key", replica="any") == b"new"
            assert (raft.is_leader, raft.term) == (True, term)

    run(main())
