"""An engine without a `digest` runs only on a sole node."""

import pytest

import aegis_replication as aegis
from aegis_replication.storage_engine import StorageEngine
from tests.support.storage_engines import Add, Count, Tally

NEEDS_DIGEST = "the tally engine needs a `digest` to run on several nodes.*def digest"


class Bare(Tally):
    digest = StorageEngine.digest


def contents(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file() and path.name != "lock"}


@pytest.mark.parametrize("shards", [None, 1])
async def test_founders_without_a_digest_are_refused(shards):
    with pytest.raises(aegis.ConfigError, match=NEEDS_DIGEST):
        await aegis.LocalCluster(3, state_machine=Bare, shards=shards).__aenter__()


async def test_a_joining_node_without_a_digest_is_refused():
    with pytest.raises(aegis.ConfigError, match=NEEDS_DIGEST):
        await aegis.open("memory", state_machine=Bare, joins=True).__aenter__()


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 1])
@pytest.mark.parametrize("peers", [[], ["n1", "n2"]])
async def test_a_member_without_a_digest_is_refused_and_keeps_its_files(peers, shards, tmp_path):
    async with aegis.LocalCluster(2, directory=tmp_path, state_machine=Tally, shards=shards) as cluster:
        await cluster.client().call_all(Add())
    before = contents(tmp_path / "n1" / "machines")

    with pytest.raises(aegis.ConfigError, match=NEEDS_DIGEST):
        await aegis.open(tmp_path / "n1", state_machine=Bare, peers=peers).__aenter__()

    assert contents(tmp_path / "n1" / "machines") == before


@pytest.mark.parametrize("shards", [None, 1])
async def test_a_sole_node_without_a_digest_runs_but_adds_no_member(shards):
    async with aegis.LocalCluster(1, state_machine=Bare, shards=shards) as cluster:
        await (db := cluster.client()).call_all(Add())

        with pytest.raises(aegis.ChangeRefused, match=f"n1 can't add a node: {NEEDS_DIGEST}"):
            await db.add_node("n2", "127.0.0.1:1")

        assert await db.query_all(Count()) == [1]
