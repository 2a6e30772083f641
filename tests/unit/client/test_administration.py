"""Tests of the errors of unfinished administrative calls, against scripted nodes."""

import asyncio
from itertools import chain, repeat

import pytest
from msgspec.structs import replace

from aegis_replication import Client, Sharding
from aegis_replication._client.admin.object_backup import ObjectBackup, fetch_objects
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.admin import MemberList, MemberRow
from aegis_replication._core.protocol.management import EnableShards, ShardingPlan
from aegis_replication.cluster import Cluster
from aegis_replication.errors import (
    ChangeRefused,
    DeadlineExceeded,
    InvalidArgument,
    InvalidCommand,
    PermissionDenied,
    UnknownMember,
)
from tests.support.fake_nodes import FakeCluster
from tests.support.virtual_time import run

JOINING = MemberRow("d", "joining", False, 5, 7, False, 1.0, None, 1, "d:1", "d:2", "")


def members(*rows):
    return wire.OK, MemberList(1, "a", 1, 1, False, "", rows)


def answered(call, *answers):
    """Run `call(db)` against a leader that gives `answers` in turn, and then repeats the last one."""

    async def main():
        cluster, script = FakeCluster("a"), chain(answers, repeat(answers[-1]))
        cluster.before = lambda connection, request: next(script)
        async with cluster.client(timeout=1) as db, asyncio.timeout(2):
            return await call(db)

    return run(main())


def led_by(leader):
    return wire.OK, MemberList(1, leader, 1, 1, False, "", (replace(JOINING, node="a", role="voter"),))


def elections(*winners):
    """Return the answers to leadership transfers to b, after which `winners` win the elections in turn."""
    return [answer for winner in winners for answer in ((wire.OK, "b"), led_by(winner))]


def test_transfer_leader_retries_if_another_node_wins():
    assert answered(lambda db: db.transfer_leader("b"), *elections("a", "c", "b")) == "b"


def test_transfer_leader_raises_if_other_nodes_keep_winning():
    with pytest.raises(ChangeRefused, match="c is the leader after 3 attempts to transfer leadership to b"):
        answered(lambda db: db.transfer_leader("b"), *elections("a", "a", "c", "b"))


def test_transfer_leader_without_target_accepts_any_winner():
    assert answered(lambda db: db.transfer_leader(), *elections("c", "b")) == "c"


def test_transfer_leader_raises_no_retryable_error_after_another_node_has_won():
    with pytest.raises(DeadlineExceeded, match="c was elected instead of b"):
        answered(lambda db: db.transfer_leader("b"), *elections("c"), (wire.CHANGE_REFUSED, ("ChangePending", "busy")))


@pytest.mark.parametrize("later", [[led_by("c")], [led_by("a"), *elections("c")]], ids=["concurrent drain", "retry"])
def test_drain_succeeds_after_a_failed_transfer(later):
    refusal = wire.CHANGE_REFUSED, ("ChangeRefused", "b did not take over")

    assert answered(lambda db: Cluster(db).drain("a"), led_by("a"), refusal, *later) == "c"


def test_drain_raises_if_the_drained_node_keeps_winning():
    with pytest.raises(ChangeRefused, match="a was elected again"):
        answered(lambda db: Cluster(db).drain("a"), led_by("a"), *elections("a", "a", "a", "b"))


def test_attempts_of_drain_share_one_timeout():
    timeouts = []

    class SlowCluster(Cluster):
        async def transfer(self, target=None, *, timeout=None):
            timeouts.append(timeout)
            await asyncio.sleep(0.25)
            return "a" if len(timeouts) < 3 else "b"

    assert answered(lambda db: SlowCluster(db).drain("a"), led_by("a")) == "b"
    assert timeouts == pytest.approx([1.0, 0.75, 0.5], abs=0.01)


def test_drain_retries_if_the_drained_node_wins():
    assert answered(lambda db: Cluster(db).drain("a"), led_by("a"), *elections("a", "c", "b")) == "c"


@pytest.mark.parametrize(
    ("later", "error", "text"),
    [
        (members(), UnknownMember, "d was removed in the meantime"),
        (members(replace(JOINING, match_index=9)), DeadlineExceeded, "still catching up: it has 9 entries and lacks 7"),
        (members(replace(JOINING, silent_ms=None)), DeadlineExceeded, "a has never reached it at d:1"),
        (None, DeadlineExceeded, "still catching up: it has 5 entries"),
        ((wire.DENIED, ("no admin", b"")), PermissionDenied, "no admin"),
    ],
    ids=["removed", "slow", "unreached", "silent leader", "role revoked"],
)
def test_add_node_says_why_the_node_has_not_become_a_voter(later, error, text):
    with pytest.raises(error, match=text):
        answered(lambda db: db.add_node("d", "d:1"), members(JOINING), members(JOINING), later)


def promoted(index, *, term=1, is_committed=False):
    """Return the answer of a leader whose configuration at `index` has d as a voter."""
    pending = "" if is_committed else f"the change at entry {index} is not committed yet"
    return wire.OK, MemberList(1, "a", term, index, False, pending, (replace(JOINING, role="voter"),))


waiting_calls = pytest.mark.parametrize(
    "call", [lambda db: db.add_node("d", "d:1"), lambda db: db.replace_node("c", "d", "d:1")], ids=["add", "replace"]
)


@waiting_calls
def test_change_of_voters_returns_once_its_last_entry_is_committed(call, no_objects):
    result = answered(call, members(JOINING), members(JOINING), promoted(5), promoted(5, is_committed=True))

    assert not result.pending


@waiting_calls
def test_change_of_voters_does_not_wait_for_later_changes(call, no_objects):
    assert answered(call, members(JOINING), promoted(5), promoted(6), promoted(7)).configuration_index == 6


@waiting_calls
@pytest.mark.parametrize("later", [promoted(5), promoted(6, term=2)], ids=["same leader", "next leader"])
def test_change_of_voters_that_is_never_committed_times_out(call, later, no_objects):
    with pytest.raises(DeadlineExceeded, match=r"has caught up, but the change at entry \d is not committed"):
        answered(call, members(JOINING), promoted(5), later)


def test_replacement_of_the_leader_returns_on_that_leaders_word_that_it_is_committed(no_objects):
    leaving = replace(promoted(5)[1], pending="leader a is no longer a voter and is transferring leadership")

    assert answered(lambda db: db.replace_node("a", "d", "d:1"), members(JOINING), (wire.OK, leaving)) == leaving


@pytest.fixture
def no_objects(monkeypatch):
    """Skip the requests with which a client preserves the CRDT updates of a node that leaves."""
    monkeypatch.delattr(Client, "_hand_over_objects")


@pytest.mark.parametrize("on", ["off", 1, None])
def test_set_lease_takes_only_a_bool(on):
    with pytest.raises(InvalidArgument, match="give True or False"):
        answered(lambda db: db.set_lease(on), members())


def test_prefix_of_a_new_user_needs_a_role():
    with pytest.raises(InvalidArgument, match="a prefix without a role"):
        answered(lambda db: db.add_user("shop", prefix="orders/"), None)


@pytest.mark.parametrize("later", [None, (wire.INVALID, "no shards")])
def test_timeout_after_enabling_shards_says_that_they_are_enabled(later):
    plan = ShardingPlan(Sharding(shard_count=2), ("a",))

    with pytest.raises(DeadlineExceeded, match="shards are enabled, but the catalog doesn't answer yet"):
        answered(lambda db: db.manage(EnableShards(plan.sharding)), (wire.OK, plan), later)


def test_rejected_backup_is_not_repeated_as_a_backup_of_shards(tmp_path):
    with pytest.raises(InvalidCommand, match="no backups here"):
        answered(lambda db: db.backup(tmp_path / "b"), members(), (wire.INVALID, "no backups here"), None)

    assert not [*tmp_path.iterdir()]


def test_backup_waits_longer_for_statuses_if_all_nodes_are_slow():
    def answer_late(connection, request):
        asyncio.get_running_loop().call_later(3 if request.kind == wire.STATUS else 0, answer, connection, request)

    async def main():
        async with cluster.client() as db:
            return await fetch_objects(db._exchange, 10)

    cluster = FakeCluster("a")
    answer, cluster.nodes["a"].on_request = cluster.nodes["a"].on_request, answer_late

    assert run(main()) == ObjectBackup()
