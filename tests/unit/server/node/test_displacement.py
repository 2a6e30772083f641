"""A node that knows that it belongs to a superseded or a second cluster refuses its clients."""

import asyncio
import shutil
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

import aegis_replication as aegis
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.protocol import wire
from aegis_replication._server.node.displacement import Displacement
from aegis_replication._server.offline.recovering import recover_as_sole_voter
from aegis_replication.state_machine.commands import Get, Put
from aegis_replication.storage.base import Identity
from aegis_replication.storage.directory import DirectoryStorage
from aegis_replication.transport import MemoryNetwork
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

OTHER_CLUSTER = 77


def hello_of(node, **facts):
    return wire.own_hello("aegis", node, PeerInfo(incarnation=5, has_log=True, **facts), wire.limits_for(None))


def call(db, *callers, origin=OTHER_CLUSTER, **facts):
    for caller in callers:
        db.node.judge_peer(hello_of(caller, origin=origin, **facts))


def refusal_by_recovered(node):
    return replace(hello_of("n2", origin=OTHER_CLUSTER, superseded_origins=(node.groups.origin,)), refusal="no")


@pytest.mark.promise("Nodes that have lost their data form no second cluster")
@pytest.mark.parametrize("shards", [None, 2])
@pytest.mark.parametrize(("callers", "member_count"), [("bc", 3), ("bd", 5), ("b", 2)])
def test_sole_founder_that_its_former_members_call_serves_nobody_and_does_not_restart(
    tmp_path, callers, member_count, shards
):
    async def main():
        async with aegis.open(tmp_path, shards=shards) as db:
            await db.put("k", "v")

            call(db, *callers, member_count=member_count)

            for level in "quorum", "one":
                with pytest.raises(aegis.Unavailable, match="n1 serves no clients: it has founded an empty cluster"):
                    await db.get("k", consistency=level, timeout=1)
            assert "serves no clients" in db.node.readiness()["running"]
            assert not db.node.is_leader
            assert db.node.failure is None
        with pytest.raises(aegis.ConfigError, match=r"n1 doesn't start.*delete .*second-cluster"):
            await aegis.open(tmp_path).start()

        (tmp_path / "second-cluster").unlink()
        async with aegis.open(tmp_path) as db:
            assert (await db.get("k")).value == b"v"

    run(main())


def test_single_stale_nodes_of_larger_clusters_do_not_stop_a_sole_founder():
    async def main():
        async with aegis.open() as db:
            await db.put("k", "v")

            call(db, "b", "b", member_count=3)
            call(db, "c", member_count=3, origin=OTHER_CLUSTER + 1)

            assert (await db.get("k")).value == b"v"

    run(main())


@pytest.mark.parametrize(("callers", "member_count"), [("b", 2), ("bcd", 4)])
def test_cluster_that_adds_a_sole_founder_by_mistake_does_not_stop_it(callers, member_count):
    async def main():
        async with aegis.open() as db:
            await db.put("k", "v")

            call(db, *callers, member_count=member_count, unmet_members=("n1",))

            assert (await db.get("k")).value == b"v"

    run(main())


@pytest.mark.parametrize(
    ("callers", "member_count", "is_stopped"), [("c", 3, True), ("cd", 5, True), ("c", 5, False), ("bc", 4, False)]
)
def test_one_of_several_founders_stops_for_the_members_that_had_joined_them(callers, member_count, is_stopped):
    async def main():
        first, second = (aegis.open(node_id=name, peers=["a", "b"]) for name in "ab")
        async with first, second:
            await first.put("k", "v", consistency="all")

            call(first, *callers, member_count=member_count)

            assert bool(first.node.displacement.reason) == is_stopped

    run(main())


def test_callers_do_not_stop_a_node_whose_directory_is_from_an_earlier_start(tmp_path):
    async def main():
        async with aegis.open(tmp_path) as db:
            await db.put("k", "v")
        async with aegis.open(tmp_path) as db:
            call(db, "b", "c", member_count=3)

            assert (await db.get("k")).value == b"v"

    run(main())


def test_recovered_copy_that_calls_stops_nobody():
    async def main():
        async with aegis.open() as db:
            await db.put("k", "v")

            db.node.judge_peer(replace(refusal_by_recovered(db.node), refusal=""))

            assert (await db.get("k")).value == b"v"

    run(main())


def test_raft_node_serves_again_when_the_original_member_answers():
    async def main():
        async with aegis.RaftNode(aegis.RaftConfig("n1")) as raft:
            await raft.wait_leader()
            await raft.propose(Put("k", "v"))

            raft.node.on_peer_refused(refusal_by_recovered(raft.node))
            with pytest.raises(aegis.Unavailable, match="its cluster was recovered without it"):
                await raft.propose(Put("k", "lost"))

            raft.node.on_peer_up(hello_of("n2", origin=raft.node.groups.origin))
            assert (await raft.read(Get("k"))).value == b"v"

    run(main())


@pytest.mark.promise("A cluster rejects a node that could corrupt its data")
def test_old_majority_refuses_clients_once_it_has_reached_the_recovered_node(tmp_path):
    def node(name):
        return aegis.open(tmp_path / name, node_id=name, peers=["n1", "n2", "n3"], cluster="recovered")

    async def main():
        async with node("n1") as db, node("n2"), node("n3"):
            await db.put("owner", "old", consistency="all")
        recover_as_sole_voter(tmp_path / "n2", now_ms=4_000_000_000_000, random=Random(1))

        async with node("n2") as recovered, node("n1") as first, node("n3") as third:
            await recovered.put("owner", "new")
            await asyncio.sleep(2)

            for old in first, third:
                assert (await old.get("owner")).value == b"new"  # its client has moved on
                assert "n2 has the recovered data" in old.node.readiness()["running"]

    run(main())


def test_handshake_without_a_directory_id_is_refused():
    async def main():
        async with aegis.RaftNode(aegis.RaftConfig("a", ["b"]), transport=MemoryNetwork()) as raft:
            assert "set_introduction" in raft.node.judge_peer(replace(hello_of("b"), incarnation=0))

    run(main())


def test_stored_mark_concerns_only_the_directory_that_it_names(tmp_path):
    def displacement(incarnation):
        storage = Mock(DirectoryStorage, path=str(tmp_path), identity=Identity("aegis", "n1", incarnation))
        return Displacement("n1", storage, print)

    shutil.copy(Path(__file__).parents[3] / "golden/second-cluster", tmp_path)

    displacement(0xAC).require_unmarked()
    with pytest.raises(aegis.ConfigError, match="doesn't start"):
        displacement(0xAB).require_unmarked()
