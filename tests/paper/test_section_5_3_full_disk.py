"""Raft §5.3 on a full disk: a follower's replies to entries that it can't store."""

from aegis_replication._core.consensus.messages import AppendEntries, AppendReply
from aegis_replication.log import EntryId, Kind
from tests.support.raft_cluster import Cluster
from tests.support.raft_replicas import append, entry, only, replica, settle, told


def follower(free_bytes: int | None):
    """Return a follower of b in term 1 that holds entries 1 to 3 and has little or no free disk space."""
    raft = replica(log=(1, 1, 1))
    told(raft, "b", append(1, (1, 3)))
    raft.on_room_changed(free_bytes)
    return raft


def answers(raft, *appends) -> list[AppendReply]:
    for each in appends:
        raft.step("b", each)
    return only(settle(raft), AppendReply)


def test_follower_with_full_disk_replies_without_storing_or_rejecting() -> None:
    """A rejection would make the leader resend all entries at once, in a loop."""
    raft = follower(0)

    said = answers(raft, append(1, (1, 3), (1, 1), round=2), append(1, (1, 5), (1,)), append(1, (1, 6), (1,)))

    assert said == [AppendReply(1, 2, 3)] * 3
    assert raft.log.last == EntryId(1, 3)


def test_small_append_after_unstored_large_one_is_not_rejected() -> None:
    raft = follower(200)
    large = append(1, (1, 3), (1,) * 20)

    said = answers(raft, large, append(1, (1, 23), (1,)))

    assert all(reply.refused == 0 and reply.matched == 3 for reply in said)
    assert raft.log.last == EntryId(1, 3)


def test_follower_with_full_disk_still_rejects_mismatched_heartbeat() -> None:
    raft = follower(0)

    (said,) = answers(raft, append(1, (1, 9)))

    assert (said.refused, said.hint) == (9, EntryId(1, 3))


def test_new_leader_commits_with_follower_low_on_disk_space() -> None:
    """A new leader's heartbeats don't reveal where the logs match. (Such a leader once never committed anything.)"""
    cluster = Cluster("abc")
    cluster.elect("a")
    cluster.put(b"x")
    cluster.isolate("c")
    for _ in range(2):
        cluster.put(b"small")
    cluster.crash("a")
    cluster.heal()

    cluster["c"].on_room_changed(60_000)
    cluster.pass_time(5_000)

    assert cluster.leaders == ["b"]
    assert cluster["b"].log.committed == cluster["b"].log.last_index == cluster["c"].log.last_index


def test_follower_accepts_entries_again_when_disk_space_returns() -> None:
    raft = follower(0)
    answers(raft, append(1, (1, 3), (1, 1)))

    raft.on_room_changed(None)
    said = answers(raft, append(1, (1, 3), (1, 1)))

    assert said[-1].matched == 5


def test_new_leader_commits_its_no_op_on_full_disks() -> None:
    """Until then, it can serve no read (§8)."""
    cluster = Cluster("abc")
    cluster.elect("a")
    cluster.put(b"x")
    for node in "bc":
        cluster[node].on_room_changed(0)

    cluster.crash("a")
    cluster.pass_time(5_000)

    (leader,) = (cluster[node] for node in cluster.leaders)
    assert leader.log.term_at(leader.log.committed) == leader.term


def test_command_that_arrives_with_a_no_op_does_not_use_the_reserve() -> None:
    raft = follower(0)

    answers(raft, AppendEntries(1, EntryId(1, 3), 0, 0, (entry(1, 4, kind=Kind.NO_OP, count=0), entry(1, 5, b"x"))))

    assert raft.log.term_at(5) is None


def test_follower_with_full_disk_acknowledges_a_no_op_only_once_it_is_durable() -> None:
    """The reserve may be used up, and guarantees nothing on a copy-on-write file system."""
    raft = follower(0)

    raft.step("b", AppendEntries(1, EntryId(1, 3), 0, 2, (entry(1, 4, kind=Kind.NO_OP, count=0),)))
    waiting = raft.take_output()
    raft.on_persisted(waiting.write.number)

    assert waiting.messages == [("b", AppendReply(1, 2, 3))]
    assert answers(raft) == [AppendReply(1, 2, 4)]


def test_follower_with_full_disk_stores_a_no_op_that_a_command_follows() -> None:
    """The leader resends both in one message, so refusing it whole would stop reads until there is space."""
    raft = follower(0)
    entries = entry(1, 4, kind=Kind.NO_OP, count=0), entry(1, 5, b"x"), entry(1, 6, kind=Kind.NO_OP, count=0)

    said = answers(raft, AppendEntries(1, EntryId(1, 3), 6, 0, entries))

    assert (said[-1].matched, raft.log.last_index, raft.log.committed) == (4, 4, 4)
