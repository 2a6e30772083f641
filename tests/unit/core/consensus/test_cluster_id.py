"""Tests of how a replica learns its cluster's id."""

from msgspec.structs import replace

from aegis_replication._core.consensus.configuration import make_configuration
from aegis_replication._core.consensus.peer_info import PeerInfo
from tests.support.raft_replicas import CONFIGURATION, append, entry, replica, settle


def test_leaders_cluster_id_overrides_id_in_pre_recovery_entries() -> None:
    before_recovery = replace(make_configuration("abc"), origin=1).encode()
    raft = replica(entries=[entry(1, 1, before_recovery, kind=CONFIGURATION, count=0)])
    raft.on_introduction("a", PeerInfo())
    raft.on_introduction("b", PeerInfo(origin=2))

    raft.step("b", append(2, (1, 1), commit=1))
    settle(raft)

    assert raft.origin == 2
