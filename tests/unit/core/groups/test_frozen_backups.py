"""Tests of how a leader without shards freezes its state for a backup, and serves it."""

import msgspec
import pytest

from aegis_replication._core.groups import backups
from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.events import DiskSpaceChanged
from aegis_replication.shard.backups import Find, Freeze, Pause, Read, Release
from tests.support.group_lab import GROUP, NAMES, GroupLab


def send(cluster, request, node=None):
    number = cluster.ask(node or cluster.leader, msgspec.msgpack.encode(request), kind=wire.SHARD_BACKUP)
    cluster.run()
    return number


def ask(cluster, request, node=None):
    return cluster.answer(send(cluster, request, node))


def read_all(cluster, backup, node=None):
    state = b""
    while data := ask(cluster, Read(backup, GROUP, len(state)), node)[1][0]:
        state += data
    return state


def put(cluster, value):
    number = cluster.put(cluster.leader, b"key", value)
    cluster.run()
    return number


@pytest.fixture
def cluster():
    cluster = GroupLab()
    cluster.elect()
    put(cluster, b"acknowledged")
    return cluster


def test_backup_writes_no_entry_and_no_snapshot(cluster):
    cluster.writes.clear()

    ask(cluster, Freeze(1))

    assert b"acknowledged" in read_all(cluster, 1)
    assert (cluster.writes, cluster.snapshots) == ([], {})


def test_writes_continue_and_leave_the_frozen_state_unchanged(cluster):
    state = b"".join(cluster.replica(cluster.leader).machine.freeze())
    ask(cluster, Freeze(1))

    assert cluster.answer(put(cluster, b"later"))[0] == wire.OK
    assert read_all(cluster, 1) == state


def test_backup_does_not_wait_for_a_write_that_no_majority_has_room_for(cluster):
    for name in {*NAMES} - {cluster.leader}:
        cluster.tell(name, DiskSpaceChanged(0, "the disk is full"))
    stuck = put(cluster, b"stuck")

    ask(cluster, Freeze(1))

    assert b"acknowledged" in read_all(cluster, 1)
    assert not cluster.is_answered(stuck)


def test_isolated_leader_serves_no_backup(cluster):
    cluster.cut.add(leader := cluster.leader)

    freezing = send(cluster, Freeze(1), leader)
    assert ask(cluster, Read(1, GROUP, 0), leader)[0] == wire.DROPPED
    cluster.pass_time(2000)

    assert cluster.answer(freezing) == (wire.DROPPED, "group 1 has changed its leader")
    assert not cluster.cores[leader].backups.running


def test_new_leader_waits_for_its_first_commit(cluster):
    cluster.cut.add(old := cluster.leader)  # before the followers have learned that the write is committed
    cluster.held = {name: [] for name in NAMES if name != old}
    while not any(cluster.replica(name).raft.is_leader for name in cluster.held):
        cluster.pass_time(10)
        for name, writes in [*cluster.held.items()]:
            if writes and not any(write.entries for write in writes):  # a vote
                cluster.finish_writes(name)
                cluster.held[name] = []

    send(cluster, Freeze(1))
    for name in [*cluster.held]:
        cluster.finish_writes(name)

    assert b"acknowledged" in read_all(cluster, 1)


def test_frozen_state_stays_readable_after_a_change_of_leader(cluster):
    ask(cluster, Freeze(1), old := cluster.leader)
    cluster.cut.add(old)
    cluster.pass_time(2000)

    assert b"acknowledged" in read_all(cluster, 1, old)


def test_follower_names_the_leader(cluster):
    status, (leader, _) = ask(cluster, Freeze(1), min({*NAMES} - {cluster.leader}))

    assert (status, leader) == (wire.NOT_LEADER, cluster.leader)


def test_resent_request_replaces_its_frozen_state(cluster):
    ask(cluster, Freeze(1))
    put(cluster, b"later")

    ask(cluster, Freeze(1))

    assert b"later" in read_all(cluster, 1)


def test_frozen_states_are_limited_in_number(cluster):
    for number in range(backups.BACKUPS_MAX):
        ask(cluster, Freeze(number))

    assert ask(cluster, Freeze(9)) == (wire.DROPPED, "4 other backups are in progress")
    ask(cluster, Release(0))
    assert ask(cluster, Freeze(9))[0] == wire.OK


def test_state_of_a_silent_client_is_released(cluster, monkeypatch):
    monkeypatch.setattr(backups, "KEPT_MS", 300)
    ask(cluster, Freeze(1))

    cluster.pass_time(300)

    assert not cluster.cores[cluster.leader].backups.running


def test_read_whose_reply_was_lost_can_be_repeated(cluster, monkeypatch):
    monkeypatch.setattr(cluster.replica(cluster.leader).machine, "freeze", lambda: iter([b"a", b"b", b"c"]))
    ask(cluster, Freeze(1))

    replies = [ask(cluster, Read(1, GROUP, offset)) for offset in (0, 1, 1, 2, 0)]

    assert [result[0] for _, result in replies[:4]] == [b"a", b"b", b"b", b"c"]
    assert replies[4][0] == wire.DROPPED


def test_small_pieces_share_a_reply(cluster, monkeypatch):
    monkeypatch.setattr(cluster.replica(cluster.leader).machine, "freeze", lambda: iter([b"a", b"", b"b", b"c"]))
    ask(cluster, Freeze(1))

    _, (first, _, following) = ask(cluster, Read(1, GROUP, 0, is_batched=True))

    assert [first, *(chunk[0] for chunk in following)] == [b"a", b"b", b"c"]


@pytest.mark.parametrize("is_lazy", [False, True])
def test_error_of_the_machine_fails_only_the_backup(cluster, monkeypatch, is_lazy):
    def fail(*_):
        raise OSError("no such table")

    freeze = (lambda: map(fail, [1])) if is_lazy else fail
    monkeypatch.setattr(cluster.replica(cluster.leader).machine, "freeze", freeze)

    answers = [ask(cluster, request) for request in (Freeze(1), Read(1, GROUP, 0), Read(1, GROUP, 0))]

    assert answers[is_lazy] == (wire.FAILED, ["OSError", "the state can't be read for a backup: no such table"])
    assert answers[-1][0] == wire.DROPPED
    assert cluster.answer(put(cluster, b"later"))[0] == wire.OK


def test_requests_for_shards_are_refused(cluster):
    assert {ask(cluster, request)[0] for request in (Find(1), Pause(1, (GROUP,)), "text")} == {wire.INVALID}
