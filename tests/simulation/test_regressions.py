"""Scripted tests for bugs that simulated runs found. Each bug is also a mutant, which must break its test."""

from collections.abc import Callable
from functools import partial

import pytest

from aegis_replication._core.consensus.bootstrap import Bootstrap
from aegis_replication._core.consensus.changes import AddLearner, Remove
from aegis_replication._core.consensus.configuration import make_configuration
from aegis_replication._core.consensus.messages import AppendEntries, AppendReply, RequestVote, StateWanted
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.consensus.progress import SNAPSHOT
from aegis_replication._core.protocol.admin import Transfer
from aegis_replication._core.replica.effects import Effects
from aegis_replication.log import EntryId
from aegis_replication.simulation import Cluster
from aegis_replication.simulation.cluster import CALM_CONFIG, GROUP
from aegis_replication.simulation.faults.wrong_data import MountFaults
from aegis_replication.simulation.store_engine import SimulatedEngine
from tests.support.raft_replicas import CONFIGURATION, elected, entry, only, replica, settle, snapshot_meta, time_out


@pytest.mark.parametrize("acknowledged", [(15,), (5, 10, 15)], ids=["one", "several after a slow flush"])
def test_late_acknowledgement_during_a_snapshot_advances_the_next_index(acknowledged: tuple[int, ...]) -> None:
    entries = [entry(2, index) for index in range(21, 31)]
    raft = elected(entries=entries, base=EntryId(2, 20), snapshot=snapshot_meta(2, 20))
    settle(raft)
    progress = raft.current_role.replication.progress["b"]
    progress.start_probing(2, 0.0)  # the appends to b timed out, and the log has been compacted since
    progress.start_snapshot(0.0)

    for index in acknowledged:
        raft.step("b", AppendReply(raft.term, 0, matched=index))

    assert (progress.mode, progress.match, progress.next) == (SNAPSHOT, 15, 16)


@pytest.mark.long
def test_node_replaced_during_digest_comparison_is_not_reported_as_diverged() -> None:
    cluster = Cluster(5, seed=5, compare_every_ms=2_000.0)
    assert cluster.administer(Transfer("a"))
    cluster.put("k", "v")
    cluster.alter_state("c")
    cluster.pause("e")  # the comparison stays open while it waits for this node
    comparison = cluster.hosts["a"].replica(GROUP).comparison
    cluster.wait_until(lambda: comparison._current and comparison._current.answers.get("c"), "digest of c")
    ongoing = comparison._current

    assert cluster.administer(Remove("c"))
    cluster.wipe("c")
    cluster.start("c")
    assert cluster.administer(AddLearner("c", "c.test:7481"))
    assert comparison._current is ongoing
    cluster.resume("e")
    cluster.wait_until(lambda: comparison._current is None, "end of the comparison", within_ms=20_000.0)

    assert comparison.differing == {}


def test_new_directory_ignores_a_delayed_report_that_its_predecessor_diverged() -> None:
    cluster = Cluster(3, seed=5)
    assert cluster.administer(Transfer("a"))
    assert cluster.administer(Remove("c"))
    cluster.wipe("c")
    cluster.start("c")
    replica = cluster.hosts["c"].replica(GROUP)
    replica.raft.step("a", AppendEntries(cluster.hosts["a"].replica(GROUP).raft.term, EntryId(0, 0), 0, 0))
    assert replica.raft.leader == "a"

    replica.on_message("a", StateWanted(0, (("c", 3),)), Effects())

    assert replica.comparison.differing == {}


def test_overtaken_digest_request_does_not_clear_a_reported_divergence() -> None:
    cluster = Cluster(3, seed=5, compare_every_ms=100.0)
    assert cluster.administer(Transfer("a"))
    cluster.put("k", "v")
    cluster.alter_state("c")
    replica = cluster.hosts["c"].replica(GROUP)
    cluster.wait_until(lambda: replica.comparison.differing, "report of the divergence")

    replica.on_message("a", StateWanted(replica.comparison.last_compared_index - 1, ()), Effects())

    assert list(replica.comparison.differing) == ["c"]


def test_previously_refused_voter_campaigns_while_its_removal_is_uncommitted() -> None:
    """Node b lacks the removal, so b needs the vote of a, whose log is longer. Only a can win."""
    both = make_configuration("ab", incarnations={"a": 1, "b": 2})
    without_a = make_configuration("b", incarnations={"b": 2})
    log = [entry(1, at, each.encode(), kind=CONFIGURATION, count=0) for at, each in enumerate((both, without_a), 1)]
    raft = replica("a", entries=log, voters="ab")
    raft.peer_infos["a"] = PeerInfo(incarnation=1)
    bootstrap = raft._state.bootstrap_guard = Bootstrap(())
    bootstrap.is_refused = bootstrap.is_finished = True

    time_out(raft)

    assert only(settle(raft), RequestVote)


@pytest.mark.long
def test_leader_sends_a_frozen_state_before_the_transfer_times_out() -> None:
    cluster = Cluster(3, seed=1, config=CALM_CONFIG.replace(snapshot_threshold=10, trailing_entries=0))
    for node, host in cluster.hosts.items():
        cluster.crash(node, losing="nothing")
        host.disk.store = SimulatedEngine()
        cluster.start(node)
    leader = cluster.hosts[cluster.leader()]
    follower = next(host for host in cluster.hosts.values() if host is not leader)
    cluster.stop(follower.node)
    cluster.run(1_000)
    for number in range(60):
        cluster.put("key", str(number))
    cluster.run(200)
    base = leader.replica(GROUP).raft.log.base.index
    assert base > follower.replica(GROUP).raft.log.last_index

    cluster.start(follower.node)
    cluster.run(1_000)

    assert follower.replica(GROUP).applied >= base


@pytest.mark.parametrize("unmount", [MountFaults._unmount_one, MountFaults._unmount], ids=["one node", "a majority"])
def test_mount_fault_waits_for_a_late_first_election(unmount: Callable[[MountFaults], None]) -> None:
    """Otherwise the cluster records the empty directory, and refuses the original when it is mounted again."""
    cluster = Cluster(5, seed=1)
    originals = {node: host.incarnation for node, host in cluster.hosts.items()}
    faults = MountFaults(cluster, cluster.clock.random("mounts"))
    assert cluster.current_leader(GROUP) is None

    faults._inject_after_bootstrap(partial(unmount, faults))
    cluster.run(6_000)
    cluster.recover()

    assert cluster.faults["unmounted_alone"] + cluster.faults["majority_unmounted"] == 1
    assert cluster.hosts[cluster.leader()].replica(GROUP).raft.configuration.incarnations == originals
