"""Logs of entry format 8, which hold the calls of a class, replay to the state that their release had."""

import pytest

import aegis_replication as aegis
from tests.golden.archives import entries_after_snapshots, read_answers, unpack
from tests.golden.make_logged_calls import KEYS, WAYS, WITH_NOTES, Account, accounts, replicating, show_all
from tests.support import variants

pytestmark = pytest.mark.usefixtures("small_segments")

ARCHIVE = "logged-calls-0.10.0"
EACH_WAY = pytest.mark.parametrize("way", WAYS)


@pytest.fixture(autouse=True)
def _with_the_disk_store(way):
    if way == "disk":
        pytest.importorskip("rocksdict")


@variants.quick("machines")
@EACH_WAY
async def test_calls_after_a_snapshot_of_another_version_replay_and_keep_its_fields(way, tmp_path):
    path = unpack(ARCHIVE, way, tmp_path)
    assert any(entries_after_snapshots(path).values())

    async with aegis.open(path, **replicating(way, Account)) as db:
        assert await show_all(db, way) == read_answers(path)
        assert await db.machine(Account).pay(1) == 90
        if way != "state_machine":
            assert sorted([key.decode() async for key in db.instances(Account) if key]) == KEYS
    async with aegis.open(path, **replicating(way, WITH_NOTES)) as db:
        assert all("note='regular'" in shown["cards"] for shown in await show_all(db, way, WITH_NOTES))


@variants.quick("state_machine")
@EACH_WAY
async def test_lagging_node_gets_the_same_state_from_logged_calls(way, tmp_path):
    path = unpack(ARCHIVE, f"cluster-{way}", tmp_path)

    async with aegis.LocalCluster(3, directory=path, timeout=60, **replicating(way, Account)) as cluster:
        shown = await show_all(db := cluster.client(timeout=60), way)
        await cluster.kill("n1")
        balances = [await account.pay(0, tip=0) for account in accounts(db, way)]

    assert shown == read_answers(path)
    assert balances == [int(each["balance"]) for each in shown]


@variants.quick("shards")
@EACH_WAY
async def test_backup_of_format_8_restores_the_instances(way, tmp_path):
    path = unpack(ARCHIVE, way, tmp_path)

    await aegis.restore(path.with_suffix(".backup"), tmp_path / "new", cluster="new")

    async with aegis.open(tmp_path / "new", **replicating(way, Account)) as db:
        assert await show_all(db, way) == read_answers(path)


@pytest.mark.parametrize("way", ["machines", "shards"])
async def test_node_fails_without_the_class_of_its_logged_calls_and_loses_none(way, tmp_path):
    path = unpack(ARCHIVE, way, tmp_path)

    with pytest.raises(aegis.AegisError, match="has no class Account"):
        async with aegis.open(path) as db:
            await db.count()

    async with aegis.open(path, **replicating(way, Account)) as db:
        assert await show_all(db, way) == read_answers(path)


@pytest.mark.parametrize("way", ["machines", "shards"])
async def test_logged_calls_need_their_class_only_for_the_first_start(way, tmp_path):
    path = unpack(ARCHIVE, way, tmp_path)
    async with aegis.open(path, **replicating(way, Account)) as db:
        await show_all(db, way)

    async with aegis.open(path) as db:
        await db.put("key", "value")

    async with aegis.open(path, **replicating(way, Account)) as db:
        assert await show_all(db, way) == read_answers(path)
