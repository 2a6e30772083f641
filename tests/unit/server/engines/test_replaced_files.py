"""A node warns when a snapshot replaces the files that its engine should have kept."""

import shutil

import pytest

from tests.support.sqlite_clusters import _engines_in_virtual_time, in_virtual_time, running  # noqa: F401
from tests.support.storage_engines import SqliteTally, Tally
from tests.support.tally_clusters import SHORT_LOG, add, all_applied, follower_of
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401


def warnings_in(caplog):
    return [each.getMessage() for each in caplog.records if "has replaced them" in each.getMessage()]


@pytest.mark.posix("a received snapshot can't replace a checkpoint of the same entry")
@pytest.mark.parametrize(("is_lost", "found"), [(True, "were missing"), (False, "ended at entry")])
@in_virtual_time
async def test_a_start_warns_of_lost_or_older_files(is_lost, found, tmp_path, caplog):
    async with running(SqliteTally, 3, directory=tmp_path / "data", **SHORT_LOG) as (cluster, db):
        await add(db, 1)
        await all_applied(cluster)
        await cluster.stop(node := await follower_of(cluster))
        [files] = tmp_path.glob(f"data/{node}/machines/*/engine-state")
        shutil.copytree(files, tmp_path / "older")
        await cluster.start(node)
        await add(db, 12)
        await all_applied(cluster)
        await cluster.stop(node)
        assert not warnings_in(caplog)

        shutil.rmtree(files)
        if not is_lost:
            shutil.copytree(tmp_path / "older", files)
        await cluster.start(node)
        await add(db, 1)
        await all_applied(cluster)

    [warning] = warnings_in(caplog)
    assert f"its engine's files {found}" in warning


@in_virtual_time
async def test_an_engine_that_keeps_no_files_causes_no_warning(tmp_path, caplog):
    for _ in range(2):
        async with running(Tally, directory=tmp_path, **SHORT_LOG) as (_, db):
            await add(db, 6)

    assert not warnings_in(caplog)
