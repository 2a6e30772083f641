"""Scripted delays and crashes of storage engines, and the mutants that each script detects."""

from contextlib import ExitStack, suppress
from typing import Any

import pytest

from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.messages import StateWanted
from aegis_replication._core.engines import reads
from aegis_replication._core.replica.effects import Purpose
from aegis_replication._core.replica.events import MachineTaskDone, Received
from aegis_replication._core.replica.machine_tasks import MachineTasks
from aegis_replication._core.replica.replica import Replica
from aegis_replication.errors import OutcomeUnknown, Unavailable
from aegis_replication.simulation import Cluster
from aegis_replication.simulation._engines import EngineCluster, EngineKind, EngineSubject
from aegis_replication.simulation._machine_tasks import SimulatedTasks
from aegis_replication.simulation.workload import Ask, read_request
from aegis_replication.state_machine.commands import Get, Increment

CONFIG = RaftConfig(election_timeout=(150, 300), heartbeat_interval=50, trailing_entries=0)
PLAIN, TRANSACTIONAL = EngineKind(is_transactional=False, readers=2), EngineKind(is_transactional=True, readers=2)

both_kinds = pytest.mark.parametrize("kind", [PLAIN, TRANSACTIONAL], ids=["plain", "transactional"])


@pytest.fixture(autouse=True)
def no_slow_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SimulatedTasks, "slow_share", 0.0)


def started(kind: EngineKind = TRANSACTIONAL, config: RaftConfig = CONFIG, **options: Any) -> tuple[Cluster, str, str]:
    """Return a cluster whose counter `n` is 1 on all nodes, its leader, and a follower."""
    cluster = EngineCluster(3, config=config, machine=EngineSubject(kind), **options)
    count(cluster, 1)
    leader = cluster.leader()
    return cluster, leader, next(node for node in cluster.nodes if node != leader)


def count(cluster: Cluster, times: int) -> None:
    """Increment `n` in separate entries, and let the followers learn that those are committed."""
    for _ in range(times):
        cluster.increment("n")
    cluster.run(120)


def tasks(cluster: Cluster, node: str) -> SimulatedTasks:
    return cluster.hosts[node].process.tasks


def replica(cluster: Cluster, node: str) -> Replica:
    return cluster.hosts[node].replica(1)


def restart(cluster: Cluster, node: str) -> None:
    cluster.crash(node, losing="unsynced")
    cluster.start(node)


def try_to_read(cluster: Cluster, node: str, within_ms: float, *, anywhere: bool = True) -> None:
    """Ask `node` for the counter. An answer becomes a part of the history, which must be linearizable."""
    with suppress(Unavailable):
        cluster.get("n", at=node, anywhere=anywhere, within_ms=within_ms)


def check_counter(cluster: Cluster, node: str, expected: int) -> None:
    cluster.recover()
    assert cluster.get("n", at=node, anywhere=True) == b"%d" % expected
    cluster.check()


@both_kinds
def test_snapshot_of_a_lagging_engine_holds_no_later_entry(kind: EngineKind) -> None:
    cluster, _, follower = started(kind)
    snapshots = replica(cluster, follower).snapshots
    with tasks(cluster, follower).held(Purpose.COMMAND):
        count(cluster, 3)
        planned = snapshots.planned = replica(cluster, follower).raft.snapshot_meta()
        snapshots.make_due()
        count(cluster, 3)

    cluster.wait_until(lambda: snapshots.newest == planned, "snapshot")
    restart(cluster, follower)

    check_counter(cluster, follower, 7)


def test_query_waits_until_its_read_index_is_applied() -> None:
    cluster, _, follower = started()

    with tasks(cluster, follower).held(Purpose.COMMAND):
        count(cluster, 1)
        try_to_read(cluster, follower, within_ms=100)

    check_counter(cluster, follower, 2)


def queries_run(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Return a list to which each later run of a query is added."""
    runs, query = list[Any](), MachineTasks._query
    monkeypatch.setattr(MachineTasks, "_query", lambda tasks, item: runs.append(item) or query(tasks, item))
    return runs


def test_lone_query_runs_once(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, leader, _ = started()
    runs = queries_run(monkeypatch)

    assert [cluster.get("n", at=leader) for _ in range(10)] == [b"1"] * 10
    assert (len(runs), replica(cluster, leader).reads.count) == (10, 0)


def test_end_of_a_lone_query_starts_no_turn_before_its_confirmation() -> None:
    cluster, leader, _ = started()
    waiting = cluster.hosts[leader].process.turn.from_disk

    read_while_cut_off(cluster, leader, rounds=1)

    assert [type(event) for event in waiting] == [MachineTaskDone]


def read_while_cut_off(cluster: Cluster, leader: str, rounds: int) -> list[Any]:
    """Send reads of `n` in several turns to a leader without a majority. Return the list for their answers."""
    answers = list[Any]()
    reader = cluster.add_client(1, None, timeout_ms=10_000.0, on_result=lambda _, item: answers.append(item))
    reader.nodes = [leader]
    cluster.isolate(leader)
    for _ in range(rounds):
        reader.ask(read_request(1, Get(b"n"), [b"n"]))
        cluster.run(10)
    return answers


def test_only_the_first_pending_rounds_start_their_queries(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, leader, _ = started()
    runs = queries_run(monkeypatch)

    answers = read_while_cut_off(cluster, leader, rounds=4)

    assert (len(runs), answers) == (reads.EARLY_ROUNDS_MAX, [])
    cluster.heal()
    cluster.wait_until(lambda: len(answers) == 4, "answers")
    assert len(runs) == 4


def test_query_whose_result_is_not_withheld_runs_again_after_its_round(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reads, "WITHHELD_BYTES_MAX", 0)
    cluster, leader, _ = started()
    runs = queries_run(monkeypatch)

    answers = read_while_cut_off(cluster, leader, rounds=1)
    cluster.heal()
    cluster.wait_until(lambda: bool(answers), "answer")

    assert (len(runs), replica(cluster, leader).reads.count) == (2, 0)
    check_counter(cluster, leader, 1)


def test_deposed_leader_withholds_the_result_of_a_query_that_it_has_run(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, leader, _ = started(config=CONFIG.replace(check_quorum=False))
    cluster.isolate(leader)
    cluster.run(1_000)
    count(cluster, 1)
    runs = queries_run(monkeypatch)

    try_to_read(cluster, leader, within_ms=50, anywhere=False)

    assert runs
    check_counter(cluster, leader, 2)
    assert replica(cluster, leader).reads.count == 0


def test_leader_that_lags_behind_a_follower_runs_no_query_early() -> None:
    cluster, leader, follower = started()

    with ExitStack() as lag:
        lag.enter_context(tasks(cluster, leader).held(Purpose.COMMAND))
        with suppress(OutcomeUnknown):
            cluster.ask(Ask(1, Increment(b"n", 1), ((b"n", ("increment", 1)),)), within_ms=60)
        assert cluster.get("n", at=follower, anywhere=True) == b"2"
        cluster.clock.after(20, lag.close)

        assert cluster.get("n", at=leader) == b"2"


def test_new_leader_runs_no_query_before_its_first_commit() -> None:
    cluster, leader, _ = started()
    cluster.increment("n")
    cluster.crash(leader)
    others = [node for node in cluster.nodes if node != leader]
    cluster.wait_until(lambda: any(replica(cluster, node).raft.is_leader for node in others), "election")
    successor, other = sorted(others, key=lambda node: not replica(cluster, node).raft.is_leader)

    cluster.isolate(other)
    cluster.clock.after(20, cluster.heal)

    assert cluster.get("n", at=successor) == b"2"


def test_leader_that_stalls_beyond_its_lease_answers_no_query() -> None:
    cluster, leader, _ = started(lease=True)
    cluster.hosts[leader].stall_ms = 3_500.0
    stalled_until_ms = cluster.clock.now_ms + 3_500.0
    cluster.run(60)
    cluster.isolate(leader)
    count(cluster, 1)

    cluster.run(stalled_until_ms - cluster.clock.now_ms - 50)
    try_to_read(cluster, leader, within_ms=200)

    check_counter(cluster, leader, 2)


@both_kinds
def test_received_snapshot_waits_for_a_running_query(kind: EngineKind) -> None:
    cluster, leader, follower = started(kind)

    with tasks(cluster, follower).held(Purpose.QUERY):
        try_to_read(cluster, follower, within_ms=50)
        cluster.isolate(follower)
        cluster.run(1_000)
        count(cluster, 3)
        replica(cluster, leader).snapshots.make_due()
        cluster.run(300)
        cluster.heal()
        status = replica(cluster, follower).commands.status
        cluster.wait_until(lambda: status.restoring is not None, "received snapshot")
        cluster.run(100)
        assert status.restoring is not None

    check_counter(cluster, follower, 4)


@pytest.mark.parametrize(
    ("kind", "purpose"), [(PLAIN, Purpose.CHECKPOINT), (TRANSACTIONAL, Purpose.FLUSH)], ids=["plain", "transactional"]
)
def test_power_cut_during_a_flush_or_checkpoint_loses_nothing(kind: EngineKind, purpose: Purpose) -> None:
    cluster, _, follower = started(kind)

    with tasks(cluster, follower).held(purpose):
        replica(cluster, follower).snapshots.make_due()
        count(cluster, 2)
        restart(cluster, follower)

    check_counter(cluster, follower, 3)


@both_kinds
def test_restarted_engine_holds_each_command_once(kind: EngineKind) -> None:
    cluster, _, follower = started(kind)
    count(cluster, 3)

    cluster.crash(follower, losing="nothing")

    check_counter(cluster, follower, 4)


def test_restarted_replica_takes_no_snapshot_behind_its_engine() -> None:
    cluster, _, follower = started()
    earlier = replica(cluster, follower).raft.snapshot_meta()
    count(cluster, 3)
    position = replica(cluster, follower).applied
    cluster.crash(follower, losing="nothing")
    cluster.isolate(follower)  # so that only its engine shows that the last entry is committed

    cluster.start(follower)
    replica(cluster, follower).snapshots.planned = earlier
    replica(cluster, follower).snapshots.make_due()
    cluster.run(400)

    newest = replica(cluster, follower).snapshots.newest
    assert newest is not None
    assert newest.index == position
    check_counter(cluster, follower, 4)


def test_follower_takes_no_entries_beyond_max_unapplied_bytes() -> None:
    cluster, leader, follower = started(config=CONFIG.replace(max_unapplied_bytes=1024))

    with tasks(cluster, follower).held(Purpose.COMMAND):
        cluster.put("large", "x" * 2_000)
        count(cluster, 5)
        assert replica(cluster, follower).raft.log.last_index < replica(cluster, leader).raft.log.last_index

    check_counter(cluster, follower, 6)


def test_restart_after_a_batch_finds_its_position_and_all_its_sessions() -> None:
    cluster, leader, follower = started()
    with tasks(cluster, follower).held(Purpose.COMMAND):
        count(cluster, 1)
        cluster.send("k", "of another session", at=leader)
        cluster.run(50)
        count(cluster, 3)
    cluster.run(100)

    cluster.crash(follower, losing="nothing")

    check_counter(cluster, follower, 5)


def request_digest(cluster: Cluster, node: str, index: int) -> None:
    cluster.hosts[node].process.receive(Received(cluster.leader(), 1, StateWanted(index, ())))


def test_lagging_engine_is_compared_at_the_requested_entry() -> None:
    cluster, leader, follower = started()

    with tasks(cluster, follower).held(Purpose.COMMAND):
        count(cluster, 3)
        request_digest(cluster, follower, index := replica(cluster, leader).applied)
        count(cluster, 3)
    cluster.run(200)

    assert replica(cluster, follower).comparison.last_compared_index == index


def test_digest_of_an_entry_within_a_running_batch_is_skipped() -> None:
    cluster, leader, follower = started()
    lagging = replica(cluster, follower)
    before = lagging.applied
    with tasks(cluster, follower).held(Purpose.COMMAND):
        count(cluster, 1)
        count(cluster, 3)
    cluster.wait_until(lambda: lagging.applied > before, "second batch")

    request_digest(cluster, follower, replica(cluster, leader).applied - 1)
    cluster.run(200)

    assert (lagging.comparison.requested_index, lagging.comparison.last_compared_index) == (0, 0)


def test_restarted_replica_takes_no_digest_behind_its_engine() -> None:
    cluster, leader, follower = started()
    count(cluster, 3)
    cluster.crash(follower, losing="nothing")

    cluster.start(follower)
    with tasks(cluster, follower).held(Purpose.START):
        cluster.run(200)
        request_digest(cluster, follower, replica(cluster, leader).applied - 1)
    cluster.run(200)

    comparison = replica(cluster, follower).comparison
    assert (comparison.requested_index, comparison.last_compared_index) == (0, 0)


def test_stuck_leader_hands_over_to_the_follower_that_has_applied_more() -> None:
    cluster, leader, follower = started()

    with tasks(cluster, leader).held(Purpose.COMMAND), tasks(cluster, follower).held(Purpose.COMMAND):
        assert cluster.increment("n") == 2
        assert cluster.leader() not in (leader, follower)

    check_counter(cluster, leader, 2)


def test_command_that_blocks_all_engines_changes_no_leader() -> None:
    cluster, leader, _ = started()
    cluster.send("k", "opens the session", at=leader)
    cluster.run(120)
    elections = cluster.watch.elections

    with ExitStack() as stack:
        for node in cluster.nodes:
            stack.enter_context(tasks(cluster, node).held(Purpose.COMMAND))
        cluster.send("n", "2", at=leader)
        cluster.run(800)

    check_counter(cluster, leader, 2)
    assert cluster.watch.elections == elections
