"""Short scripted faults on a simulated cluster, and what a client then sees. Each step checks the invariants."""

import pytest

import aegis_replication as aegis
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.replica.spec import ReplicaLimits
from aegis_replication.errors import CommandFailed, InvariantBroken, LimitExceeded, OutcomeUnknown, Unavailable
from aegis_replication.simulation import Cluster, DiskSpeed
from aegis_replication.simulation.faults.snapshot_transfers import rate_limited_transfer_ms

SMALL_SNAPSHOTS = RaftConfig(snapshot_threshold=10, trailing_entries=0)


def test_an_acknowledged_write_survives_the_crash_of_its_leader() -> None:
    cluster = Cluster(3, seed=1)
    cluster.put("k", "1")

    cluster.crash(cluster.leader(), losing="unsynced")

    assert cluster.get("k") == b"1"


@pytest.mark.promise("An acknowledged write survives")
def test_acknowledged_write_survives_power_loss_on_all_nodes() -> None:
    cluster = Cluster(3, seed=2)
    cluster.put("k", "1")

    for node in cluster.nodes:
        cluster.crash(node, losing="unsynced")
    cluster.recover()

    assert cluster.get("k") == b"1"


@pytest.mark.promise("By default, a read sees every write")
def test_a_leader_in_a_minority_answers_no_read() -> None:
    """Raft §8: what it holds may be old."""
    cluster = Cluster(3, seed=3)
    cluster.put("k", "old")
    lonely = cluster.leader()
    cluster.isolate(lonely)
    others = [node for node in cluster.nodes if node != lonely]

    with pytest.raises(Unavailable):
        cluster.get("k", at=lonely, within_ms=2_000)
    cluster.put("k", "new")
    cluster.heal()

    assert cluster.get("k") == b"new"
    assert cluster.leader() in others


@pytest.mark.long
def test_resumed_leader_serves_no_stale_read() -> None:
    cluster = Cluster(3, seed=4)
    cluster.put("k", "old")
    sleeper = cluster.leader()
    cluster.pause(sleeper)
    cluster.put("k", "new")

    cluster.resume(sleeper)
    try:
        seen = cluster.get("k", at=sleeper, within_ms=1_000)
    except Unavailable:
        seen = None

    assert seen in (None, b"new")
    assert cluster.get("k") == b"new"


@pytest.mark.long
def test_losing_majority_stops_writes_without_losing_data() -> None:
    cluster = Cluster(3, seed=5)
    cluster.put("k", "1")
    for node in cluster.nodes[1:]:
        cluster.crash(node, losing="some")

    with pytest.raises(OutcomeUnknown):
        cluster.put("k", "2")
    cluster.recover()

    assert cluster.get("k") in (b"1", b"2")


@pytest.mark.long
def test_a_node_far_behind_gets_a_snapshot() -> None:
    """Raft §7."""
    cluster = Cluster(3, seed=6, config=SMALL_SNAPSHOTS)
    cluster.leader()
    cluster.stop("b")
    for number in range(30):
        cluster.put(f"k{number}", str(number))

    cluster.start("b")
    cluster.recover()

    assert cluster.hosts["b"].replica(1).raft.log.base.index > 20
    assert cluster.get("k3") == b"3"


def test_rate_limited_snapshot_finishes_within_liveness_allowance() -> None:
    cluster = Cluster(3, seed=7, config=SMALL_SNAPSHOTS.replace(snapshot_bytes_per_second=5_000))
    away = next(name for name in cluster.hosts if name != cluster.leader())
    cluster.crash(away)
    cluster.run(1_000)
    for number in range(30):
        cluster.put(f"k{number}", "v" * 500)
    with pytest.raises(InvariantBroken, match="liveness"):
        cluster.recover(within_ms=1_000)

    cluster.recover(within_ms=rate_limited_transfer_ms(cluster))

    assert rate_limited_transfer_ms(cluster) == 0


@pytest.mark.long
def test_snapshot_replaces_isolated_leaders_longer_uncommitted_log() -> None:
    """Raft §7: nothing of a log that contradicts a snapshot is kept, not even where it is longer."""
    cluster = Cluster(3, seed=7, config=SMALL_SNAPSHOTS, limits=ReplicaLimits(frame_commands=1))
    lonely = cluster.leader()
    cluster.send("session", "open", at=lonely)
    cluster.run(50)
    cluster.isolate(lonely)
    cluster.pause(lonely)
    for number in range(25):
        cluster.send("lost", str(number), at=lonely)
    cluster.run(20)
    cluster.resume(lonely)  # all of it at once, each command in an entry of its own
    for number in range(15):
        cluster.put("k", str(number))
    tail = cluster.hosts[lonely].replica(1).raft.log.last_index

    cluster.heal()
    cluster.recover()

    assert tail > 20
    assert cluster.get("lost") is None
    assert cluster.get("k") == b"14"


@pytest.mark.promise("A node survives a crash at any instant")
def test_failed_flush_stops_only_the_affected_node() -> None:
    cluster = Cluster(3, seed=8)
    unlucky = cluster.leader()
    cluster.put("k", "1")

    cluster.hosts[unlucky].disk.failing = True
    cluster.put("k", "2")

    assert cluster.hosts[unlucky].state == "down"
    assert cluster.get("k") == b"2"


@pytest.mark.long
def test_leader_with_stalled_disk_loses_leadership() -> None:
    cluster = Cluster(3, seed=9, flush_aside=True)
    slow = cluster.leader()
    cluster.put("k", "1")

    cluster.hosts[slow].disk.speed = DiskSpeed(5_000.0)
    cluster.put("k", "2")

    assert cluster.leader() != slow


@pytest.mark.promise("Damaged data is detected")
def test_node_with_corrupt_disk_refuses_to_start_and_changes_nothing() -> None:
    cluster = Cluster(3, seed=10)
    for number in range(10):
        cluster.put("k", str(number))
    disk = cluster.hosts["a"].disk
    place = disk.old_places("disk/data/log")[-4]

    cluster.stop("a")
    for at in range(place.offset, place.offset + place.length, 3):  # else its neighbours tell what it was
        disk.flip(place.path, at)
    cluster.start("a")
    refused, why = cluster.hosts["a"].state, str(cluster.hosts["a"].damage)
    disk.put_back()
    cluster.recover()

    assert refused == "refused"
    assert place.path in why
    assert cluster.get("k") == b"9"


@pytest.mark.long
def test_node_that_receives_no_messages_does_not_depose_leader() -> None:
    """Thesis §9.6, §4.2.3: neither the partition nor its end causes an election."""
    cluster = Cluster(3, seed=11)
    cluster.put("k", "1")
    leader, elections = cluster.leader(), cluster.watch.elections
    deaf = next(node for node in cluster.nodes if node != leader)

    for other in cluster.nodes:
        if other != deaf:
            cluster.cut(other, deaf)
    cluster.run(5_000)
    cluster.heal()
    cluster.run(1_000)

    assert cluster.leader() == leader
    assert cluster.watch.elections == elections


@pytest.mark.long
def test_leader_stays_when_followers_cannot_reach_each_other() -> None:
    cluster = Cluster(5, seed=12)
    leader = cluster.leader()
    cluster.put("k", "1")
    elections = cluster.watch.elections
    others = [node for node in cluster.nodes if node != leader]

    cluster.partition(*([node] for node in others))
    cluster.run(5_000)
    cluster.put("k", "2")

    assert cluster.leader() == leader
    assert cluster.watch.elections == elections


@pytest.mark.long
def test_a_partial_partition_leaves_a_steady_leader() -> None:
    """The shape that cost Cloudflare's API six hours in 2020: 1, 2 and 3 see each other, 4 sees only 2, 5 only 3."""
    cluster = Cluster(["1", "2", "3", "4", "5"], seed=13)
    cluster.put("k", "1")
    linked = {frozenset(pair) for pair in (("1", "2"), ("2", "3"), ("1", "3"), ("4", "2"), ("5", "3"))}
    for source in cluster.nodes:
        for target in cluster.nodes:
            if source != target and frozenset((source, target)) not in linked:
                cluster.cut(source, target)

    cluster.run(3_000)
    terms = max(host.replica(1).raft.term for host in cluster.hosts.values())
    cluster.run(10_000)
    cluster.put("k", "2")

    assert max(host.replica(1).raft.term for host in cluster.hosts.values()) <= terms + 2


@pytest.mark.promise("An acknowledged write survives")
def test_even_partition_commits_no_write() -> None:
    cluster = Cluster(4, seed=14)
    cluster.put("k", "1")

    cluster.partition(["a", "b"], ["c", "d"])
    cluster.run(1_000)
    with pytest.raises(OutcomeUnknown):
        cluster.put("k", "2")
    cluster.heal()
    cluster.recover()

    assert cluster.get("k") in (b"1", b"2")


def test_custom_state_machine_survives_leader_crash() -> None:
    class Inventory(aegis.StateMachine):
        stock: dict[str, int]

        def __init__(self) -> None:
            self.stock = {}

        @aegis.command
        def receive(self, sku: str, count: int) -> int:
            self.stock[sku] = self.stock.get(sku, 0) + count
            return self.stock[sku]

        @aegis.command
        def reserve(self, sku: str, count: int) -> int:
            if self.stock.get(sku, 0) < count:
                raise ValueError(f"not {count} of {sku}")
            self.stock[sku] -= count
            return self.stock[sku]

    cluster = Cluster(3, seed=15, machine=Inventory)
    cluster.call(Inventory.receive, "teapot", 5)

    cluster.crash(cluster.leader(), losing="unsynced")

    assert cluster.call(Inventory.reserve, "teapot", 2) == 3
    with pytest.raises(CommandFailed, match="not 4 of teapot"):
        cluster.call(Inventory.reserve, "teapot", 4)


@pytest.mark.long
def test_value_larger_than_log_segment_is_rejected_immediately() -> None:
    cluster = Cluster(3, seed=5)

    with pytest.raises(LimitExceeded, match=r"Put \(segment_bytes=1,048,576\) has 1,100,010 bytes"):
        cluster.put("k", bytes(1_100_000))
    cluster.put("k", bytes(1_000_000))

    assert cluster.get("k") == bytes(1_000_000)
