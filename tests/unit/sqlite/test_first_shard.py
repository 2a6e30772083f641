"""`shard_by` gives a new cluster one shard that can split, and changes no existing one."""

import asyncio
import shutil

import pytest
from msgspec.structs import replace

import aegis_replication as aegis
from aegis_replication._server import assembly
from aegis_replication.errors import IncompatibleVersion, InvalidArgument
from tests.support.sqlite_clusters import _engines_in_virtual_time, in_virtual_time, running, until  # noqa: F401
from tests.support.sqlite_growth import NAMES, unsharded
from tests.support.sqlite_votes import Count, Ranking, SplittableVotes, Vote, Votes
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

pytestmark = pytest.mark.long


@pytest.mark.parametrize("given", [SplittableVotes, aegis.PerReplica(lambda replica: SplittableVotes())])
@pytest.mark.parametrize("path", [None, "data"])
@in_virtual_time
async def test_new_database_has_one_shard_that_splits(tmp_path, given, path):
    async with aegis.open(path and tmp_path / path, state_machine=given) as db:
        await db.call(Vote("tea"))
        assert (len(await db.shard_map()), (await aegis.Cluster(db).shards()).sharding.auto) == (1, True)

        await aegis.Cluster(db).split(2, at="tea")

        assert (len(await db.shard_map()), await db.query(Count("tea"))) == (2, 1)


@in_virtual_time
async def test_cluster_of_two_lacks_no_replica_until_a_node_is_down():
    async with running(SplittableVotes, size=2) as (cluster, db):
        await db.call(Vote("tea"))
        assert (await aegis.Cluster(db).wait_at_rest()).under_replicated == ()

        await cluster.add_node()
        await aegis.Cluster(db).wait_at_rest()
        await cluster.kill("n3")
        await asyncio.sleep(5)

        assert (await aegis.Cluster(db).shards()).under_replicated == (2,)


@in_virtual_time
async def test_given_number_of_shards_stands():
    async with running(SplittableVotes, shards=3) as (_, db):
        assert len(await db.shard_map()) == 3


@in_virtual_time
async def test_request_without_a_key_needs_all_shards_from_the_first_day():
    async with running(SplittableVotes) as (_, db):
        with pytest.raises(InvalidArgument, match="use call_all or query_all"):
            await db.query(Ranking())

        assert await db.query_all(Ranking()) == [[]]


@in_virtual_time
async def test_directory_of_a_refused_first_start_still_gets_its_shard(tmp_path):
    with pytest.raises(InvalidArgument, match="shard_by"):
        await aegis.open(tmp_path, state_machine=type("Typo", (Votes,), {"shard_by": "votes"})).__aenter__()

    async with aegis.open(tmp_path, state_machine=SplittableVotes) as db:
        assert len(await db.shard_map()) == 1


@in_virtual_time
async def test_directory_of_keys_is_refused_and_stays_without_shards(tmp_path):
    async with aegis.open(tmp_path) as db:
        await db.put("k", "v")

    with pytest.raises(aegis.ConfigError):
        await aegis.open(tmp_path, state_machine=SplittableVotes).__aenter__()

    async with aegis.open(tmp_path) as db:
        assert (await db.shard_map(), await db.count()) == (None, 1)


@pytest.mark.parametrize(
    ("schema", "error"),
    [("create votes (name)", InvalidArgument), (Votes.schema + " strict", IncompatibleVersion)],
)
@in_virtual_time
async def test_engine_that_cannot_open_the_only_shard_fails_the_start(tmp_path, schema, error):
    if error is IncompatibleVersion:
        async with aegis.open(tmp_path, state_machine=SplittableVotes) as db:
            await db.call(Vote("tea"))

    with pytest.raises(error, match="schema"):
        await aegis.open(tmp_path, state_machine=type("Edited", (SplittableVotes,), {"schema": schema})).__aenter__()

    async with aegis.open(tmp_path, state_machine=SplittableVotes) as db:
        assert await db.call(Vote("coffee")) == 1


@in_virtual_time
async def test_existing_cluster_stays_without_shards_and_a_new_node_follows_it(tmp_path):
    async with unsharded(directory=tmp_path) as it:
        await it.cluster.add_node()

        assert [each.storage.identity.is_sharded for each in it.cluster.nodes.values()] == [False] * 4


@in_virtual_time
async def test_node_follows_a_cluster_that_began_with_its_shard():
    async with running(SplittableVotes) as (cluster, db):
        await db.call(Vote("tea"))
        name = await cluster.add_node()

        await until(lambda: 2 in cluster.nodes[name].groups.replicas)


@pytest.mark.parametrize("size", [1, 3])
@in_virtual_time
async def test_founder_that_has_lost_its_directory_returns_to_its_cluster_without_shards(tmp_path, monkeypatch, size):
    async with unsharded(size=size, directory=tmp_path) as it:
        for _ in range(3 - size):
            await it.cluster.add_node()
        await it.cluster.kill("n1")
        shutil.rmtree(tmp_path / "n1")
        member = it.cluster._members["n1"]
        member.parts = replace(member.parts, checks_peers=False)
        monkeypatch.setattr(assembly, "_listening_seconds", lambda *_: 2.0)  # as with a peer port

        await member.start()
        await until(lambda: member.is_running and not member.node.storage.identity.is_sharded)
        await asyncio.sleep(3)  # for the new leader to hear from its follower
        await it.db.remove_node("n1")
        await it.db.add_node("n1", "n1.invalid:1")

        await until(lambda: member.node.replica().applied > len(NAMES))
