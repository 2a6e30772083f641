"""Node processes on RocksDB: conversions, kill -9, damaged files, a full disk, backups and forks."""

import asyncio
import shutil
import subprocess
import sys
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

import pytest

import aegis_replication as aegis
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.errors import DiskFull, OutcomeUnknown
from aegis_replication.storage.inspection import Inspection
from tests.support.disk_extra import needs_rocksdict
from tests.support.waiting import HUNG_SECONDS, group_of, start_all, until

pytestmark = [pytest.mark.long, needs_rocksdict, pytest.mark.usefixtures("small_segments")]


def configured(cluster: LocalProcesses, store: str, **environment: str) -> LocalProcesses:
    """Give all nodes `store`, frequent checkpoints and a short log."""
    for node in cluster.nodes.values():
        node.environment |= {"AEGIS_STORAGE__STORE": store, "AEGIS_RAFT__SNAPSHOT_LOG_BYTES": "65536", **environment}
    return cluster


async def wait(what, look):
    return await asyncio.to_thread(until, what, look)


async def test_switching_store_type_under_load_and_kills_loses_no_write(cluster_of, loaded):
    cluster = configured(cluster_of(), "memory")
    await asyncio.to_thread(start_all, cluster)
    async with loaded(cluster, 1) as load:
        for name, store in ("n1", "disk"), ("n2", "disk"), ("n3", "disk"), ("n1", "memory"):
            await load.wait_more(1000)
            node = cluster.nodes[name]
            node.kill()
            node.environment["AEGIS_STORAGE__STORE"] = store
            node.start()
            status = await wait("an answer", lambda name=name: cluster.status([name])[name])
            assert (status["disk"]["store"], (node.directory / "store").exists()) == (store, store == "disk")

        cluster.kill_all()
        cluster.start()

        assert await load.find_lost() == []


async def test_flipped_bit_is_repaired_from_a_peer_and_a_backup_restores(cluster_of, tmp_path):
    cluster = configured(cluster_of(changed="calm"), "disk")
    leader = await asyncio.to_thread(start_all, cluster)
    victim = next(node for name, node in cluster.nodes.items() if name != leader)
    items = {b"%05d" % number: b"%d" % number**9 for number in range(5000)}
    async with aegis.connect(cluster.url, timeout=HUNG_SECONDS) as db:
        await asyncio.gather(*(db.put(*item) for item in items.items()))
        await wait("a checkpoint", lambda: group_of(cluster, victim.node)["snapshot_index"])
        victim.terminate()
        for file in (victim.directory / "store").glob("*.sst"):
            data = bytearray(file.read_bytes())
            data[len(data) // 2] ^= 1
            file.write_bytes(data)

        victim.start()

        await wait("the damage is found", (victim.directory / "store.damaged").exists)
        await wait("a repaired store", lambda: any((victim.directory / "store").glob("*.sst")))
        await db.backup(tmp_path / "backup")
    assert set(cluster.stop().values()) == {0}
    with Inspection(victim.directory) as inspection:
        assert inspection.verify() == []
    await aegis.restore(tmp_path / "backup", tmp_path / "restored", cluster="restored")
    async with aegis.open(tmp_path / "restored", store="disk") as db:
        assert [item.value for item in await db.get_many(list(items))] == list(items.values())
        assert await db.count(start=b"00001") == len(items) - 1


@pytest.mark.skipif(sys.platform != "linux" or not shutil.which("cc"), reason="needs Linux and a C compiler")
async def test_store_without_space_refuses_writes_and_recovers_in_the_same_process(cluster_of, tmp_path):
    library, full = tmp_path / "no_space.so", tmp_path / "full"
    command = ["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("no_space.c")]
    await asyncio.to_thread(subprocess.run, command, check=True)
    cluster = configured(cluster_of(count=1, prefix=("env", f"LD_PRELOAD={library}")), "disk", FULL_WHILE=str(full))
    await asyncio.to_thread(start_all, cluster)
    written = [b"before"]
    async with aegis.connect(cluster.url, timeout=HUNG_SECONDS) as db, asyncio.timeout(HUNG_SECONDS):
        await db.put(b"before", b"")  # connects and opens the session, which may outlast the short timeout below
        full.touch()
        with suppress(DiskFull):
            while True:
                with suppress(OutcomeUnknown):
                    await db.put(key := b"%d" % len(written), bytes(2000), timeout=2.0)
                    written.append(key)
        assert all(await db.get_many(written))

        full.unlink()

        await wait("space", lambda: (status := cluster.status()["n1"]) and not status["disk"]["full"])
        await db.put(b"after", bytes(100_000))
        await wait("a checkpoint", lambda: group_of(cluster, "n1")["snapshot_index"])
        cluster.kill_all()
        cluster.start()
        assert all(await db.get_many([*written, b"after"]))


FORKING = """
import os, sys
from aegis_replication.errors import StorageError
from aegis_replication.storage._disk_store.rocks import RocksEngine
engine = RocksEngine(sys.argv[1] + "/parent")
engine.write([(b"key", b"value")])
if not os.fork():
    engine.close()
    try:
        RocksEngine(sys.argv[1] + "/child")
    except StorageError as error:
        print(error, flush=True)
    os._exit(0)
os.wait()
engine.flush()
print(engine.get(b"key"))
"""


def test_forked_child_leaves_the_store_intact_and_cannot_open_one(tmp_path):
    output = subprocess.check_output([sys.executable, "-c", FORKING, tmp_path], text=True, timeout=HUNG_SECONDS)

    assert "spawn" in output
    assert "b'value'" in output


async def test_disk_store_applies_a_bounded_number_of_keys_per_loop_iteration(tmp_path):
    async with aegis.open(tmp_path, store="disk") as db:
        await db.put("first", "")
        [replica] = db.node.groups.replicas.values()
        batches = [db.batch() for _ in range(8)]
        for number in range(2000):
            batches[number % 8].put(str(number), "")

        writing, sizes = asyncio.gather(*(batch.commit() for batch in batches)), [1]
        while not writing.done():
            await asyncio.sleep(0)
            sizes.append(len(replica.store))

    assert sizes[-1] == 2001
    assert max(after - before for before, after in pairwise(sizes)) <= 1000
