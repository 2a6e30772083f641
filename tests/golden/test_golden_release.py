"""The directories and backups of each release since 0.10.0 open whole, also with entries that were never applied."""

import pytest

import aegis_replication as aegis
from tests.golden import make_release, make_release_engines
from tests.golden.archives import as_json, entries_after_snapshots, read_answers, unpack
from tests.golden.make_release import Hall, read_all, read_versions, write_round
from tests.golden.make_release_engines import ENGINES, Place, Rows, engine_for
from tests.support import variants

pytestmark = pytest.mark.usefixtures("small_segments")

RELEASES = pytest.mark.parametrize("release", ["0.10.0", "0.11.0"])
STORES = pytest.mark.parametrize("layout", make_release.LAYOUTS)
EACH_ENGINE = pytest.mark.parametrize("engine", ENGINES)
ENGINE_LAYOUTS = pytest.mark.parametrize("layout", make_release_engines.LAYOUTS)


def store_of(layout):
    if layout.startswith("disk"):
        pytest.importorskip("rocksdict")
    return make_release.LAYOUTS[layout]


@variants.quick("0.11.0-memory-shards")
@STORES
@RELEASES
async def test_stopped_node_has_every_kind_of_data(release, layout, tmp_path):
    options, path = store_of(layout), unpack(f"release-{release}", layout, tmp_path)

    async with aegis.open(path, machines=[Hall], **options) as db:
        found = [await read_all(db), await read_versions(db)]
        await write_round(db, make_release.ROUNDS)

    assert as_json(found) == read_answers(path)


@variants.quick("0.11.0-memory")
@STORES
@RELEASES
async def test_killed_cluster_has_every_kind_of_data_and_its_lagging_node_catches_up(release, layout, tmp_path):
    options, path = store_of(layout), unpack(f"release-{release}", f"cluster-{layout}", tmp_path)
    assert any(entries_after_snapshots(path / "n1").values())

    async with aegis.LocalCluster(3, directory=path, machines=[Hall], timeout=60, **options) as cluster:
        found = await read_all(db := cluster.client(timeout=60))
        await cluster.kill("n1")
        await db.put("other", "needs the vote of n3")

        assert as_json([found, await read_versions(db)]) == read_answers(path)


@variants.quick("0.11.0-memory")
@STORES
@RELEASES
async def test_backup_restores_every_kind_of_data(release, layout, tmp_path):
    store_of(layout)
    path = unpack(f"release-{release}", layout, tmp_path)

    await aegis.restore(path.with_suffix(".backup"), tmp_path / "new", cluster="new")

    async with aegis.open(tmp_path / "new", machines=[Hall]) as db:
        assert as_json(await read_all(db)) == read_answers(path)[0]


@variants.quick("0.11.0-recorded-shards")
@ENGINE_LAYOUTS
@EACH_ENGINE
@RELEASES
async def test_stopped_engine_and_its_backup_have_all_rows(release, engine, layout, tmp_path):
    path = unpack(f"engine-{engine}-{release}", f"stopped-{layout}", tmp_path)
    await aegis.restore(path.with_suffix(".backup"), tmp_path / "restored", cluster="new")

    for directory in path, tmp_path / "restored":
        async with aegis.open(directory, state_machine=engine_for(engine, layout)) as db:
            assert as_json(await db.query_all(Rows())) == read_answers(path)
            assert await db.call(Place("a", "tea")) == 9


@variants.quick("0.11.0-sqlite-whole-1")
@pytest.mark.parametrize("size", [1, 3])
@ENGINE_LAYOUTS
@EACH_ENGINE
@RELEASES
async def test_engine_applies_the_entries_that_its_files_lack(release, engine, layout, size, tmp_path):
    path = unpack(f"engine-{engine}-{release}", f"unapplied-{layout}-{size}", tmp_path)
    machine = engine_for(engine, layout)

    async with aegis.LocalCluster(size, directory=path, state_machine=machine, timeout=60) as cluster:
        if size > 1:
            await cluster.kill("n1")  # the only node that lacked nothing
        assert as_json(await cluster.client(timeout=60).query_all(Rows())) == read_answers(path)
