"""Tests of what a cluster takes and refuses while its nodes lack room."""

import asyncio
from functools import partial
from unittest.mock import patch

import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication import LocalCluster
from aegis_replication._classes.runner import ClassRunner
from aegis_replication._client.rpc.exchange import Exchange
from aegis_replication._server.node.room_watch import RoomWatch
from aegis_replication.crdt import ORSet
from aegis_replication.errors import DiskFull
from aegis_replication.state_machine.txn import ALWAYS, Remove, Txn, Write
from tests.support import variants
from tests.support.queue_stories import _nodes_in_virtual_time, _virtual_wall_clock  # noqa: F401
from tests.support.virtual_time import run

REFUSED_SECONDS = 0.5


class User(msgspec.Struct):
    email: str
    city: str


class Seats(aegis.StateMachine):
    taken: dict[str, str]

    def __init__(self) -> None:
        self.taken = {}

    @aegis.command
    def book(self, seat: str) -> None:
        self.taken[seat] = "taken"

    @aegis.command
    def free(self, seat: str) -> None:
        del self.taken[seat]

    @aegis.command
    def move(self, seat: str, other: str) -> None:
        self.taken[other] = self.taken.pop(seat)

    @aegis.command
    def order(self) -> tuple[int, list[str]]:
        return self.index, list(self.taken)

    @aegis.query
    def booked(self) -> list[str]:
        return sorted(self.taken)


class Room:
    """A cluster whose nodes all measure the room that a test sets."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster, self.db = cluster, cluster.client(timeout=60)
        self.room_bytes = 2**40

    async def set(self, room_bytes: int) -> None:
        self.room_bytes = room_bytes
        await asyncio.sleep(1.1)  # of virtual time, in which all nodes measure


def in_cluster(test, layouts=(None, 2)):
    """Run `test` with a Room in virtual time, by default with and without shards."""

    async def main(shards, monkeypatch):
        made: list[Room] = []
        monkeypatch.setattr(
            RoomWatch, "_memory_rooms", lambda *_: [(each.room_bytes, "7 MiB are missing") for each in made]
        )
        async with LocalCluster(3, shards=shards, machines=[Seats], seed=1) as cluster, asyncio.timeout(600):
            made.append(Room(cluster))
            await test(made[0])

    @pytest.mark.parametrize("shards", layouts)
    def run_test(shards, monkeypatch):
        run(main(shards, monkeypatch))

    return run_test


@pytest.mark.promise("A cluster that runs out of disk space or memory")
@in_cluster
async def test_writes_are_refused_with_the_missing_amount_until_there_is_room(room):
    await room.set(-1)

    with pytest.raises(DiskFull, match=r"no room for more data: 7 MiB are missing.*deletes are still served"):
        await room.db.put("key", "refused", timeout=REFUSED_SECONDS)
    assert await room.db.get("key") is None
    await room.set(2**40)
    await room.db.put("key", "taken")


@in_cluster
async def test_refused_command_is_undone_without_loading_its_instance_again(room):
    seats, names = room.db.machine(Seats), [letter * 500 for letter in "cab"]
    await asyncio.sleep(2)  # of virtual time, in which a shard gets its preferred leader. A new one loads anew
    for name in names:
        await seats.book(name)
    await room.set(-1)

    with patch.object(ClassRunner, "make_draft", side_effect=AssertionError):
        for refused in (partial(seats.book, "new"), partial(seats.move, names[0], "x" * 501)):
            with pytest.raises(DiskFull):
                await refused(timeout=REFUSED_SECONDS)
        assert await seats.order() == (4, names)
        await seats.move(names[0], "x" * 500)

    assert await seats.booked() == [*names[1:], "x" * 500]


@in_cluster
async def test_refused_write_is_not_sent_again_just_before_its_timeout(room):
    await room.set(-1)
    sent_at, send, loop = [], Exchange.send, asyncio.get_running_loop()

    def note(exchange, call, *arguments):
        if call.backpressure is not None:
            sent_at.append(call.deadline - loop.time())
        send(exchange, call, *arguments)

    with patch.object(Exchange, "send", note):
        for tenths in range(25, 35):
            with pytest.raises(DiskFull):
                await room.db.put("key", "refused", timeout=tenths / 10)

    assert min(sent_at) > 0.24


@in_cluster
async def test_status_shows_the_room_and_what_is_missing(room):
    await room.set(-5)

    reports = [node.status_report() for node in room.cluster.nodes.values()]

    assert {(report.room_bytes, report.why_full) for report in reports} == {(-5, "7 MiB are missing")}


@pytest.mark.promise("A cluster that runs out of disk space or memory")
@in_cluster
async def test_transaction_that_reads_and_deletes_needs_no_room(room):
    keys = [f"key/{number}" for number in range(8)]
    for key in keys:
        await room.db.put(key, "value")
    await room.set(-1)

    async with room.db.transaction() as tx:
        for key in keys:
            assert await tx.get(key)
            await tx.delete(key)

    assert await room.db.count(prefix="key/") == 0


@in_cluster
async def test_indexed_records_are_found_and_deleted_without_room(room):
    users = room.db.collection(
        "users/", User, key=int, indexes=[aegis.Index("email", unique=True), aegis.Index("city")]
    )
    await users.build_indexes()
    for number in range(4):
        await users.put(number, User(f"{number}@example.org", "York"))
    await room.set(-1)

    await users.delete(0)
    assert await users.count(city="York") == 3
    await room.db.delete_range(prefix="users/")
    assert await users.count(city="York") == 0


@in_cluster
async def test_queue_is_drained_without_room(room):
    queue = room.db.queue("mail", str)
    await queue.put("first", id="unique")
    await room.set(-1)

    with pytest.raises(DiskFull):
        await queue.put("second", timeout=REFUSED_SECONDS)
    job = await queue.get()
    await job.extend()
    await job.retry(delay=0)
    await (await queue.get()).ack()


@in_cluster
async def test_job_that_stores_data_waits_for_room_without_using_its_attempts(room):
    queue = room.db.queue("mail", str, attempts=1)
    await queue.put("first")
    await room.set(-1)

    async with await queue.get(), room.db.transaction(timeout=1) as tx:
        await tx.put("result", "sent")
    async with await queue.get(), asyncio.TaskGroup() as group:
        group.create_task(room.db.put("result", "sent", timeout=1))

    await room.set(2**40)
    assert (await queue.get(timeout=5)).attempt == 1


@in_cluster
async def test_job_that_encloses_a_refused_job_or_takes_a_lock_keeps_its_attempt(room):
    outer, inner = room.db.queue("outer", str, attempts=1), room.db.queue("inner", str)
    await outer.put("first")
    await inner.put("second")
    await room.set(-1)

    async with await outer.get(), await inner.get():
        await room.db.put("result", "sent", timeout=1)
    async with await outer.get(timeout=5), room.db.lock("report", timeout=1):
        pytest.fail("the lock needs room")
    async with await outer.get(timeout=5), asyncio.timeout(1):
        await room.db.put("result", "sent")
    async with await outer.get(timeout=5), asyncio.timeout(1), room.db.transaction() as tx:
        for number in range(8):
            await tx.put(f"result/{number}", "sent")

    assert (await outer.get(timeout=5)).attempt == 1


@in_cluster
async def test_lock_that_times_out_names_the_missing_room(room):
    await room.set(-1)

    for db in (room.db, room.cluster.client(timeout=0.3)):  # whose timeouts are longer and shorter than the lock's
        with pytest.raises(aegis.NotAcquired, match="7 MiB are missing"):
            async with db.lock("report", timeout=1):
                pass


@in_cluster
async def test_lock_blames_its_holder_once_room_has_returned(room):
    async def wait_for_lock():
        async with room.cluster.client(timeout=0.3).lock("report", timeout=10):
            pass

    async with room.db.lock("report"):
        await room.set(-1)
        waiter = asyncio.create_task(wait_for_lock())
        await asyncio.sleep(1)
        await room.set(2**40)

        with pytest.raises(aegis.NotAcquired, match="held by others"):
            await waiter


@in_cluster
async def test_deletes_pass_the_writes_of_their_client_that_wait_for_room(room):
    await room.set(-1)
    waiting = [asyncio.create_task(room.db.increment("{a}/count")) for _ in range(1100)]  # more than a session's window
    await asyncio.sleep(1)

    await asyncio.gather(*[room.db.delete(f"{{a}}/{number}", timeout=5) for number in range(1100)])
    await room.set(2**40)

    assert sorted(await asyncio.gather(*waiting)) == list(range(1, 1101))


@in_cluster
async def test_acknowledgement_cannot_add_more_jobs_than_it_removes_without_room(room):
    queue = room.db.queue("pages", str)
    await queue.put("first")
    await room.set(-1)
    within = queue.within(tx := room.db.transaction(timeout=1))
    await within.ack(await queue.get())
    for page in "ab":
        await within.put(page)

    with pytest.raises(aegis.DiskFull):
        await tx.commit()


@in_cluster
async def test_lock_is_renewed_and_released_and_a_key_expires_without_room(room):
    await room.db.put("brief", "value", ttl=4)
    async with room.db.lock("report", ttl=3):
        await room.set(-1)
        await asyncio.sleep(5)

    assert await room.db.get("brief") is None
    await room.set(2**40)
    async with room.db.lock("report", timeout=1):
        pass


@in_cluster
async def test_call_of_a_class_is_refused_only_if_it_grows_the_instance(room):
    seats = room.cluster.client(timeout=REFUSED_SECONDS).machine(Seats)
    await seats.book("1A")
    await seats.book("1B")
    await room.set(-1)

    with pytest.raises(DiskFull):
        await seats.book("1C")
    await seats.free("1A")

    assert await seats.booked() == ["1B"]


@in_cluster
async def test_crdt_takes_only_removals_without_room_and_saves_a_snapshot_after_them(room):
    cart = room.cluster.client(timeout=REFUSED_SECONDS).crdt("cart", ORSet)
    await cart.add("x" * 10_000)
    await room.set(-1)

    with pytest.raises(DiskFull):
        await cart.add("tea")
    await cart.remove("x" * 10_000)
    await asyncio.sleep(5)

    assert all(node.groups.objects.log.next_bytes < 1_000 for node in room.cluster.nodes.values())


@in_cluster
async def test_history_releases_deleted_values_without_room(room):
    await room.db.put("tracked", "value", ttl=3600)
    await room.db.put("{tracked}/large", bytes(500_000), ttl=3600)
    await room.set(-1)

    await room.db.delete("{tracked}/large")
    await asyncio.sleep(8)

    replicas = [replica for node in room.cluster.nodes.values() for replica in node.groups.replicas.values()]
    assert max(replica.snapshots.file_bytes for replica in replicas) < 50_000


def snapshots_in(room):
    """Return the snapshots of each replica on each node."""
    return [replica.snapshots for node in room.cluster.nodes.values() for replica in node.groups.replicas.values()]


@in_cluster
async def test_renewals_and_small_deletes_cause_no_snapshot_without_room(room):
    await room.db.put("large", bytes(900_000))
    await room.db.put("small", "value")
    async with room.db.lock("report", ttl=3):
        await room.set(-1)
        before = [each.newest for each in snapshots_in(room)]

        await room.db.delete("small")
        await asyncio.sleep(5)

        assert [each.newest for each in snapshots_in(room)] == before


@in_cluster
async def test_small_share_of_the_data_causes_a_snapshot_only_if_its_deletion_can_end_the_refusals(room):
    for number in range(4):
        await room.db.put(f"{{a}}/{number}", bytes(900_000))
    await room.db.put("{a}/small", bytes(100_000))
    await room.set(-(2**30))

    await room.db.delete("{a}/small")
    await room.set(-(2**30))
    assert max(each.file_bytes for each in snapshots_in(room)) > 3_700_000
    await room.set(-100_000)

    assert max(each.file_bytes for each in snapshots_in(room)) < 3_700_000


@in_cluster
async def test_shrunk_values_and_instances_leave_the_snapshots_without_room(room):
    seats = room.db.machine(Seats)
    await seats.book("x" * 200_000)
    await room.db.put("key", bytes(200_000))
    await room.set(0)

    await room.db.put("key", "short")
    await room.set(-1)
    assert max(each.file_bytes for each in snapshots_in(room)) < 300_000
    assert any(each.file_bytes > 200_000 for each in snapshots_in(room))
    await seats.free("x" * 200_000)
    await room.set(-1)

    assert max(each.file_bytes for each in snapshots_in(room)) < 50_000


@in_cluster
async def test_history_is_cut_to_half_of_the_room_while_writes_are_still_taken(room):
    await room.set(2**21)

    for _ in range(20):
        await room.db.put("page", bytes(100_000), ttl=3600)
        await asyncio.sleep(0.5)

    for node in room.cluster.nodes.values():
        assert 0 < sum(each.reclaiming.history_bytes for each in node.groups.replicas.values()) < 2**20 + 500_000


@in_cluster
async def test_members_change_without_room(room):
    await room.set(-1)

    added = await room.cluster.add_node()

    assert added in room.cluster.nodes


@variants.quick("-1-True")
@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("memory_bytes", [-1, "2G", 1.5, True])
def test_open_rejects_invalid_memory_bytes(tmp_path, memory_bytes, shared):
    with pytest.raises(aegis.ConfigError, match="give a whole number of bytes"):
        aegis.open(tmp_path, shared=shared, memory_bytes=memory_bytes)


@partial(in_cluster, layouts=[None])
async def test_txn_of_the_gateway_is_refused_only_if_it_writes_a_value(room):
    await room.db.put("old", "value")
    await room.set(-1)

    with pytest.raises(DiskFull):
        await room.db._write(Txn((Write(ALWAYS, b"new", b"value"),)), None, REFUSED_SECONDS)
    await room.db._write(Txn((Remove(ALWAYS, b"old", None),)), None, None)

    assert await room.db.count() == 0
