"""Scripted faults on the shards of a machine with its own files, and the mutants that each script detects."""

from collections.abc import Callable, Iterator

import pytest

from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.management import MoveReplica
from aegis_replication.errors import InvariantBroken, Unavailable
from aegis_replication.shard.catalog import Sharding
from aegis_replication.simulation import mutants, run
from aegis_replication.simulation.disk import PowerCut
from aegis_replication.simulation.host import Host
from aegis_replication.simulation.shards.clients import key_in
from aegis_replication.simulation.shards.cluster import order
from aegis_replication.simulation.shards.own_machines import FallibleMachine, FileStep, OwnShardCluster

SHARD = 2  # it begins on a, b and c, and a leads it
CONFIG = RaftConfig(election_timeout=(150, 200), heartbeat_interval=50, snapshot_threshold=2, trailing_entries=0)


def started_cluster(nodes: int, shards: int = 1) -> OwnShardCluster:
    """Return a cluster whose first shard has a counter at 3, and a log that no longer begins with its first entry."""
    cluster = OwnShardCluster(nodes, Sharding(shard_count=shards, auto_rebalance=False), config=CONFIG)
    for _ in range(3):
        cluster.increment(counter(cluster))
    cluster.recover()
    return cluster


def counter(cluster: OwnShardCluster, shard: int = SHARD) -> bytes:
    return key_in(cluster.shards, shard, b"n")


def move(cluster: OwnShardCluster, source: str, target: str) -> None:
    assert cluster.administer(order(MoveReplica(SHARD, source, target)))


def move_with_power_cut(cluster: OwnShardCluster, node: str, step: FileStep) -> None:
    """Move the replica of c to d, until the power of `node` fails at `step`."""

    def cut_power(host: Host, taken: FileStep) -> None:
        if (host.node, taken) == (node, step):
            cluster.watch.on_file_step = lambda host, step: None
            raise PowerCut

    cluster.watch.on_file_step = cut_power
    move(cluster, "c", "d")
    cluster.wait_until(lambda: not cluster.hosts[node].is_up, f"power cut while {step}")


def test_replica_that_moves_away_leaves_no_files() -> None:
    cluster = started_cluster(4)

    move(cluster, "c", "d")
    cluster.recover()

    cluster.check()
    assert not cluster.hosts["c"].disk.own


def test_replica_that_comes_back_starts_without_its_old_files() -> None:
    cluster = started_cluster(4)
    move(cluster, "c", "d")
    cluster.recover()
    cluster.run(11 * cluster.period_ms)  # the pause after freeing

    move(cluster, "d", "c")
    cluster.recover()

    assert cluster.faults["replica_returned"] == 1
    assert cluster.increment(counter(cluster)) == 4


def test_start_deletes_the_files_that_a_power_cut_has_left_without_a_log() -> None:
    cluster = started_cluster(4)
    move_with_power_cut(cluster, "c", "deleting")
    assert SHARD in cluster.hosts["c"].disk.own

    cluster.recover()

    cluster.check()
    assert not cluster.hosts["c"].disk.own


def test_log_that_survives_a_power_cut_during_its_removal_still_has_its_files() -> None:
    cluster = started_cluster(4)
    host = cluster.hosts["c"]
    move(cluster, "c", "d")
    cluster.wait_until(lambda: SHARD not in host.groups.replicas, "removal of the log")

    cluster.crash("c", losing="unsynced")
    cluster.recover()

    cluster.check()


def test_move_completes_after_a_power_cut_in_the_middle_of_a_restore() -> None:
    cluster = started_cluster(4)

    move_with_power_cut(cluster, "d", "restoring")
    cluster.recover()

    cluster.check()
    assert cluster.get(counter(cluster), at="d", anywhere=True) == b"3"


def test_restore_that_raises_after_replacing_the_state_repeats_no_command(monkeypatch: pytest.MonkeyPatch) -> None:
    """rqlite#2759: the node kept its old position, and applied entries to a state that already included them."""
    cluster = started_cluster(3)
    cluster.crash("c")
    for _ in range(6):
        cluster.increment(counter(cluster))
        cluster.run(cluster.period_ms)  # for snapshots that take the place of the entries that c lacks
    restore_at = FallibleMachine.restore_at

    def restore_and_raise(machine: FallibleMachine, *arguments) -> Iterator[None]:
        yield from restore_at(machine, *arguments)
        machine.has_raised = True
        raise RuntimeError("a simulated bug")

    with monkeypatch.context() as patch:
        patch.setattr(FallibleMachine, "restore_at", restore_and_raise)
        cluster.start("c")
        cluster.wait_until(lambda: cluster.halted_replicas() == [("c", SHARD)], "failed restore")
    assert cluster.increment(counter(cluster)) == 10
    cluster.run(2 * cluster.period_ms)

    assert cluster.halted_replicas() == [("c", SHARD)]
    cluster.restart("c")
    cluster.recover()
    cluster.check()
    assert cluster.get(counter(cluster), at="c", anywhere=True) == b"10"


def test_replica_whose_handler_raises_serves_nothing_until_its_node_restarts() -> None:
    cluster = started_cluster(3, shards=2)
    node = cluster.leader(SHARD)

    cluster.watch.own_machines[node, SHARD].will_raise = True
    assert cluster.increment(counter(cluster)) == 4

    assert cluster.halted_replicas() == [(node, SHARD)]
    with pytest.raises(Unavailable):
        cluster.get(counter(cluster), at=node, staleness_ms=wire.ANY_AGE_MS, within_ms=300)
    assert cluster.increment(counter(cluster, SHARD + 1)) == 1
    assert cluster.get(counter(cluster, SHARD + 1), at=node, anywhere=True) == b"1"
    cluster.restart(node)
    cluster.recover()
    cluster.check()
    assert cluster.get(counter(cluster), at=node, anywhere=True) == b"4"


def test_target_whose_restore_raises_replaces_no_replica_until_its_node_restarts() -> None:
    cluster = started_cluster(4)

    def break_restore(host: Host, step: FileStep) -> None:
        cluster.watch.own_machines[host.node, SHARD].has_raised = True
        cluster.watch.on_file_step = lambda host, step: None
        raise RuntimeError("a simulated bug")

    cluster.watch.on_file_step = break_restore
    move(cluster, "c", "d")
    cluster.run(20 * cluster.period_ms)

    assert cluster.halted_replicas() == [("d", SHARD)]
    cluster.check_not_promoted("d", SHARD)
    cluster.restart("d")
    cluster.recover()
    cluster.check()
    assert not cluster.hosts["c"].disk.own


DETECTIONS = {
    "unready_replica_promoted": (
        test_target_whose_restore_raises_replaces_no_replica_until_its_node_restarts,
        "only a usable replica is promoted",
    ),
    "files_kept_after_move": (test_replica_that_moves_away_leaves_no_files, "a node has the files of its replicas"),
    "old_files_reused": (test_replica_that_comes_back_starts_without_its_old_files, "a new replica has no files"),
    "leftover_files_kept": (
        test_start_deletes_the_files_that_a_power_cut_has_left_without_a_log,
        "a node has the files of its replicas",
    ),
    "files_deleted_before_log": (
        test_log_that_survives_a_power_cut_during_its_removal_still_has_its_files,
        "files outlast their log",
    ),
    "halted_replica_serves": (
        test_replica_whose_handler_raises_serves_nothing_until_its_node_restarts,
        "a halted machine is never used",
    ),
    "handler_stops_node": (
        test_replica_whose_handler_raises_serves_nothing_until_its_node_restarts,
        "no crash of our own making",
    ),
}


@pytest.mark.parametrize(("name", "story", "invariant"), [(name, *row) for name, row in DETECTIONS.items()])
def test_mutant_breaks_its_invariant(name: str, story: Callable[[], None], invariant: str) -> None:
    with mutants.find(name).applied(), pytest.raises(InvariantBroken, match=invariant):
        story()


def test_run_with_own_machines_violates_no_invariant_and_keeps_its_shards() -> None:
    report = run(2, scenario="own-shards")

    assert report.is_good, "\n\n".join(map(str, report.failures))
    assert report.operations_acknowledged
    assert (report.splits, report.merges) == (0, 0)
