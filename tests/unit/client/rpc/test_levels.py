"""Tests of consistency levels: which node serves a read, which voters must apply a write, and NotEverywhere."""

import asyncio

import pytest
from msgspec.structs import replace

from aegis_replication._client.client import Client
from aegis_replication._client.rpc.levels import Voters
from aegis_replication._client.rpc.local_ports import LocalDialer
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.admin import MemberList, MemberRow
from aegis_replication._server.local import LocalCluster
from aegis_replication.errors import AegisError, LevelNotSupported, NotEverywhere
from tests.support.fake_nodes import FakeCluster
from tests.support.virtual_time import run


def client_of(cluster: LocalCluster, name: str) -> Client:
    """Return a client that knows only one node."""
    return Client(LocalDialer(cluster._local_ports), (name,))


@pytest.mark.long
async def test_write_at_level_all_is_visible_on_every_voter(aegis_cluster: LocalCluster) -> None:
    await aegis_cluster.client().put("k", "v", consistency="all")

    for name in aegis_cluster.nodes:
        async with client_of(aegis_cluster, name) as db:
            found = await db.get("k", consistency="one")
            assert found is not None, name
            assert found.value == b"v"


async def test_linearizable_is_an_alias_for_quorum(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()

    await db.put("k", "v", consistency="linearizable")
    found = await db.get("k", consistency="linearizable")

    assert found is not None
    with pytest.raises(LevelNotSupported, match="'quorum' and 'all'"):
        await db.put("k", "v", consistency="one")


@pytest.mark.long
async def test_write_that_raises_not_everywhere_stays_committed(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()
    await db.put("k", "old")
    gone = next(name for name in aegis_cluster.nodes if name != aegis_cluster.leader)
    await aegis_cluster.kill(gone)

    with pytest.raises(NotEverywhere, match="committed by a majority") as caught:
        await db.put("k", "new", consistency="all", timeout=1.0)
    found = await db.get("k")

    assert caught.value.missing == (gone,)
    assert found is not None
    assert found.value == b"new"


@pytest.mark.long
async def test_only_a_cas_that_succeeds_waits_for_every_voter(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()
    await db.put("k", "old")
    await aegis_cluster.kill(next(name for name in aegis_cluster.nodes if name != aegis_cluster.leader))

    assert not await db.cas("k", "new", expect="other", consistency="all")
    with pytest.raises(NotEverywhere):
        await db.cas("k", "new", expect="old", consistency="all", timeout=1.0)


@pytest.mark.long
async def test_read_at_level_all_names_the_missing_voter_and_suggests_quorum(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()
    await db.put("k", "v")
    gone = next(name for name in aegis_cluster.nodes if name != aegis_cluster.leader)
    await aegis_cluster.kill(gone)

    with pytest.raises(NotEverywhere) as caught:
        await db.get("k", consistency="all", timeout=1.0)

    assert caught.value.missing == (gone,)
    assert str(caught.value).startswith(f"get b'k': not every voter has caught up yet: {gone} (no answer")
    assert str(caught.value).endswith("read with the level 'quorum' instead")


@pytest.mark.long
async def test_level_one_reads_without_a_majority_but_quorum_fails(aegis_cluster: LocalCluster) -> None:
    await aegis_cluster.client().put("k", "v", consistency="all")
    left, *gone = aegis_cluster.nodes
    for name in gone:
        await aegis_cluster.kill(name)

    async with client_of(aegis_cluster, left) as db:
        found = await db.get("k", consistency="one")

        assert found is not None
        assert found.value == b"v"
        with pytest.raises(AegisError):
            await db.get("k", consistency="quorum", timeout=0.5)


@pytest.mark.parametrize(("level", "kind"), [("one", wire.READ), ("quorum", wire.QUERY), (None, wire.QUERY)])
def test_read_defaults_to_the_clusters_consistency_level(level: str | None, kind: int) -> None:
    async def main() -> None:
        cluster = FakeCluster()
        cluster.consistency_level = level
        async with cluster.client() as db:
            await db.get("k")
            await db.get("k", consistency="quorum")

        assert [request.kind for _, request in cluster.requests] == [kind, wire.QUERY]

    run(main())


class Replicas:
    """A stand-in for the client's reads from single nodes, which records the addresses."""

    def __init__(self) -> None:
        self.asked: list[str] = []

    async def read(self, node: str, address: str, what: str, query: bytes, seconds: float) -> bytes:
        self.asked.append(address)
        return b""


def member(node: str, role: str) -> MemberRow:
    return MemberRow(node, role, False, 9, 0, True, 1.0, None, 1, f"{node}:7481", f"{node}:7480", "")


async def test_level_all_asks_each_voter_once_and_no_learner() -> None:
    rows = (member("n1", "voter"), member("n2", "leaving"), member("n3", "learner"), member("n4", "joining"))

    async def members(seconds: float) -> MemberList:
        return MemberList(1, "n1", 1, 5, True, "", rows)

    replicas = Replicas()
    await Voters(members, replicas.read).wait_applied(
        "put b'k'", b"", asyncio.get_running_loop().time() + 1.0, is_read=False
    )

    assert replicas.asked == ["n1:7480", "n2:7480"], "learners count for nothing; both halves of a change count"


@pytest.mark.parametrize("first", ["", "former:7480"])
def test_level_all_follows_a_voter_to_its_new_address(first: str) -> None:
    rows, asked = [replace(member("n1", "voter"), client_address=first)], []

    async def members(seconds: float) -> MemberList:
        return MemberList(1, "n1", 1, 5, True, "", (rows.pop() if rows else member("n1", "voter"),))

    async def read(node: str, address: str, what: str, query: bytes, seconds: float) -> bytes:
        asked.append(address)
        await asyncio.sleep(seconds if address == first else 1.0)
        return b""

    async def story() -> None:
        await Voters(members, read).wait_applied("put", b"", asyncio.get_running_loop().time() + 5.0, is_read=False)

    run(story())

    assert asked == [first, "n1:7480"]


async def test_mutant_that_waits_for_learners_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aegis_replication._client.rpc.levels._VOTING_ROLES", ("voter", "leaving", "learner"))

    with pytest.raises(AssertionError, match="learners count for nothing"):
        await test_level_all_asks_each_voter_once_and_no_learner()
