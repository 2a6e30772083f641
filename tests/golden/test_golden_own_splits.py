"""The shards that release 0.10.0 has split with a hand-written `prune` open with `shard_by`, and adopt it."""

import sqlite3
from contextlib import closing

import pytest

import aegis_replication as aegis
from tests.golden.archives import unpack
from tests.golden.make_own_splits import BASES, NAMES, STAGES, Names, Vote, Votes

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("small_segments")]


@pytest.mark.parametrize("stage", STAGES)
@pytest.mark.parametrize("base", BASES)
async def test_split_ends_with_each_row_once_and_the_shards_split_again(base, stage, tmp_path):
    path = unpack("own-splits-0.10.0", f"{base}-{stage}", tmp_path)
    engine = type("Votes", (Votes, BASES[base]), {"shard_by": {"votes": "name"}})

    async with aegis.open(path, state_machine=engine, timeout=60) as db:
        assert [await db.call(Vote(name)) for name in NAMES] == [2] * len(NAMES)
        assert sorted(name for names in await db.query_all(Names()) for name in names) == NAMES

        await aegis.Cluster(db).split(await db.shard_of("a"), timeout=60)

        parts = await db.query_all(Names())
        assert (len(parts), sorted(name for names in parts for name in names)) == (3, NAMES)


@pytest.mark.parametrize("base", BASES)
async def test_rows_that_a_wrong_column_prunes_are_saved_and_the_status_names_them(base, tmp_path):
    path = unpack("own-splits-0.10.0", f"{base}-pruning", tmp_path)
    engine = type("Votes", (Votes, BASES[base]), {"shard_by": {"votes": "count"}})

    async with aegis.open(path, state_machine=engine, timeout=60) as db:
        assert [*map(sorted, await db.query_all(Names()))] == [NAMES, []]
        assert "machines/pruned has all rows that it has deleted" in str(db.node.status_report().warnings)

    [file] = (path / "machines/pruned").iterdir()
    with closing(sqlite3.connect(file)) as pruned:
        saved = pruned.execute("select name, count from votes").fetchall()
    assert (file.name, sorted(saved)) == ("shard-3.db", [(name, 1) for name in NAMES])
