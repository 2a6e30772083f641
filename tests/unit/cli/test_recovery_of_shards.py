"""`aegis cluster recover` makes the survivors of a sharded cluster its only nodes, each shard from its best copy."""

import asyncio
import shutil
from contextlib import closing
from itertools import count
from unittest.mock import patch

import pytest

from aegis_replication import LocalCluster, Sharding
from aegis_replication._client.transactions.resolution import TransactionResolver
from aegis_replication._core.replica.replica import Replica
from aegis_replication._server.assembly import open_storage
from aegis_replication._server.offline import recovering_shards
from aegis_replication._server.runtime.snapshot_work import SnapshotWork
from aegis_replication.cli import exit_codes
from aegis_replication.cluster import Cluster
from aegis_replication.crdt import PNCounter
from aegis_replication.errors import ChangeRefused, ConfigError, DiskFailed, InvalidArgument
from tests.support.stored_shards import KEYS, _quick_disks, at_rest, contents, fill, started, unnoted_splits  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


async def store(directory, nodes, shards, factor=3):
    """Fill a cluster and stop it; return its map. Shard 2 is on n1 and the next nodes, shard 3 on n2, and so on."""
    sharding = Sharding(shard_count=shards, replication_factor=factor)
    async with LocalCluster(nodes, shards=sharding, directory=directory, seed=1) as cluster:
        await fill(db := cluster.client())
        await at_rest(db)
        await asyncio.sleep(0.2)
        return await db.shard_map()


async def read_and_write(directory, *names):
    async with started(directory, *names) as db:
        found = await contents(db)
        await fill(db)
        assert [row.node for row in (await at_rest(db)).nodes] == [*names]
        return found


def recover(aegis, *words):
    return aegis("cluster", "recover", *words, "--unsafe", "--yes", "-o", "json")


def deaf(*replicas):
    """Return a block in which these replicas, each a node and a group, get no messages."""

    def unless_deaf(replica, *arguments, on_message=Replica.on_message):
        if (replica.node, replica.group) not in replicas:
            on_message(replica, *arguments)

    return patch.object(Replica, "on_message", unless_deaf)


def files_in(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.long
def test_shards_are_recovered_while_the_catalog_has_its_majority(aegis, tmp_path):
    run(store(tmp_path, nodes=5, shards=5))

    ran = recover(aegis, "n1", "n2", "n3")

    assert [row["group"] for row in ran.json["groups"] if row["state"] != "complete"] == [4, 5]
    assert "even acknowledged ones: 4, 5." in ran.err
    assert run(read_and_write(tmp_path, "n1", "n2", "n3")) == KEYS


@pytest.mark.long
def test_mix_of_converted_and_unconverted_survivors_names_the_newer_one(aegis, tmp_path):
    async def enable_without_n3():
        async with LocalCluster(3, directory=tmp_path, seed=1) as cluster:
            await Cluster(db := cluster.client()).enable_shards(1, dry_run=True)
            await cluster.kill("n3")
            await Cluster(db).enable_shards(1, wait=False)
            await fill(db)
            await asyncio.sleep(0.2)

    run(enable_without_n3())
    before = files_in(tmp_path)

    for ran in (recover(aegis, "n3", "n1"), recover(aegis, "n1", "n3"), aegis("cluster", "recover", "n3", "n1")):
        assert (ran.code, "`aegis cluster recover n1`" in ran.err) == (exit_codes.USAGE, True)
    assert files_in(tmp_path) == before
    assert not recover(aegis, "n1").code
    assert run(read_and_write(tmp_path, "n1")) == KEYS


@pytest.mark.long
def test_each_shard_is_recovered_from_its_own_best_survivor(aegis, tmp_path):
    async def write_past_the_deaf():
        sharding = Sharding(shard_count=2, replication_factor=4)
        async with LocalCluster(4, shards=sharding, directory=tmp_path, seed=1) as cluster:
            await at_rest(db := cluster.client())
            with deaf(("n1", 3), ("n3", 2)):
                await fill(db)
                await cluster.close()

    run(write_past_the_deaf())

    ran = recover(aegis, "n1", "n3")

    assert [row["best"] for row in ran.json["groups"][1:]] == ["n1", "n3"]
    assert run(read_and_write(tmp_path, "n1", "n3")) == KEYS


@pytest.mark.long
@pytest.mark.parametrize("lagging", ["shard", "catalog"])
def test_recovery_from_a_half_finished_split_keeps_all_keys(aegis, tmp_path, lagging):
    async def split():
        async with LocalCluster(3, shards=1, directory=tmp_path, seed=1) as cluster:
            await fill(db := cluster.client())
            await at_rest(db)
            with deaf(("n3", 2), ("n3", 3)) if lagging == "shard" else unnoted_splits():
                await Cluster(db).split(2, wait=False)
                await asyncio.sleep(2.0)
                await cluster.close()

    run(split())

    groups = recover(aegis, "n3").json["groups"]

    assert len(groups) == (3 if lagging == "shard" else 2)
    assert run(read_and_write(tmp_path, "n3")) == KEYS


@pytest.mark.long
@pytest.mark.parametrize("knows_split", [False, True])
def test_survivor_keeps_split_keys_whose_new_shard_was_not_yet_saved(aegis, tmp_path, knows_split):
    def save_little_on_n3(work, request, begin=SnapshotWork.begin):
        if work._node != "n3" or request.group == 0:
            begin(work, request)

    async def split():
        async with LocalCluster(3, shards=1, directory=tmp_path, seed=1) as cluster:
            await fill(db := cluster.client())
            await at_rest(db)
            with deaf(("n3", 3 if knows_split else 0)), patch.object(SnapshotWork, "begin", save_little_on_n3):
                await asyncio.sleep(1.0)
                await Cluster(db).split(2)
                await asyncio.sleep(0.5)
                await cluster.close()

    run(split())

    ran = recover(aegis, "n3")

    assert run(read_and_write(tmp_path, "n3")) == KEYS
    assert sum(row["keys"] for row in ran.json["groups"]) == len(KEYS)


@pytest.mark.long
def test_survivors_keep_their_objects(aegis, tmp_path):
    async def count_one(*names, **options):
        async with started(tmp_path, *names, **options) as db:
            await at_rest(db)
            await db.crdt("visits", PNCounter, node="n2").increment()
            await db.backup(tmp_path / "backup", overwrite=True)
            return await db.crdt("visits", PNCounter, node="n2").value(consistency="all")

    run(count_one("n1", "n2", shards=1))

    assert recover(aegis, "n2").code == exit_codes.OK

    assert run(count_one("n2")) == 2


def test_recovery_requires_abandon_for_shards_without_a_survivor(aegis, tmp_path):
    shards = run(store(tmp_path, nodes=3, shards=3, factor=1))
    before = files_in(tmp_path)

    shown, refused = aegis("cluster", "recover", "n1", "n2"), recover(aegis, "n1", "n2")

    assert "aegis cluster recover n1 n2 --unsafe --abandon 4" in shown.err
    assert refused.code == exit_codes.CONFLICT
    assert "no survivor holds shard 4 (was on n3)" in refused.err
    assert files_in(tmp_path) == before
    assert recover(aegis, "n1", "n2", "--abandon", "4").code == exit_codes.OK
    assert run(read_and_write(tmp_path, "n1", "n2")).keys() == {k for k in KEYS if shards.shard_for_key(k).id != 4}


def test_recovery_that_is_needless_or_mistaken_changes_nothing(aegis, tmp_path):
    run(store(tmp_path, nodes=3, shards=1))
    assert recover(aegis, "n3").code == exit_codes.OK
    before = files_in(tmp_path)

    assert "every group has a majority among n1, n2" in recover(aegis, "n1", "n2").err
    assert "both belong to node n1" in recover(aegis, "n1", "n1").err
    assert "predates a recovery" in recover(aegis, "n1", "n3").err
    assert "that shard has a surviving replica" in recover(aegis, "n1", "--abandon", "2").err
    assert "numbers of shards" in recover(aegis, "n1", "--abandon", "two").err
    assert "add --yes" in aegis("cluster", "recover", "n1", "--unsafe").err
    assert files_in(tmp_path) == before


@pytest.mark.long
@pytest.mark.parametrize(
    ("cluster", "is_sharded", "error", "text"),
    [
        ("other", True, InvalidArgument, "different clusters: local, other"),
        ("local", False, InvalidArgument, "n2 belongs to a cluster without shards"),
        ("local", True, ChangeRefused, "n2 was never a member"),
    ],
)
def test_directory_that_is_no_survivor_is_refused(tmp_path, cluster, is_sharded, error, text):
    run(store(tmp_path, nodes=1, shards=1, factor=1))
    with closing(open_storage("n2", cluster, "n2", joins=True, is_sharded=is_sharded)) as storage:
        storage.recover()

    with pytest.raises(error, match=text):
        recovering_shards.plan_recovery(["n1", "n2"])


@pytest.mark.long
def test_recovery_is_refused_if_the_cluster_never_created_its_shards(aegis, tmp_path):
    async def start_without_an_election():
        async with started(tmp_path, "n1", "n2", shards=1):
            await asyncio.sleep(0.5)

    with deaf(("n1", 0), ("n2", 0)):
        run(start_without_an_election())

    assert "none of these nodes has a record of any shard" in recover(aegis, "n1").err


@pytest.mark.long
def test_node_does_not_start_after_an_interrupted_recovery(aegis, tmp_path):
    run(store(tmp_path, nodes=2, shards=1, factor=2))
    with patch.object(recovering_shards, "save_snapshot", side_effect=DiskFailed("the power is gone")):
        recover(aegis, "n1")

    with pytest.raises(ConfigError, match="recovery of node n1 was interrupted"):
        run(read_and_write(tmp_path, "n1", "n2"))


@pytest.mark.long
def test_lone_survivor_settles_transactions_takes_new_nodes_and_refuses_old_ones(aegis, tmp_path, monkeypatch):
    async def leave_locks():
        async with LocalCluster(3, shards=2, directory=tmp_path, seed=1) as cluster:
            batch = cluster.client().batch()
            for key, value in KEYS.items():
                batch.put(key, value)
            await batch.commit()
            await asyncio.sleep(0.2)

    async def go_on():
        async with started(tmp_path, "n1", "n2") as db:
            await asyncio.sleep(1.0)
            assert "n1" in db.node.status()["refused_by"]
        shutil.rmtree("n2")
        async with LocalCluster(1, directory=tmp_path, timeout=30.0) as cluster:
            await cluster.add_node()
            assert {row.copies for row in (await at_rest(cluster.client())).shards} == {("n1", "n2")}
            return await contents(cluster.client())

    monkeypatch.setattr(TransactionResolver, "add", lambda resolver, steps: None)
    run(leave_locks())

    assert recover(aegis, "n1").json["removed"] == ["n2", "n3"]

    assert run(go_on()) == KEYS


@pytest.mark.long
def test_interrupted_recovery_can_be_repeated(aegis, tmp_path, monkeypatch):
    def then_fail(work):
        def step(*arguments):
            work(*arguments)
            if next(steps) == last:
                raise DiskFailed("the power is gone")

        return step

    run(store(tmp_path / "stored", nodes=4, shards=2))
    for name in ("write_identity", "save_snapshot"):
        monkeypatch.setattr(recovering_shards, name, then_fail(getattr(recovering_shards, name)))

    for last in range(7):  # two identities, three replicas, two catalogs
        steps, copy = count(), shutil.copytree(tmp_path / "stored", tmp_path / str(last))
        assert "the power is gone" in recover(aegis, f"{last}/n1", f"{last}/n2").err
        if last == 3:
            with pytest.raises(ConfigError, match="recovery of node n1 was interrupted"):
                run(read_and_write(copy, "n1", "n2", "n3", "n4"))
        recover(aegis, f"{last}/n1", f"{last}/n2")

        assert run(read_and_write(copy, "n1", "n2")) == KEYS
