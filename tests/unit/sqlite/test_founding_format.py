"""A new cluster with `shard_by` takes no command before entry format 16, in which its rules hold."""

import asyncio

import pytest

import aegis_replication as aegis
from aegis_replication._core.consensus.configuration import ConfigurationStack
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication.log import EntryId
from tests.support.previous_founding import founding_in_previous_format
from tests.support.sqlite_clusters import _engines_in_virtual_time, in_virtual_time, running  # noqa: F401
from tests.support.sqlite_rules import declared, declaring, rows, split_all
from tests.support.sqlite_votes import SplittableVotes, Vote
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

pytestmark = pytest.mark.long


@pytest.mark.parametrize("shards", [None, 2])
@in_virtual_time
async def test_founder_with_the_previous_format_is_refused_and_leaves_no_directory(tmp_path, shards):
    with pytest.raises(aegis.ConfigError, match="a new cluster with shard_by needs entry format 16"):
        async with aegis.open(tmp_path / "data", state_machine=SplittableVotes, shards=shards, format_highest=15):
            pass

    assert not [*tmp_path.iterdir()]


FILLED = "create table t (k text); create table plans (n); insert into plans values (1); insert into t values ({})"
SHARD_BY = {"t": "k", "plans": None}


@in_virtual_time
async def test_founder_of_several_shards_is_refused_if_its_schema_inserts_sharded_rows(tmp_path):
    def configure(engine, db):
        db.create_function("first", 0, lambda: "a", deterministic=True)

    engine = declaring(FILLED.format("first()"), SHARD_BY, configure=configure)
    with pytest.raises(aegis.ConfigError, match=r"shards = 4: Declared\.schema inserts rows into t, which"):
        async with aegis.open(tmp_path / "data", state_machine=engine, shards=4):
            pass

    assert not [*tmp_path.iterdir()]


@in_virtual_time
async def test_sharded_rows_of_the_schema_appear_once_after_a_start_with_one_shard():
    async with declared(FILLED.format("'a'), ('b'"), SHARD_BY, shards="auto") as db:
        await split_all(db)

        assert await rows(db, "select k from t") == [("a",), ("b",)]


@in_virtual_time
async def test_peer_of_the_previous_release_is_refused_only_if_it_would_found_the_cluster():
    async with running(SplittableVotes) as (cluster, _):
        stack = ConfigurationStack()
        stack.founding_format = cluster.nodes["n1"].groups.home.raft.configurations.founding_format

    founder, member = (PeerInfo(format_highest=15, configuration=EntryId(1, index)) for index in (1, 2))
    assert "a new cluster with shard_by needs format 16: upgrade n2" in str(stack.member_refusal("n2", founder))
    assert stack.member_refusal("n2", member) is None


@in_virtual_time
async def test_shard_with_an_absent_member_follows_the_catalog_before_its_next_command(tmp_path):
    with founding_in_previous_format():
        async with running(SplittableVotes, 3, directory=tmp_path, format_highest=15) as (_, db):
            await db.call(Vote("tea"))

    async with running(SplittableVotes, 3, directory=tmp_path) as (cluster, db):
        nodes = [cluster.nodes[name] for name in ("n1", "n2", "n3")]
        ahead = []
        while not ahead:
            await asyncio.sleep(0.0001)
            ahead = [each for each in nodes if each.groups.home.raft.configuration.format == 16]
        lost = next(each for each in nodes if each is not ahead[0])
        await cluster.kill(lost.groups.node)
        await asyncio.sleep(5)
        await db.call(Vote("tea"))

        assert ahead[0].groups.replicas[2].raft.configuration.format == 16
