"""The replicas of an engine's shard say what keeps them from copying it, and its leader waits for all of them."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from aegis_replication._core.engines.shards.early_copier import EarlyCopier
from aegis_replication._core.engines.shards.guard import BEGUN, SplitGuard
from aegis_replication._core.engines.shards.machine import Range
from aegis_replication._core.engines.shards.readiness import announce_readiness
from aegis_replication._core.engines.shards.replica import EngineReplica
from aegis_replication._core.engines.shards.splitter import EngineSplitter
from aegis_replication._core.engines.shards.turns import ORDER_TURN_MS, assign_turns
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.sharding.node_reports import ANSWER_PERIODS
from aegis_replication.log import FORMAT_ENGINE_SPLITS
from aegis_replication.shard.catalog import Catalog, Placement, Sharding, SplitOrder
from aegis_replication.shard.map import Shard
from aegis_replication.shard.reports import SplitReadiness
from tests.support.raft_cluster import Cluster

VOTERS, ORDER, PERIOD_MS, STATE_BYTES = ("n1", "n2"), 7, 100, 1000
VALID_MS = ANSWER_PERIODS * PERIOD_MS


class Voter:
    """The replica of n1, which also stands for its checkpoints and tasks. It is healthy except for `changes`."""

    node, group, now_ms, wall_ms, applied = "n1", 2, 0.0, 0, 0
    halted = full = replaying = loading = own_shortage = lack = failure = descriptor_lack = ""
    engines_max = 2
    stuck = is_copying = reserves_room = sends_frozen = False
    has_checkpoints, free_bytes, next_bytes, entry_format, fixed_nodes = True, STATE_BYTES, 0, FORMAT_ENGINE_SPLITS, ()

    def __init__(self, **changes):
        vars(self).update(changes)
        self.raft = SimpleNamespace(
            term=1,
            current_role=None,
            may_propose=True,
            format_limit=self.entry_format,
            log=SimpleNamespace(last_index=1),
            config=SimpleNamespace(election_timeout_max_ms=PERIOD_MS),
            configuration=SimpleNamespace(voters=VOTERS, members=VOTERS, format=self.entry_format),
            peer_infos=dict.fromkeys(VOTERS, SimpleNamespace(commands=(), format_highest=self.entry_format)),
        )
        threaded = SimpleNamespace(misplaced=str, checkpoints=self if self.has_checkpoints else None)
        self.commands = Mock(parts=SimpleNamespace(threaded=threaded), pauses=(), dry_runs=None)
        programs = SimpleNamespace(kind="ledger", nodes_without_prune=lambda _: self.fixed_nodes)
        self.machine_services = SimpleNamespace(programs=programs)
        self.stalls, self.snapshots, self.attempts = SimpleNamespace(handover=self), self, []
        self.guard = SplitGuard(self, self)

    def measure_state(self):
        return STATE_BYTES

    def describe_lack(self, need_bytes):
        return "too small" if need_bytes > self.free_bytes else ""

    def describe_descriptor_lack(self, engines):
        return "too few descriptors" if engines > self.engines_max else self.descriptor_lack

    def try_checkpoint(self, on_done):
        self.attempts.append(on_done)

    def splitter(self, pruned_to=None):
        shard = SimpleNamespace(published_range=Range(b"", None, pruned_to=pruned_to), pruning_ms=0.0, online=None)
        return EngineSplitter(self, shard, self, self.guard)


@pytest.mark.parametrize(
    ("changes", "obstacle"),
    [
        ({}, ""),
        ({"has_checkpoints": False}, ""),
        ({"halted": "has halted", "free_bytes": 0}, "the replica has halted"),
        ({"stuck": True}, "the engine is stuck"),
        ({"full": "the disk is full"}, "the disk is full"),
        ({"lack": "1 MiB is missing"}, "the copy has no room: 1 MiB is missing"),
        ({"replaying": "replays its log"}, "the replica replays its log"),
        ({"loading": "opening"}, "the engine is opening"),
        ({"free_bytes": STATE_BYTES - 1}, "the copy has no room: too small"),
        ({"descriptor_lack": "too many open files"}, "too many open files"),
        ({"failure": "the checkpoint has failed"}, "the checkpoint has failed"),
    ],
)
def test_replica_names_what_keeps_it_from_copying(changes, obstacle):
    assert Voter(**changes).guard.check_readiness(STATE_BYTES) == obstacle


@pytest.mark.parametrize(("changes", "copies"), [({"has_checkpoints": False}, 0), ({"sends_frozen": True}, 1), ({}, 3)])
def test_room_for_a_split_depends_on_the_kind_of_engine(changes, copies):
    assert Voter(**changes).guard.measure_need() == copies * STATE_BYTES


@pytest.mark.parametrize(("pause_ms", "attempts"), [(39, 0), (40, 1)])
def test_failed_checkpoint_is_retried_after_four_times_its_duration(pause_ms, attempts):
    voter = Voter(failure="failed", now_ms=1000)
    voter.guard.check_readiness(0)
    voter.now_ms += 10
    voter.attempts.pop()()

    voter.now_ms += pause_ms
    voter.guard.check_readiness(0)

    assert len(voter.attempts) == attempts


@pytest.mark.parametrize(("order", "age_ms", "counts"), [(ORDER, 49, True), (ORDER, 50, False), (ORDER - 1, 0, False)])
def test_readiness_counts_only_for_its_order_and_until_it_expires(order, age_ms, counts):
    (voter := Voter()).guard.on_readiness("n2", SplitReadiness(order, "", 50))
    voter.now_ms += age_ms

    assert voter.guard.silent_voters(ORDER) == (["n1"] if counts else ["n1", "n2"])


@pytest.mark.parametrize(("late_ms", "obstacle"), [(0, ""), (1, "n2 doesn't say whether it can copy the shard")])
def test_silent_voter_is_named_once_its_answer_is_overdue(late_ms, obstacle):
    (voter := Voter(now_ms=1000)).guard.announce(ORDER, "", Effects())
    voter.now_ms += VALID_MS + late_ms
    voter.guard.announce(ORDER, "", Effects())

    assert voter.guard.obstacle(ORDER) == obstacle


@pytest.mark.parametrize(("failures", "fault"), [({3: "can't open"}, "shard 3 can't open"), ({}, "no snapshot")])
def test_parent_announces_the_fault_of_its_new_shard(failures, fault):
    parent = Mock(EngineReplica, guard=Voter().guard, state=Range(b"", None, 2, b"m"))
    child = Mock(EngineReplica, guard=Voter(group=3).guard, state=Range(b"m", None), inheritance_fault="no snapshot")
    catalog = Catalog(placements=dict(enumerate(Placement(Shard(2, b"", None), VOTERS).split_at(b"m", 3), 2)))

    announce_readiness({2: parent} if failures else {2: parent, 3: child}, failures, catalog, effects := Effects())

    assert effects.messages == [("n2", 2, SplitReadiness(BEGUN, fault, VALID_MS))]


def test_leader_names_the_nodes_that_could_not_apply_a_split():
    assert "Splittable on n2" in Voter(fixed_nodes=["n2"]).splitter().obstacle(SplitOrder(ORDER))


@pytest.mark.parametrize(("is_requested", "obstacle"), [(False, "shard 3 comes first"), (True, "")])
def test_only_an_automatic_split_waits_for_its_turn(is_requested, obstacle):
    (voter := Voter()).guard.turn.obstacle = "shard 3 comes first"

    assert voter.splitter().obstacle(SplitOrder(ORDER, is_pinned=is_requested)) == obstacle


@pytest.mark.parametrize(("is_running", "entries"), [(True, 0), (False, 1)])
def test_pruning_waits_for_a_running_dry_run(is_running, entries):
    (voter := Voter()).commands.dry_runs = SimpleNamespace(is_running=is_running)

    voter.splitter(pruned_to=b"position").advance(Catalog())

    assert voter.commands.propose_own.call_count == entries


@pytest.mark.parametrize(("applied", "entries"), [(1, 1), (2, 2)])
def test_pruning_continues_once_its_last_entry_is_applied(applied, entries):
    (voter := Voter()).commands.propose_own.return_value = 2
    (splitter := voter.splitter(pruned_to=b"position")).advance(Catalog())

    voter.applied = applied
    splitter.advance(Catalog())

    assert voter.commands.propose_own.call_count == entries


def test_quick_pruning_shares_entries_also_while_commands_wait():
    (voter := Voter(intake=SimpleNamespace(commands=[b"put"]))).commands.propose_own.return_value = 0
    splitter = voter.splitter(pruned_to=b"position")

    for _ in range(6):
        splitter.advance(Catalog())

    assert [call.args[-1] for call in voter.commands.propose_own.call_args_list] == [1, 2, 4, 8, 16, 16]


def test_leader_names_a_voter_that_has_not_caught_up():
    (cluster := Cluster()).isolate("c")
    cluster.elect("a")
    cluster.pass_time(200)
    raft = (voter := Voter()).raft
    raft.current_role, raft.configuration = cluster["a"].current_role, cluster["a"].configuration
    raft.peer_infos = dict.fromkeys("abc")

    assert voter.guard.obstacle(ORDER) == "c hasn't caught up with the log"


def announce_two_orders(first_state, free_bytes=3 * STATE_BYTES, **changes):
    """Return the guard of the later one of two shards that are ordered to split, after a period."""
    replicas, placements = {}, {}
    for shard, state in (2, first_state), (3, Range(b"", None)):
        guard = Voter(group=shard, free_bytes=free_bytes, **changes).guard
        replicas[shard] = Mock(EngineReplica, guard=guard, state=state, halted="", now_ms=0.0)
        replicas[shard].machine_services = SimpleNamespace(adoption=None)
        placements[shard] = Placement(Shard(shard, b"", None), VOTERS, split=SplitOrder(ORDER))
    announce_readiness(replicas, {}, Catalog(1, Sharding(shard_count=1), placements=placements), Effects())
    return guard


def test_two_orders_cannot_claim_the_same_room():
    assert "no room" in announce_two_orders(Range(b"", None)).obstacle(ORDER)


@pytest.mark.parametrize("first_state", [Range(b"", None), Range(b"", None, 2, b"m")], ids=["ordered", "begun"])
def test_two_splits_cannot_claim_the_same_descriptors(first_state):
    guard = announce_two_orders(first_state, 6 * STATE_BYTES, engines_max=1)

    assert "too few descriptors" in guard.obstacle(ORDER)


def copying_early(*, turn_obstacle="", is_requested=False):
    """Return a voter that has been asked for its early copy, and that copy, which is partly written."""
    voter, copy = Voter(sends_frozen=True), Mock(size_bytes=STATE_BYTES, written_bytes=400, is_complete=False)
    tasks = Mock(start_early_copy=lambda lane, work, then: then(Mock(value=work(), error=None), Effects()))
    voter.guard = SplitGuard(voter, voter, EarlyCopier(tasks, lambda: copy))
    voter.guard.announce(ORDER, "", Effects())
    voter.guard.turn.obstacle = turn_obstacle
    voter.guard.copy_early(ORDER, is_requested=is_requested)
    return voter, copy


@pytest.mark.parametrize("is_requested", [False, True])
def test_early_copy_of_an_automatic_split_waits_for_its_turn(is_requested):
    voter, _ = copying_early(turn_obstacle="shard 3 comes first", is_requested=is_requested)

    assert voter.guard.early.is_writing == is_requested


def test_early_copy_keeps_its_turn_for_as_long_as_it_is_written():
    voter, _ = copying_early()

    for voter.now_ms in 0.0, 2 * ORDER_TURN_MS:
        voter.guard.on_readiness("n1", SplitReadiness(ORDER, "", VALID_MS))
        voter.guard.on_readiness("n2", SplitReadiness(ORDER, "", VALID_MS))
        assign_turns([voter.guard.candidate(ORDER)])

    assert voter.guard.turn.until_ms > voter.now_ms


def test_early_copy_needs_room_only_for_its_rest():
    assert copying_early()[0].guard.measure_need() == STATE_BYTES - 400


def test_voters_learn_at_once_that_an_early_copy_is_complete():
    voter, copy = copying_early()
    copy.is_complete = True

    voter.guard.advance(effects := Effects())

    assert effects.messages == [("n2", 2, SplitReadiness(ORDER, "", VALID_MS))]


def test_early_copy_is_given_up_when_its_node_runs_out_of_room():
    voter, copy = copying_early()

    voter.guard.announce(ORDER, "the copy has no room", Effects())
    voter.guard.copy_early(ORDER, is_requested=True)

    assert copy.cancel.called


def test_early_copy_is_cancelled_with_its_order():
    voter, copy = copying_early()
    catalog = Catalog(placements={2: Placement(Shard(2, b"", None), VOTERS)})

    announce_readiness({2: Mock(EngineReplica, guard=voter.guard, state=Range(b"", None))}, {}, catalog, Effects())

    assert copy.cancel.called


def test_pruning_shard_keeps_its_turn_but_claims_no_room():
    guard = announce_two_orders(Range(b"", None, pruned_to=b"position"))

    assert guard.obstacle(ORDER) == ""
    assert "shard 2 comes first" in guard.turn.obstacle
