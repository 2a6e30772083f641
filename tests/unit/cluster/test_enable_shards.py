"""Tests of `Cluster.enable_shards`: its dry run, its waiting, and repeated calls."""

import pytest

import aegis_replication as aegis
from aegis_replication.cluster import Cluster
from aegis_replication.errors import ChangeRefused, ConfigError, DeadlineExceeded
from tests.support import variants
from tests.support.stored_shards import KEYS, contents, fill, unnoted_splits
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


@pytest.mark.long
def test_call_returns_when_the_shards_exist_and_are_balanced():
    async def check():
        async with aegis.LocalCluster(4, seed=1) as local:
            db, seen = local.client(), []
            await fill(db)

            overview = await Cluster(db).enable_shards(4, on_progress=seen.append)

            assert [(row.replicas, row.leaders) for row in overview.nodes] == [(3, 1)] * 4
            assert (seen[0].is_at_rest, seen[-1]) == (False, overview)
            assert await contents(db) == KEYS

    run(check())


@pytest.mark.long
@pytest.mark.parametrize("factor", [None, 5])
def test_dry_run_lists_the_consequences_and_changes_nothing(factor):
    async def check():
        async with aegis.LocalCluster(5, seed=1) as local:
            db = local.client()
            await fill(db)

            notes = "\n".join((await Cluster(db).enable_shards(4, replication_factor=factor, dry_run=True)).notes)

            assert all(text in notes for text in ("can't be undone", "etcd gateway", "atomic"))
            assert ("on 3 of the 5 voters" in notes) == (factor is None)
            assert await local.client().shard_map() is None

    run(check())


@pytest.mark.long
def test_dry_run_says_that_a_learner_will_vote():
    async def check():
        async with aegis.LocalCluster(3, seed=1) as local:
            db = local.client()
            await db.demote("n3")

            notes = (await Cluster(db).enable_shards(4, dry_run=True)).notes

            assert [note.split()[0] for note in notes if "is a learner, but will vote" in note] == ["n3"]

    run(check())


@pytest.mark.long
def test_repeated_call_continues_to_wait():
    async def check():
        async with aegis.LocalCluster(1, seed=1) as local:
            await fill(local.client())
            with unnoted_splits(), pytest.raises(DeadlineExceeded, match=r"splitting shards: 1.* repeat the call"):
                await Cluster(local.client()).enable_shards(3, timeout=5)

            assert len((await Cluster(local.client()).enable_shards(3)).shards) == 3

    run(check())


@variants.quick("options1-ChangeRefused-already sharded")
@pytest.mark.parametrize(
    ("options", "error", "text"),
    [
        ({"shards": 3}, ChangeRefused, "already sharded, and began with 2 hash shards"),
        ({"strategy": "range", "dry_run": True}, ChangeRefused, "already sharded"),
        ({}, ChangeRefused, "began with 2 hash shards"),
        ({"shards": 2, "replication_factor": 0}, ConfigError, "replication_factor = 0"),
    ],
)
def test_other_or_invalid_settings_are_refused(options, error, text):
    async def check():
        async with aegis.open(shards=2) as db:
            with pytest.raises(error, match=text):
                await Cluster(db).enable_shards(**options)

    run(check())
