"""An index is built, checked and cleaned beside writers that never pause."""

from contextlib import nullcontext
from dataclasses import dataclass

import pytest

import aegis_replication as aegis
from aegis_replication._client.collections.indexes import maintenance
from aegis_replication._client.collections.indexes.registry import Registry
from aegis_replication._client.collections.indexes.sources import LiveReads
from tests.support import variants
from tests.support.busy_writer import busy_writer
from tests.support.virtual_time import run


@dataclass
class Event:
    number: int


def events_of(db):
    return db.collection("events/", Event, indexes=[aegis.Index("number")])


def append_without_index(db, numbers):
    batch = db.batch()
    unindexed = db.collection("events/", Event).within(batch)
    for number in numbers:
        unindexed.put(f"{number:09}", Event(number))
    return batch.commit()


async def marks_of(db):
    return await Registry(db._dispatcher, b"events/", b"number:int").read()


@pytest.fixture
def _short_steps(monkeypatch):
    """Let a few callers outrun a scan. With the default steps, that takes several hundred."""
    monkeypatch.setattr(maintenance, "STEP_RECORDS", 10)
    monkeypatch.setattr(maintenance, "STEP_ENTRIES", 5)
    monkeypatch.setattr("aegis_replication._keys.indexes.marks.KEYS_MAX", 10)


def ascending_events(events, first):
    return lambda number: events.put(f"{first + number:09}", Event(first + number))


def test_build_with_its_default_steps_ends_beside_batches_of_ascending_keys():
    async def main():
        async with aegis.LocalCluster(1, seed=1) as cluster:
            events = events_of(db := cluster.client())
            await append_without_index(db, range(1000))

            def write(number):
                return append_without_index(db, range(1000 + 30 * number, 1030 + 30 * number))

            async with busy_writer(write, writes_max=600, write_ms=0, iteration_ms=1):
                await events.build_indexes()

            assert await events.find_one(number=999)

    run(main())


@pytest.mark.usefixtures("_short_steps")
def test_build_ends_although_bypassing_writers_outrun_it():
    async def main():
        async with aegis.LocalCluster(1, seed=1) as cluster:
            events = events_of(db := cluster.client())
            await append_without_index(db, range(10))

            def write(number):
                return append_without_index(db, [10 + number])

            async with busy_writer(write, writes_max=4000, write_ms=0, iteration_ms=1):
                await events.build_indexes()

    run(main())


@pytest.mark.usefixtures("_short_steps")
@pytest.mark.parametrize("shards", [None, *variants.long(2)])
def test_build_leaves_no_marks_beside_writers_of_ascending_keys(shards):
    async def main():
        async with aegis.LocalCluster(1, seed=1, shards=shards) as cluster:
            events = events_of(db := cluster.client())
            await append_without_index(db, range(10))

            async with busy_writer(ascending_events(events, 10), writes_max=3000, write_ms=0, iteration_ms=1):
                await events.build_indexes()
                assert (await marks_of(db)).is_empty

            assert await events.check_indexes()

    run(main())


@pytest.mark.usefixtures("_short_steps")
def test_check_ends_beside_writers_of_ascending_keys_and_values():
    async def main():
        async with aegis.LocalCluster(1, seed=1) as cluster:
            events = events_of(cluster.client())
            await events.build_indexes()

            async with busy_writer(ascending_events(events, 0), writes_max=2000, callers=6, write_ms=0, iteration_ms=1):
                assert await events.check_indexes()

    run(main())


@pytest.mark.usefixtures("_short_steps")
def test_build_indexes_a_range_that_is_marked_after_it_has_fixed_its_end(monkeypatch):
    end_of_keys, late = LiveReads.end_of_keys, [range(15, 26)]

    async def main():
        async def fix_end_and_bypass(reads, **span):
            end = await end_of_keys(reads, **span)
            if late:
                await append_without_index(db, late.pop())
            return end

        async with aegis.LocalCluster(1, seed=1) as cluster:
            events = events_of(db := cluster.client())
            await append_without_index(db, range(15))
            monkeypatch.setattr(LiveReads, "end_of_keys", fix_end_and_bypass)

            await events.build_indexes()

            assert not late
            assert (await marks_of(db)).is_empty
            assert await events.check_indexes()

    run(main())


@pytest.mark.usefixtures("_short_steps")
@pytest.mark.parametrize("is_unique", [False, True])
def test_build_covers_an_import_that_is_larger_than_the_collection(is_unique, monkeypatch):
    end_of_keys, late = LiveReads.end_of_keys, [range(40, 120), range(15, 40)][not is_unique :]

    async def main():
        async def fix_end_and_import(reads, **span):
            end = await end_of_keys(reads, **span)
            if late:
                await append_without_index(db, late.pop())
                if not late:
                    await db.collection("events/", Event).put("duplicate", Event(7))
                    await append_without_index(db, range(200, 220))
            return end

        async with aegis.LocalCluster(1, seed=1) as cluster:
            await append_without_index(db := cluster.client(), range(15))
            events = db.collection("events/", Event, indexes=[aegis.Index("number", unique=is_unique)])
            monkeypatch.setattr(LiveReads, "end_of_keys", fix_end_and_import)

            with pytest.raises(aegis.UniqueViolation) if is_unique else nullcontext():
                await events.build_indexes()

            assert is_unique or (await marks_of(db)).is_empty

    run(main())


def test_entries_of_expired_records_are_swept_as_fast_as_they_are_written():
    async def main():
        async with aegis.LocalCluster(1, seed=1) as cluster:
            events, machine = events_of(cluster.client()), cluster.nodes["n1"].replica().machine_services.machine
            await events.build_indexes()

            def write(number):
                return events.put(f"{number:09}", Event(number), ttl=0.001)

            async with busy_writer(write, writes_max=2000, callers=16, write_ms=0, iteration_ms=1) as writer:
                assert await writer.peak(lambda: len(machine.store), writes=1000) < 500

    run(main())
