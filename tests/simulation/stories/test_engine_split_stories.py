"""The narrow races of an engine's split, in which one replica's tasks or catalog are late."""

from collections.abc import Callable
from math import inf

import pytest
from msgspec import msgpack

from aegis_replication._core.protocol.management import SplitShard
from aegis_replication._core.replica.effects import Purpose
from aegis_replication._core.transactions.commands import Prepare, transaction_id
from aegis_replication.shard.catalog import Sharding
from aegis_replication.simulation import _machine_tasks
from aegis_replication.simulation._engine_splits.client import SplitClient, in_envelope
from aegis_replication.simulation._engine_splits.cluster import CONFIG, SplitCluster
from aegis_replication.simulation._engine_splits.engine import Append, AppendMany, Migrate, ReadMany
from aegis_replication.simulation._engines import EngineKind
from aegis_replication.simulation.operator import Task
from aegis_replication.simulation.shards.cluster import order
from aegis_replication.simulation.shards.transaction_clients import Script
from aegis_replication.state_machine.commands import Batch

pytestmark = pytest.mark.long

PARENT, CHILD = 2, 3
LATE_MS = 2_000  # longer than a split
KEPT, MOVED = [*"abcdef"], [*"ghijkl"]


class Story:
    """One filled shard on three nodes. `late` is one of its followers."""

    def __init__(self) -> None:
        sharding = Sharding("range", shard_count=1, auto_rebalance=False, split_bytes=0, adaptive=False)
        self.cluster = SplitCluster(3, sharding, EngineKind(is_transactional=True, readers=2), config=CONFIG)
        self.cluster.network.is_orderly = True
        self.until(lambda: any(each.is_settled for each in self.cluster.catalog.placements.values()))
        self.leader = self.cluster.shards[PARENT].voters[0]
        self.until(lambda: self.cluster.current_leader(PARENT) == self.leader)
        self.client = SplitClient(self.cluster)
        self.do(self.client.migrate())
        self.late = next(host for host in self.cluster.hosts.values() if not host.leads and host.node != self.leader)
        self.tasks = self.late.process.tasks

    def until(self, is_true: Callable[[], bool]) -> None:
        self.cluster.wait_until(is_true, "next step of the story")

    def do(self, script: Script) -> None:
        self.client.run(script)
        self.until(lambda: self.client.script is None)

    def log_split(self) -> None:
        """Run until the leader has logged the split, and no follower has it yet."""
        steps: list[str] = []
        self.cluster.watch.on_step = lambda host, step: steps.append(step)
        self.cluster.add_operator().do(Task([order(SplitShard(PARENT, 1, b"g"))], lambda *_: None, must=False))
        self.until(lambda: "splitting" in steps)

    def until_stored(self, node: str, shard: int, keys: list[str]) -> None:
        files = self.cluster.hosts[node].disk.own
        self.until(lambda: shard in files and [*self.cluster.stored(node, shard).rows] == keys)

    def freeze(self) -> None:
        """Begin a split whose copies fail, and give the client the new map."""
        cluster = self.cluster
        cluster.watch.unable_to_copy.update(cluster.nodes)
        self.log_split()
        self.until(lambda: cluster.faults["copy_failed"] >= len(cluster.nodes))
        self.client.map = cluster.shards

    def start_scan_at_late(self) -> None:
        """Begin a scan that isn't repeated, and run until its task has started."""
        client = self.client
        client.nodes, client.timeout_ms, client.follower_share = [self.late.node], 60_000.0, 1.0
        client.run(client.scan())
        self.cluster.run(100)

    def finish(self) -> None:
        """Wait for the running call and for the end of the split, and check all answers and files."""
        self.until(lambda: self.client.script is None)
        self.cluster.recover()
        assert len(self.cluster.shards) == 2
        self.cluster.check()


@pytest.fixture
def story(monkeypatch: pytest.MonkeyPatch) -> Story:
    monkeypatch.setattr(_machine_tasks.SimulatedTasks, "slow_share", 0.0)
    monkeypatch.setattr(_machine_tasks.SimulatedTasks, "quick_seconds", 0.0)  # stories step in between two tasks
    monkeypatch.setattr(_machine_tasks, "_STUCK_SECONDS", inf)
    return Story()


def test_scan_that_runs_after_the_pruning_misses_no_key(story: Story) -> None:
    with story.tasks.held(Purpose.QUERY):
        story.start_scan_at_late()
        story.log_split()
        story.until_stored(story.late.node, PARENT, KEPT)

    story.finish()


def test_scan_beside_a_whole_split_in_the_backlog_misses_no_key(story: Story, monkeypatch: pytest.MonkeyPatch) -> None:
    with story.tasks.held(Purpose.QUERY):
        story.start_scan_at_late()
        story.log_split()
        story.cluster.isolate(story.late.node)
        story.until_stored(story.leader, PARENT, KEPT)
        # The query ends after the batch has taken effect, and before the replica hears of that.
        monkeypatch.setattr(story.tasks, "_draw_seconds", lambda task: 0.02 * (task.purpose is Purpose.COMMAND))
        story.cluster.heal()
        story.until(lambda: bool(story.late.replica(PARENT).commands.unapplied))
        story.cluster.isolate(story.late.node)  # a message would give it a turn, in which it notices the split
        story.until_stored(story.late.node, PARENT, KEPT)
    story.cluster.pause(story.late.node)
    story.cluster.run(10)
    story.cluster.heal()
    story.cluster.resume(story.late.node)

    story.finish()


def test_copy_that_waits_behind_the_pruning_is_not_adopted(story: Story) -> None:
    cluster, late = story.cluster, story.late
    story.log_split()
    late.stall_snapshots(LATE_MS)
    with story.tasks.held(Purpose.COMMAND):
        story.until_stored(story.leader, PARENT, KEPT)
        cluster.run(cluster.period_ms)
    story.until(lambda: late.replica(PARENT).state.split_off is not None)

    with story.tasks.held(Purpose.COMMAND):
        story.until(lambda: CHILD in late.groups.replicas)
        cluster.run(cluster.period_ms)

    story.finish()


def test_replica_that_crashes_between_adoption_and_first_snapshot_recovers(story: Story) -> None:
    cluster, late = story.cluster, story.late
    story.log_split()
    story.until_stored(late.node, CHILD, KEPT + MOVED)
    with story.tasks.held(Purpose.FLUSH):
        story.until_stored(story.leader, CHILD, MOVED)
    assert late.replica(CHILD).raft.term
    assert not late.replica(CHILD).raft.log.last_index

    cluster.crash(late.node, losing="nothing")
    cluster.start(late.node)

    story.finish()


def test_follower_with_a_slower_prune_ends_with_its_leader(story: Story) -> None:
    story.cluster.watch.with_newer_prune.add(story.late.node)

    story.log_split()

    story.finish()


def test_restart_with_another_order_of_pruning_leaves_no_foreign_key(story: Story) -> None:
    cluster, late = story.cluster, story.late
    story.log_split()
    story.until(lambda: late.replica(PARENT).state.pruned_to == msgpack.encode("d"))

    cluster.crash(late.node, losing="nothing")
    cluster.watch.with_newer_prune.add(late.node)
    cluster.start(late.node)

    story.finish()


def test_command_that_waits_for_a_transaction_at_a_lagging_leader_follows_its_key(story: Story) -> None:
    cluster, late, client, whole = story.cluster, story.late, story.client, story.cluster.shards[PARENT]
    aborted, call = (cluster.history.new_call(keys, is_atomic=True) for keys in ("", "l"))
    prepare = Prepare(
        transaction_id(PARENT, bytes(16), 1), Batch((in_envelope(Append("a", aborted), whole),)), True, 300
    )
    story.log_split()
    late.stall_snapshots(LATE_MS)

    with story.tasks.held(Purpose.COMMAND):
        story.until_stored(story.leader, PARENT, KEPT)
        cluster.hosts[story.leader].replica(PARENT).raft.transfer(late.node)
        story.until(lambda: cluster.current_leader(PARENT) == late.node)
        client._target[PARENT] = late.node
        client._send_request(PARENT, prepare)
        client.run(client.call(Append("l", call), ["l"]))
        story.until(lambda: bool(late.replica(PARENT).commands.waits.waiters))

    story.finish()


def test_migration_while_all_copies_fail_does_not_reach_the_other_half(story: Story) -> None:
    cluster = story.cluster
    story.freeze()

    story.client.run(story.client.call(Migrate(cluster.history.new_migration(KEPT)), KEPT))
    cluster.run(cluster.period_ms)
    cluster.watch.unable_to_copy.clear()

    story.finish()


def test_retry_after_its_key_has_moved_gets_the_first_result(story: Story) -> None:
    cluster, client = story.cluster, story.client
    call = cluster.history.new_call(["l"], is_atomic=True)
    cluster.cut(story.leader, client.site)
    client.timeout_ms = LATE_MS
    client.run(client.call(Append("l", call), ["l"]))
    story.until(lambda: call in cluster.stored(story.leader, PARENT).rows["l"])

    story.log_split()
    story.until_stored(story.leader, PARENT, KEPT)
    cluster.heal()

    story.finish()


def test_batch_that_meets_a_split_writes_each_key_once(story: Story) -> None:
    cluster, client, keys = story.cluster, story.client, [*"lagb"]
    call = cluster.history.new_call(keys, is_atomic=False)
    story.log_split()

    client.run(client.call_batch(AppendMany(keys, call)))
    story.finish()

    rows = cluster.stored(story.leader, PARENT).rows | cluster.stored(story.leader, CHILD).rows
    assert [rows[key].count(call) for key in keys] == [1, 1, 1, 1]
    assert cluster.faults["batch_divided_again"] == 1


@pytest.mark.parametrize("in_transaction", [False, True], ids=["alone", "transaction"])
def test_command_with_a_key_of_the_other_half_is_refused(story: Story, in_transaction: bool) -> None:
    cluster, client = story.cluster, story.client
    command = AppendMany(["a", "l"], cluster.history.new_misrouted_call())
    story.freeze()

    client.run(client.call_wrong_shard(command, cluster.shards[PARENT], in_transaction=in_transaction))
    cluster.run(cluster.period_ms)
    cluster.watch.unable_to_copy.clear()
    story.finish()

    assert cluster.faults["misrouted_refused"] == 1


@pytest.mark.parametrize("shard", [PARENT, CHILD], ids=["parent", "child"])
def test_query_for_both_halves_is_refused_after_the_split(story: Story, shard: int) -> None:
    story.log_split()
    story.finish()
    story.client.map = story.cluster.shards

    story.do(story.client.call_wrong_shard(ReadMany(["a", "l"]), story.cluster.shards[shard]))

    assert story.cluster.faults["misrouted_refused"] == 1


def test_frozen_shard_refuses_a_query_for_a_key_of_the_other_half(story: Story) -> None:
    story.freeze()

    story.do(story.client.call_wrong_shard(ReadMany(["l"]), story.cluster.shards[PARENT]))

    assert story.cluster.faults["misrouted_refused"] == 1
