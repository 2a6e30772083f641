"""How a replica learns the id of its cluster."""

from msgspec.structs import replace

from aegis_replication._core.consensus.configuration import make_configuration
from aegis_replication._core.consensus.peer_info import PeerInfo
from tests.support.raft_replicas import CONFIGURATION, append, entry, replica, settle


def test_the_leaders_cluster_id_counts_before_that_of_entries_from_before_a_recovery() -> None:
    before_recovery = replace(make_configuration("abc"), origin=1).encode()
    raft = replica(entries=[entry(1, 1, before_recovery, kind=CONFIGURATION, count=0)])
    raft.on_introduction("a", PeerInfo())
    raft.on_introduction("b", PeerInfo(origin=2))

    raft.step("b", append(2, (1, 1), commit=1))
    settle(raft)

    assert raft.origin == 2
