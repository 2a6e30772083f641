"""Remote nodes can join a single embedded node only if it has a peer port."""

import pytest

import aegis_replication as aegis
from tests.support.free_ports import addresses


@pytest.fixture
def nodes(tmp_path):
    """The arguments of `open` for a node with both ports, and for one that joins it."""
    listen, peer, listen2, peer2 = addresses(4)
    first = {"path": tmp_path / "n1", "listen": listen, "peer_listen": peer, "timeout": 60}
    second = {"path": tmp_path / "n2", "node_id": "n2", "listen": listen2, "peer_listen": peer2, "join": listen}
    return first, second | {"timeout": 60}


@pytest.mark.parametrize("shards", [None, 2])
async def test_peer_listen_lets_a_second_node_join_and_both_restart(nodes, shards):
    first, second = nodes
    async with aegis.open(first["path"], shards=shards) as db:
        await db.put("kept", "yes")

    for _ in range(2):
        async with aegis.open(**first) as db, aegis.open(**second) as joined:
            await joined.increment("starts")
            assert (await joined.get("kept")).value == b"yes"
            assert [row.node for row in (await db.members()).members] == ["n1", "n2"]


@pytest.mark.parametrize("shards", [None, 2])
async def test_node_without_a_peer_port_refuses_remote_members(nodes, shards):
    first, second = nodes

    async with aegis.open(first["path"], listen=first["listen"], shards=shards, timeout=60) as db:
        with pytest.raises(aegis.NoPeerPort, match=r"n1 has no peer port.*peer_listen"):
            await aegis.open(**second).start()
        with pytest.raises(aegis.NoPeerPort):
            await db.add_node("n3", second["peer_listen"])

    async with aegis.open(first["path"], timeout=60) as db:
        assert [row.node for row in (await db.members()).members] == ["n1"]


async def test_cluster_within_one_process_refuses_a_remote_node(nodes):
    first, second = nodes
    local = {"cluster": "within-one-process", "timeout": 60}

    async with (
        aegis.open(node_id="a", peers=["b"], listen=first["listen"], priority=2, **local) as db,
        aegis.open(node_id="b", peers=["a"], priority=0, **local),
    ):
        with pytest.raises(aegis.NoPeerPort, match="a has no peer port"):
            await aegis.open(**second).start()

        assert [row.node for row in (await db.members()).members] == ["a", "b"]


def test_peer_listen_is_refused_for_peers_in_this_process():
    with pytest.raises(aegis.ConfigError, match="peer_listen: peers without addresses"):
        aegis.open(node_id="n1", peers=["n2", "n3"], peer_listen=addresses(1)[0])
