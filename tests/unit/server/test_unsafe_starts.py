"""`open` and `RaftNode` refuse the arguments with which a node on the network could lose its data unnoticed."""

import pytest

import aegis_replication as aegis
from aegis_replication.transport import PeerTransport
from tests.support.free_ports import NOBODY

ANY_PORT = "127.0.0.1:0"


class Silent(PeerTransport):
    def set_introduction(self, introduction):
        pass


@pytest.mark.parametrize(
    "arguments",
    [
        {"peers": {"n1": NOBODY, "n2": "127.0.0.1:1"}},
        {"peer_listen": ANY_PORT},
        {"peer_listen": ANY_PORT, "join": NOBODY},
    ],
)
def test_node_with_a_peer_port_needs_a_path_or_the_word_memory(arguments):
    with pytest.raises(aegis.ConfigError, match="give a path, or 'memory'"):
        aegis.open(None, node_id="n1", listen=ANY_PORT, **arguments)

    aegis.open("memory", node_id="n1", listen=ANY_PORT, **arguments)


def test_raft_node_with_its_own_transport_needs_a_path():
    with pytest.raises(aegis.ConfigError, match="give a path, or 'memory'"):
        aegis.RaftNode(aegis.RaftConfig("a", ["b"]), transport=Silent())


def test_transport_must_implement_set_introduction():
    class Forgetful(PeerTransport):
        pass

    with pytest.raises(TypeError, match="set_introduction"):
        Forgetful()


@pytest.mark.parametrize("argument", ["peer_listen", "peer_advertise"])
async def test_empty_directory_with_a_peer_port_needs_peers_or_join(tmp_path, argument):
    with pytest.raises(aegis.ConfigError, match="holds no data, and neither --peers nor --join"):
        await aegis.open(tmp_path / "new", listen=ANY_PORT, **{argument: NOBODY}).start()

    assert not (tmp_path / "new").exists()


async def test_raft_node_does_not_found_a_cluster_with_only_a_peer_port(tmp_path):
    with pytest.raises(aegis.ConfigError, match="holds no data, and neither --peers nor --join"):
        await aegis.RaftNode(aegis.RaftConfig("a"), tmp_path / "new", peer_listen=NOBODY).start()


async def test_node_whose_peer_port_changes_at_each_start_founds_a_cluster(tmp_path):
    async with aegis.open(tmp_path, listen=ANY_PORT, peer_listen=ANY_PORT) as db:
        assert await db.put("k", "v") == 1


async def test_directory_with_data_opens_with_only_a_peer_port(tmp_path):
    async with aegis.open(tmp_path) as db:
        await db.put("k", "v")

    async with aegis.open(tmp_path, listen=ANY_PORT, peer_listen=ANY_PORT) as db:
        assert (await db.get("k")).value == b"v"
