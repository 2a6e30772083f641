"""Raft thesis §10.2: pipelined appends, their flow control, and recovery from lost messages."""

from aegis_replication._core.consensus.leader import Leader
from aegis_replication._core.consensus.messages import AppendEntries, AppendReply
from aegis_replication._core.consensus.progress import PROBE, REPLICATE, Progress
from aegis_replication.log import FRAME_HEADER_BYTES, EntryId
from tests.support.raft_cluster import Cluster
from tests.support.raft_replicas import (
    COMMANDS,
    CheckedRaft,
    leader,
    only,
    replicating,
    settle,
    time_out,
)


def progress_of(raft: CheckedRaft, peer: str) -> Progress:
    role = raft.current_role
    assert isinstance(role, Leader)
    return role.replication.progress[peer]


def put(raft: CheckedRaft, size: int = 0, *, count: int = 1) -> None:
    raft.propose(COMMANDS, b"x" * max(size - FRAME_HEADER_BYTES, 0), count=count)


def appends_to(raft: CheckedRaft, peer: str) -> list[AppendEntries]:
    return [message for target, message in settle(raft) if target == peer and isinstance(message, AppendEntries)]


def test_followers_at_the_same_entry_share_one_append() -> None:
    raft = replicating()

    put(raft)

    first, second = (message for _, message in settle(raft) if isinstance(message, AppendEntries))
    assert first.entries
    assert first is second


def test_appends_are_pipelined_without_waiting_for_acks() -> None:
    """Thesis §10.2.1: the leader optimistically updates nextIndex as soon as it has sent entries."""
    raft = replicating()

    sent = []
    for _ in range(3):
        put(raft)
        sent += appends_to(raft, "b")

    assert [message.previous.index for message in sent] == [2, 3, 4]
    assert [len(message.entries) for message in sent] == [1, 1, 1]


def test_inflight_bytes_are_bounded_by_window() -> None:
    """Thesis §10.2.1: about two appends deep; more would pile up small writes on the follower."""
    raft = replicating(append_bytes_max=1000, inflight_bytes_max=2000)
    for _ in range(50):
        put(raft, 500)

    sent = appends_to(raft, "b")

    assert [len(message.entries) for message in sent] == [2, 2]
    assert progress_of(raft, "b").in_flight_bytes == 2000


def test_ack_frees_inflight_window() -> None:
    """Thesis §10.2.1: acknowledged entries are no longer in flight."""
    raft = replicating(append_bytes_max=1000, inflight_bytes_max=2000)
    for _ in range(50):
        put(raft, 500)
    first = appends_to(raft, "b")

    raft.step("b", AppendReply(raft.term, 0, first[0].entries[-1].index))
    second = appends_to(raft, "b")

    assert [message.previous for message in second] == [first[-1].entries[-1].id]


def test_a_slow_follower_does_not_hold_up_the_others() -> None:
    """§5.3: a minority of slow servers need not impact overall system performance."""
    raft = replicating(append_bytes_max=1000, inflight_bytes_max=1000)
    sent = []
    for _ in range(10):
        put(raft, 1000)
        for message in appends_to(raft, "b"):
            sent.append(message)
            raft.step("b", AppendReply(raft.term, 0, message.entries[-1].index))

    assert len(sent) == 10
    assert progress_of(raft, "c").in_flight_bytes == 1000
    assert raft.log.committed == raft.log.last_index


def test_entry_larger_than_append_limit_is_sent_alone() -> None:
    """An entry can't be split, so the limit must not block it."""
    raft = replicating(append_bytes_max=1000, inflight_bytes_max=1000)
    put(raft, 5000)
    put(raft, 10)

    sent = appends_to(raft, "b")

    assert [len(message.entries) for message in sent] == [1]


def test_max_entries_per_request_limits_commands_per_append() -> None:
    """`max_entries_per_request` counts commands; a batch that is larger goes alone."""
    raft = replicating(max_entries_per_request=100)
    for count in (40, 40, 40, 300, 1):
        put(raft, count=count)

    sent = appends_to(raft, "b")

    assert [[held.count for held in message.entries] for message in sent] == [[40, 40], [40], [300], [1]]


def test_new_leader_probes_with_one_append_until_logs_match() -> None:
    """§5.3: a wrong guess costs one message, not a window full."""
    raft = leader()

    for _ in range(3):
        put(raft)
        assert appends_to(raft, "b") == []
    raft.step("b", AppendReply(raft.term, 0, 2))

    assert progress_of(raft, "b").mode is REPLICATE
    assert [held.index for held in appends_to(raft, "b")[0].entries] == [3, 4, 5]


def test_rejected_append_returns_follower_to_probe_mode() -> None:
    """Thesis §10.2.1: if an AppendEntries is rejected, the leader decrements nextIndex and goes back to probing."""
    raft = replicating()
    for _ in range(3):
        put(raft)
        settle(raft)

    raft.step("b", AppendReply(raft.term, 0, 0, refused=4, hint=EntryId(raft.term, 2)))
    again = appends_to(raft, "b")

    assert [held.index for held in again[0].entries] == [3, 4, 5]
    assert progress_of(raft, "b").mode is PROBE


def test_several_rejections_of_one_gap_cause_one_resend() -> None:
    """Thesis §10.2.1: all appends after a lost one are rejected, and one resend repairs the gap."""
    raft = replicating()
    for _ in range(4):
        put(raft)
        settle(raft)

    sent = []
    for refused in (3, 4, 5):
        raft.step("b", AppendReply(raft.term, 0, 0, refused=refused, hint=EntryId(raft.term, 2)))
        sent += appends_to(raft, "b")

    assert len(sent) == 1


def test_leader_probes_follower_after_disconnect() -> None:
    """§5.5: appends in flight may be lost, so no entries are sent until the follower replies again."""
    raft = replicating()
    put(raft)
    settle(raft)

    raft.on_peer_disconnected("b")
    put(raft)
    assert appends_to(raft, "b") == []
    assert progress_of(raft, "b").in_flight_bytes == 0

    raft.tick(raft.deadline_ms - 1)
    raft.step("b", AppendReply(raft.term, 0, 2))

    assert [held.index for held in appends_to(raft, "b")[0].entries] == [3, 4]


def test_unacknowledged_append_is_resent_after_timeout() -> None:
    """§5.5: if the last append is lost, no later append is rejected to reveal it."""
    raft = replicating()
    put(raft)
    settle(raft)
    resent = []

    for _ in range(6):
        time_out(raft)
        resent += [message for message in appends_to(raft, "b") if message.entries]
        raft.step("b", AppendReply(raft.term, 0, 2))
        raft.step("c", AppendReply(raft.term, 0, 3))
        if resent:
            break

    assert [held.index for held in resent[0].entries] == [3]
    assert raft.is_leader


def test_resends_to_stalled_follower_are_limited_to_heartbeat_rate() -> None:
    """A slow disk must not be flooded with repeated entries."""
    raft = leader(voters="abc")
    for _ in range(5):
        put(raft, 1000)
    settle(raft)
    raft.step("c", AppendReply(raft.term, 0, raft.log.last_index))
    sent = 0

    for _ in range(20):
        for _ in range(10):
            raft.step("b", AppendReply(raft.term, 0, 0))
            sent += len([message for message in appends_to(raft, "b") if message.entries])
        raft.step("c", AppendReply(raft.term, 0, raft.log.last_index))
        time_out(raft)

    assert sent <= 20


def test_disconnected_follower_gets_only_heartbeats() -> None:
    """§5.3: the leader retries indefinitely, but with empty appends."""
    raft = replicating()
    raft.on_peer_disconnected("b")
    for _ in range(20):
        put(raft, 1000)
        settle(raft)
        raft.step("c", AppendReply(raft.term, 0, raft.log.last_index))
        time_out(raft)

        assert [message.entries for message in appends_to(raft, "b")] == [()]


def test_idle_leader_sends_only_heartbeats() -> None:
    """§5.2: a new commit index is sent with the next append or heartbeat."""
    raft = replicating()
    put(raft)
    settle(raft)

    for peer in "bc":
        raft.step(peer, AppendReply(raft.term, 0, 3))

    assert only(settle(raft), AppendEntries) == []
    time_out(raft)
    assert [message.commit for message in only(settle(raft), AppendEntries)] == [3, 3]


def test_reordered_acks_free_inflight_window() -> None:
    """§5.5."""
    raft = replicating()
    for _ in range(3):
        put(raft)
        settle(raft)

    raft.step("b", AppendReply(raft.term, 0, 5))
    raft.step("b", AppendReply(raft.term, 0, 3))

    assert progress_of(raft, "b").in_flight_bytes == 0
    assert progress_of(raft, "b").next == 6


def test_replication_completes_with_small_window_on_lossy_network() -> None:
    """Thesis §10.2, end to end: every fourth message is lost, and messages overtake each other."""
    for seed in range(5):
        cluster = Cluster("abc", seed=seed, append_bytes_max=300, inflight_bytes_max=600)
        cluster.elect("a")
        for number in range(60):
            if cluster["a"].is_leader:
                cluster.propose(b"%d" % number, to="a")
            for name in "abc":
                cluster.take(name)
                cluster.finish_writes(name)
            cluster.random.shuffle(cluster.network)
            del cluster.network[: len(cluster.network) // 4]
            while cluster.network:
                cluster.deliver()
            cluster.now_ms += 5
            for name in "abc":
                cluster[name].tick(cluster.now_ms)

        cluster.pass_time(1500)

        assert cluster.applied["a"] == cluster.applied["b"] == cluster.applied["c"], f"seed {seed}"
        assert len(cluster.applied["a"]) >= 60, f"seed {seed}"


def test_resend_timeout_backs_off_on_slow_link() -> None:
    """Entries that need longer than an election timeout aren't sent again at every heartbeat."""
    progress = Progress(1, 0.0)
    progress.on_sent(10, 1_000_000, 0.0)
    given_up = [now for now in range(50, 10_000, 50) if progress.has_timed_out(now, 50.0, 3_000.0)]
    assert given_up[:4] == [50, 100, 200, 400], "each time it waits twice as long"

    progress.acknowledge(10, 1_000.0)
    progress.on_sent(20, 1_000_000, 1_000.0)

    assert not progress.has_timed_out(2_900.0, 50.0, 3_000.0), "the last one took a second, this one may take two"
    assert progress.has_timed_out(3_000.0, 50.0, 3_000.0)
