"""Keys, leases and sessions expire as fast as a writer that never pauses creates them."""

import asyncio

import aegis_replication as aegis
from aegis_replication._client.coordination.lease_requests import grant
from aegis_replication._core.keys.ticking import Ticker
from aegis_replication.state_machine.coordination import Tick
from tests.support.busy_writer import ascending_keys, busy_writer
from tests.support.virtual_time import run


def machine_of(cluster):
    return cluster.nodes["n1"].replica().machine_services.machine


def test_keys_expire_as_fast_as_large_batches_add_them():
    async def main():
        async with aegis.LocalCluster(1, seed=1) as cluster:
            write, machine = ascending_keys(cluster.client(), 2500, ttl=0.001), machine_of(cluster)

            async with busy_writer(write, writes_max=20, write_ms=0, iteration_ms=2) as writer:
                assert await writer.peak(lambda: len(machine.store), writes=4) <= 12_500

    run(main())


def test_leases_expire_as_fast_as_they_are_granted_and_filled():
    async def main():
        async with aegis.LocalCluster(1, seed=1) as cluster:
            db, machine = cluster.client(), machine_of(cluster)
            topology = await db._topology("grant")
            (shard,) = topology.shards()

            async def write(number):
                await grant(topology, shard, number + 1, 1000)
                await ascending_keys(db, 20, lease=number + 1)(number)

            async with busy_writer(write, writes_max=200, write_ms=0, iteration_ms=20) as writer:
                assert await writer.peak(lambda: len(machine.tracked.leases), writes=150) <= 30

    run(main())


def test_sessions_of_clients_that_come_and_go_stay_at_their_limit():
    async def main():
        async with aegis.LocalCluster(1, seed=1) as cluster:
            sessions = cluster.nodes["n1"].replica().machine
            sessions._sessions_max = 20  # the default takes 10,000 clients

            async def write(number):
                async with cluster.client() as db:
                    await db.increment("clients")

            async with busy_writer(write, writes_max=100) as writer:
                assert await writer.peak(lambda: len(sessions._sessions), writes=60) == 20

    run(main())


def test_reads_and_expiry_get_their_turn_between_entries_that_take_several_turns():
    async def main():
        async with aegis.LocalCluster(1, seed=1) as cluster:
            db, machine = cluster.client(), machine_of(cluster)
            await db.put("tracked", "", ttl=60)
            batch = db.batch()
            for number in range(4500):
                batch.put(f"k{number}", "")

            async with busy_writer(lambda _: batch.commit(), writes_max=40, write_ms=0, iteration_ms=2) as writer:
                await db.put("ending", "", ttl=0.001)
                await writer.until(lambda: machine.store.get(b"ending") is None)
                assert await db.get("ending") is None

    run(main())


def test_load_that_precedes_the_first_expiry_causes_no_further_ticks(monkeypatch):
    queued, queue = [], Ticker._queue
    monkeypatch.setattr(Ticker, "_queue", lambda ticker, command: queued.append(command) or queue(ticker, command))

    async def main():
        async with aegis.LocalCluster(1, seed=1) as cluster:
            db = cluster.client()
            await db.put("ending", "", ttl=1)

            await ascending_keys(db, 3000, ttl=60)(0)
            await asyncio.sleep(2)

            assert len(machine_of(cluster).store) == 3000

    run(main())

    assert [type(command) for command in queued].count(Tick) == 1
