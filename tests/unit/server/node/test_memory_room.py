"""Tests of a node's room under a memory limit."""

import asyncio
from unittest.mock import patch

import pytest

import aegis_replication as aegis
from aegis_replication import LocalCluster
from aegis_replication._classes.runner import ClassRunner
from aegis_replication._server.node.memory_room import MemoryBudget, MemoryHoldings, memory_holdings_of
from aegis_replication._server.node.room_budget import MIB
from aegis_replication._server.observability import process_memory
from aegis_replication._server.observability.memory_limit import MemoryUse
from aegis_replication.errors import DiskFull
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

LIMIT = 800 * MIB


class Notes(aegis.StateMachine):
    texts: dict[int, str]

    def __init__(self) -> None:
        self.texts = {}

    @aegis.command
    def add(self, length: int) -> int:
        self.texts[len(self.texts)] = "x" * length
        return len(self.texts)


class Process:
    """The memory of a process, of which a trim returns the `freed_mib`."""

    def __init__(self) -> None:
        self.live_mib, self.freed_mib, self.trims = 40, 0, 0

    def used_bytes(self) -> int:
        return (self.live_mib + self.freed_mib) * MIB

    def release_freed(self) -> None:
        self.freed_mib, self.trims = 0, self.trims + 1


@pytest.fixture
def process(monkeypatch):
    made = Process()
    monkeypatch.setattr(process_memory, "used_bytes", made.used_bytes)
    monkeypatch.setattr(process_memory, "release_freed", made.release_freed)
    return made


def balance(used_mib, *held_mib, budget=None, limit=LIMIT):
    """Return the balance of a process that has started with 40 MiB."""
    holdings = MemoryHoldings(*(each * MIB for each in held_mib))
    return (budget or MemoryBudget()).balance(MemoryUse(used_mib * MIB, limit), (used_mib - 40) * MIB, holdings)


def test_memory_of_an_embedding_program_claims_little_room_for_a_small_instance():
    assert balance(170, 0, 0, 1, 0, 0, 1, limit=256 * MIB).room_bytes > 30 * MIB


def test_small_database_has_room_in_a_program_that_nearly_fills_its_container():
    assert balance(790, 1).room_bytes > 9 * MIB


def test_large_database_keeps_an_eighth_of_the_memory_free():
    assert balance(701, 600).room_bytes == -MIB


def test_reserve_follows_the_measured_size_of_instances():
    assert balance(701, 0, 0, 40).room_bytes == -MIB


def test_follower_lacks_room_as_soon_as_its_leader_does():
    leader, follower = balance(760, 0, 0, 40), balance(400, 0, 0, 20, 20)

    assert follower.room_bytes == leader.room_bytes < 0


@pytest.mark.parametrize(("before", "after"), [((600,), (300,)), ((0, 0, 40), (0, 0, 36))], ids=["keys", "instances"])
def test_deleted_data_counts_as_room_although_the_process_keeps_its_memory(before, after):
    budget = MemoryBudget()
    assert balance(720, *before, budget=budget).room_bytes < 0

    assert balance(720, *after, budget=budget).room_bytes > 0


def test_freed_memory_that_new_data_cannot_use_does_not_count_beyond_half_of_the_reserve():
    budget = MemoryBudget()
    balance(701, 600, budget=budget)

    assert balance(751, 300, budget=budget).room_bytes < 0


def test_freed_memory_counts_as_room_while_the_next_snapshot_fits_into_unused_memory():
    budget = MemoryBudget()
    balance(730, 0, 0, 40, 0, 30, budget=budget)

    assert balance(730, 0, 0, 20, 0, 30, budget=budget).room_bytes > 0
    assert balance(730, 0, 0, 20, 0, 70, budget=budget).room_bytes < 0


def test_deleted_data_counts_as_room_after_a_spike_of_the_program():
    budget = MemoryBudget()
    balance(2000, 1, budget=budget)
    balance(720, 600, budget=budget)

    assert balance(720, 300, budget=budget).room_bytes > 0


def test_shortage_states_what_is_free_what_is_needed_and_a_sufficient_limit():
    assert balance(440, 0, 0, 20, 20).explain("the limit") == (
        "the memory is full: 360 MiB are free, and the node needs 100 MiB as a working reserve plus 400 MiB to run "
        "commands on its instances: raise the limit (800 MiB) by 160 MiB, or delete data"
    )
    assert balance(440, 0, 0, 20, 20, limit=960 * MIB).room_bytes >= 0


@pytest.mark.parametrize("is_in_memory", [False, True])
def test_writes_resume_once_the_program_has_freed_its_memory(tmp_path, process, is_in_memory):
    async def main():
        async with aegis.open(None if is_in_memory else tmp_path, memory_bytes=200 * MIB) as db:
            process.live_mib = 260
            await asyncio.sleep(1.1)  # of virtual time, in which the node measures
            with pytest.raises(DiskFull, match="its limit is exceeded by 60 MiB") as raised:
                await db.put("key", "value", timeout=1)
            assert "delete data" not in str(raised.value)

            process.live_mib, process.freed_mib = 40, 220

            await db.put("key", "value", timeout=5)

    run(main())


def test_database_in_memory_keeps_room_for_a_snapshot_that_is_moved_as_it_grows(process):
    async def main():
        async with aegis.open(None, memory_bytes=200 * MIB) as db:
            await db.put("key", bytes(900_000))
            process.live_mib = 200
            await asyncio.sleep(1.1)

            with pytest.raises(DiskFull, match="2 MiB for its next snapshot"):
                await db.put("more", "value", timeout=1)

    run(main())


def test_node_that_stays_full_trims_at_most_once_a_second(tmp_path, process):
    async def main():
        async with aegis.open(tmp_path, memory_bytes=20 * MIB):
            process.trims = 0
            await asyncio.sleep(10)

    run(main())

    assert 5 <= process.trims <= 10


def test_followers_need_the_copies_of_a_large_instance_that_only_the_leader_holds():
    async def main():
        async with LocalCluster(3, machines=[Notes], seed=1) as cluster:
            notes = cluster.client().instance(Notes, "all")
            for _ in range(3):
                await notes.add(MIB // 2)
            await asyncio.sleep(1)
            return [memory_holdings_of(node.groups) for node in cluster.nodes.values()]

    copies = sorted((each.copy_bytes // MIB, each.absent_copy_bytes // MIB) for each in run(main()))

    assert copies == [(3, 3), (3, 3), (6, 0)]


@pytest.mark.parametrize(("live_mib", "decodings"), [(40, 0), (195, 3)])
def test_leader_near_its_limit_keeps_only_the_last_small_instance_decoded(tmp_path, process, live_mib, decodings):
    async def main():
        async with aegis.open(tmp_path, machines=[Notes], memory_bytes=200 * MIB) as db:
            instances = [db.instance(Notes, name) for name in "abcd"]
            for each in instances * 2:
                await each.add(2000)
            process.live_mib = live_mib
            await asyncio.sleep(1.1)

            with patch.object(ClassRunner, "make_draft", autospec=True, side_effect=ClassRunner.make_draft) as made:
                assert [await each.add(1) for each in reversed(instances)] == [3] * 4

            assert made.call_count == decodings

    run(main())


def test_cache_of_the_disk_store_shrinks_near_the_limit_and_grows_again(tmp_path, process):
    async def main():
        capacities = []
        async with aegis.open(tmp_path, store="disk", memory_bytes=400 * MIB) as db:
            for process.live_mib in (395, 40):
                await asyncio.sleep(1.1)
                rocks = db.node.storage.state.rocks._db
                capacities.append(rocks.property_int_value("rocksdb.block-cache-capacity") // MIB)
            del rocks
        return capacities

    assert run(main()) == [8, 96]
