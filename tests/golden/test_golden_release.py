"""The directories and backups of release 0.10.0 open whole, also with entries that were never applied."""

import pytest

import aegis_replication as aegis
from tests.golden import make_release, make_release_engines
from tests.golden.archives import as_json, entries_after_snapshots, read_answers, unpack
from tests.golden.make_release import Hall, read_all, read_versions, write_round
from tests.golden.make_release_engines import ENGINES, Place, Rows
from tests.support import variants

pytestmark = pytest.mark.usefixtures("small_segments")

RELEASE = "release-0.10.0"
STORES = pytest.mark.parametrize("layout", make_release.LAYOUTS)
EACH_ENGINE = pytest.mark.parametrize("engine", ENGINES)
ENGINE_LAYOUTS = pytest.mark.parametrize("layout", make_release_engines.LAYOUTS)


def engine_for(name, layout):
    """Return an engine of the release. With shards, it has the declaration that they now need."""
    declaration = {"shard_by": {"customers": "name", "orders": "customer"}, "unique_per_shard": ["orders(id)"]}
    return type("Shop", (ENGINES[name],), declaration if layout == "shards" else {})


def store_of(layout):
    if layout.startswith("disk"):
        pytest.importorskip("rocksdict")
    return make_release.LAYOUTS[layout]


@variants.quick("memory-shards")
@STORES
async def test_stopped_node_has_every_kind_of_data(layout, tmp_path):
    options, path = store_of(layout), unpack(RELEASE, layout, tmp_path)

    async with aegis.open(path, machines=[Hall], **options) as db:
        found = [await read_all(db), await read_versions(db)]
        await write_round(db, make_release.ROUNDS)

    assert as_json(found) == read_answers(path)


@variants.quick("memory")
@STORES
async def test_killed_cluster_has_every_kind_of_data_and_its_lagging_node_catches_up(layout, tmp_path):
    options, path = store_of(layout), unpack(RELEASE, f"cluster-{layout}", tmp_path)
    assert any(entries_after_snapshots(path / "n1").values())

    async with aegis.LocalCluster(3, directory=path, machines=[Hall], timeout=60, **options) as cluster:
        found = await read_all(db := cluster.client(timeout=60))
        await cluster.kill("n1")
        await db.put("other", "needs the vote of n3")

        assert as_json([found, await read_versions(db)]) == read_answers(path)


@variants.quick("memory")
@STORES
async def test_backup_restores_every_kind_of_data(layout, tmp_path):
    store_of(layout)
    path = unpack(RELEASE, layout, tmp_path)

    await aegis.restore(path.with_suffix(".backup"), tmp_path / "new", cluster="new")

    async with aegis.open(tmp_path / "new", machines=[Hall]) as db:
        assert as_json(await read_all(db)) == read_answers(path)[0]


@variants.quick("recorded-shards")
@ENGINE_LAYOUTS
@EACH_ENGINE
async def test_stopped_engine_and_its_backup_have_all_rows(engine, layout, tmp_path):
    path = unpack(f"engine-{engine}-0.10.0", f"stopped-{layout}", tmp_path)
    await aegis.restore(path.with_suffix(".backup"), tmp_path / "restored", cluster="new")

    for directory in path, tmp_path / "restored":
        async with aegis.open(directory, state_machine=engine_for(engine, layout)) as db:
            assert as_json(await db.query_all(Rows())) == read_answers(path)
            assert await db.call(Place("a", "tea")) == 9


@variants.quick("sqlite-whole-1")
@pytest.mark.parametrize("size", [1, 3])
@ENGINE_LAYOUTS
@EACH_ENGINE
async def test_engine_applies_the_entries_that_its_files_lack(engine, layout, size, tmp_path):
    path = unpack(f"engine-{engine}-0.10.0", f"unapplied-{layout}-{size}", tmp_path)
    machine = engine_for(engine, layout)

    async with aegis.LocalCluster(size, directory=path, state_machine=machine, timeout=60) as cluster:
        if size > 1:
            await cluster.kill("n1")  # the only node that lacked nothing
        assert as_json(await cluster.client(timeout=60).query_all(Rows())) == read_answers(path)
