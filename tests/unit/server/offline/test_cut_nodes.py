"""Sole nodes before and after `aegis cluster recover --cut-log`, with both stores and both kinds of engine."""

import asyncio
import json
import shutil
import stat

import pytest

import aegis_replication as aegis
from aegis_replication.cli.main import main
from aegis_replication.errors import CorruptRecord
from aegis_replication.storage.inspection import Inspection
from tests.support import variants
from tests.support.storage_engines import Add, Count, SqliteTally, Tally

pytestmark = pytest.mark.usefixtures("small_segments")


def damage_entry(data, index, *, header=True, kind="commands"):
    """Destroy the record of an entry, or only the beginning of its payload."""
    with Inspection(data) as inspection:
        record = [each for each in inspection.records() if each.kind == kind and each.index == index][-1]
    segment, offset = map(int, record.position.split(":"))
    with (data / f"log/{segment:010}.wal").open("r+b") as file:
        file.seek(offset if header else offset + 84)
        file.write(bytes(record.bytes if header else 4))


async def cut(data, capfd, *flags):
    capfd.readouterr()
    assert await asyncio.to_thread(main, ["cluster", "recover", str(data), "--cut-log", "-o", "json", *flags]) == 0
    return json.loads(capfd.readouterr().out)


@pytest.mark.parametrize("store", ["memory", "disk"])
async def test_cut_database_has_the_earlier_keys_and_issues_no_version_twice(store, tmp_path, capfd):
    async with aegis.open(tmp_path, store=store, timeout=60) as db:
        versions = [await db.put(key, "") for key in "abcde"]
        last = db.node.replica().applied
    damage_entry(tmp_path, last - 1)

    assert (await cut(tmp_path, capfd))["last_index"] == last - 2
    with pytest.raises(CorruptRecord, match=r"`aegis cluster recover .* --unsafe --cut-log`"):
        async with aegis.open(tmp_path):
            pass
    await cut(tmp_path, capfd, "--unsafe", "--yes")

    async with aegis.open(tmp_path, timeout=60) as db:
        assert await db.count() == 3
        assert await db.put("d", "") > versions[-1]


async def test_cut_warns_of_other_nodes_although_an_intact_configuration_lists_none(tmp_path, capfd):
    async with aegis.open(tmp_path, timeout=60) as db:
        await db.put("a", "")
        await db.put("b", "")
        last = db.node.replica().applied
    damage_entry(tmp_path, last - 1)

    assert await asyncio.to_thread(main, ["cluster", "recover", str(tmp_path), "--cut-log"]) == 0

    assert "only if this is the cluster's only node. Any other, even a learner," in capfd.readouterr().err


async def test_sole_node_with_a_damaged_payload_names_the_cut(tmp_path):
    async with aegis.open(tmp_path, timeout=60) as db:
        await db.put("a", "")
        last = db.node.replica().applied
    damage_entry(tmp_path, last, header=False)

    async with aegis.open(tmp_path, timeout=0.01) as db:  # it waits that long for a leader
        assert "--unsafe --cut-log" in db.node.status()["groups"]["1"]["repair"]


@pytest.mark.parametrize(
    ("engine", "has_snapshot", "files", "lost"),
    [(Tally, True, "rebuilt", 2), (SqliteTally, False, "kept", 0), (SqliteTally, True, "kept", 0)],
)
@variants.quick("SqliteTally-True-kept-0")
async def test_cut_engine_and_a_new_member_have_the_same_state(engine, has_snapshot, files, lost, tmp_path, capfd):
    def start(**options):
        return aegis.LocalCluster(1, state_machine=engine, directory=tmp_path, timeout=60, **options)

    async with start(snapshot_threshold=4 if has_snapshot else 1000) as cluster:
        while has_snapshot and not [*tmp_path.glob("n1/snapshots/*.snap")]:
            await cluster.client().call(Add())
    async with start() as cluster:
        db = cluster.client()
        total = [await db.call(Add()) for _ in range(5)][-1]
        last = cluster.nodes["n1"].replica().applied
        if lost:  # a stop would save a snapshot with the damaged entry's command
            await cluster.kill("n1")
    damage_entry(tmp_path / "n1", last - 1)

    assert (await cut(tmp_path / "n1", capfd, "--unsafe", "--yes"))["machine_files"] == files

    async with start() as cluster:
        assert await cluster.client().query(Count()) == total - lost
    async with start() as cluster:
        db = cluster.client()
        assert await db.call(Add()) == total - lost + 1
        await db.transfer_leader(await cluster.add_node())
        assert await db.call(Add()) == total - lost + 2


async def write_tally_and_cut(data, capfd):
    """Add five times, and cut the last two additions off the log."""
    async with aegis.open(data, state_machine=SqliteTally, timeout=60) as db:
        for _ in range(5):
            await db.call(Add())
        last = db.node.replica().applied
    damage_entry(data, last - 1)
    await cut(data, capfd, "--unsafe", "--yes")


async def test_cut_log_rebuilds_an_engine_whose_files_are_lost_too(tmp_path, capfd):
    await write_tally_and_cut(tmp_path, capfd)

    shutil.rmtree(tmp_path / "machines/1")

    async with aegis.open(tmp_path, state_machine=SqliteTally, timeout=60) as db:
        assert await db.query(Count()) == 3


async def test_cut_log_is_not_replayed_once_the_engine_has_continued_from_its_files(tmp_path, capfd):
    await write_tally_and_cut(tmp_path, capfd)
    async with aegis.open(tmp_path, state_machine=SqliteTally, timeout=60) as db:
        assert await db.call(Add()) == 6
        while db.node.replica().snapshots.is_saving:
            await db.query(Count())

    shutil.rmtree(tmp_path / "machines/1")

    with pytest.raises(aegis.AegisError, match="an older or empty state"):
        async with aegis.open(tmp_path, state_machine=SqliteTally, timeout=60) as db:
            await db.query(Count())


async def lose_the_entry_with_the_users(data):
    """Add the first user, destroy that entry, and return the rules that were in force."""
    async with aegis.open(data, timeout=60) as db:
        await db.put("a", "")
        await db.add_user("root", "admin")
        index = db.node.replica().raft.configuration_index
        rules = db.node.replica().raft.configuration.access
        await db.put("b", "")
    damage_entry(data, index, kind="configuration")
    return rules


async def test_cut_keeps_the_users_whose_entry_is_lost(tmp_path, capfd):
    rules = await lose_the_entry_with_the_users(tmp_path)

    assert (await cut(tmp_path, capfd, "--unsafe", "--yes"))["has_users"]

    async with aegis.open(tmp_path, timeout=60) as db:
        assert db.node.replica().raft.configuration.access == rules


async def test_cut_refuses_if_the_second_copy_of_the_users_is_damaged_too(tmp_path, capfd):
    await lose_the_entry_with_the_users(tmp_path)
    (tmp_path / "log/users").write_bytes(b"damaged")

    assert await asyncio.to_thread(main, ["cluster", "recover", str(tmp_path), "--cut-log", "--unsafe", "--yes"])

    assert "may lose its users" in capfd.readouterr().err
    assert not [*tmp_path.glob("set-aside*")]


@pytest.mark.posix("checks file modes")
@pytest.mark.parametrize("is_of_earlier_release", [False, True])
async def test_other_users_cannot_enter_the_directory_of_machines(is_of_earlier_release, tmp_path):
    if is_of_earlier_release:
        async with aegis.open(tmp_path, state_machine=SqliteTally, timeout=60):
            (tmp_path / "machines").chmod(0o755)

    async with aegis.open(tmp_path, state_machine=SqliteTally, timeout=60):
        assert not (tmp_path / "machines").stat().st_mode & stat.S_IRWXO
