"""Raft §6; thesis §4: when a configuration takes effect, and which members count towards a majority."""

from random import Random

import pytest

from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.configuration import (
    Configuration,
    ConfigurationStack,
    decode_configuration,
)
from aegis_replication._core.consensus.messages import AppendEntries, AppendReply, VoteReply
from aegis_replication._core.consensus.peer_info import USES_DISK_STORE, PeerInfo
from aegis_replication.errors import ProtocolError
from aegis_replication.log import NOTHING, EntryId, HardState, RecoveredGroup, ReplicatedLog
from tests.support.raft_cluster import Cluster
from tests.support.raft_replicas import (
    CONFIGURATION,
    GROUP,
    CheckedRaft,
    append,
    configuration_of,
    entry,
    leader,
    log_of,
    only,
    replica,
    replicating,
    request_vote,
    settle,
    snapshot_meta,
    time_out,
    told,
)


def configuration_entry(term: int, index: int, voters: str, **others: str) -> AppendEntries:
    payload = configuration_of(voters, **{name: tuple(nodes) for name, nodes in others.items()}).encode()
    return AppendEntries(
        term, EntryId(term, index - 1), 0, 0, (entry(term, index, payload, kind=CONFIGURATION, count=0),)
    )


def test_bootstrap_configuration_entry_is_identical_on_all_nodes() -> None:
    """§6: configurations are log entries. Each node creates the first one itself, so the bytes must match."""
    frames = set()
    for name in "abc":
        raft = CheckedRaft(
            node=name,
            group=GROUP,
            config=RaftConfig(node_id=name, peers=["c", "b", "a"]),
            recovered=RecoveredGroup(HardState(), NOTHING, []),
            bootstrap=RaftConfig(node_id=name, peers=["b", "a", "c"]).configuration(),
            random=Random(name),
            now_ms=0.0,
        )
        write = raft.take_output().write
        assert write is not None
        assert write.hard_state == HardState(1)
        assert (raft.log.last, write.entries[0].stamp) == (EntryId(1, 1), 1)
        frames.add(write.entries[0].frame)

    assert len(frames) == 1


def test_node_with_existing_log_ignores_bootstrap_configuration() -> None:
    """§6: after its first start the log says who the members are."""
    raft = CheckedRaft(
        node="a",
        group=GROUP,
        config=RaftConfig(node_id="a", peers=["xyz"]),
        recovered=RecoveredGroup(HardState(3), NOTHING, log_of(1, 2)),
        bootstrap=configuration_of("axyz"),
        random=Random(0),
        now_ms=0.0,
    )

    assert raft.configuration.voters == ("a", "b", "c")
    assert raft.take_output().write is None


def test_torn_bootstrap_write_is_repeated() -> None:
    """§6: a crash may leave term 1 on disk and not yet the entry."""
    raft = CheckedRaft(
        node="a",
        group=GROUP,
        config=RaftConfig(node_id="a"),
        recovered=RecoveredGroup(HardState(1), NOTHING, []),
        bootstrap=configuration_of("abc"),
        random=Random(0),
        now_ms=0.0,
    )

    assert raft.log.last == EntryId(1, 1)


def test_configuration_takes_effect_when_appended() -> None:
    """§6: a server always uses the latest configuration in its log, regardless of whether the entry is committed."""
    raft = replica(term=2, log=(1, 2))

    told(raft, "b", configuration_entry(2, 3, "abcd"))

    assert raft.log.committed == 0
    assert raft.configuration.voters == ("a", "b", "c", "d")
    assert raft.configuration_index == 3


def test_truncated_configuration_reverts_to_previous_one() -> None:
    """Thesis §4.1: a server must be prepared to fall back to the previous configuration, over several if need be."""
    raft = replica(term=2, log=(1, 2))
    told(raft, "b", configuration_entry(2, 3, "abcd"))
    told(raft, "b", configuration_entry(2, 4, "abcde"))

    told(raft, "c", append(3, (2, 2), [3]))

    assert raft.configuration.voters == ("a", "b", "c")
    assert raft.configuration_index == 1


def test_uncommitted_configuration_survives_restart() -> None:
    """Thesis §4.1: it was in the log, so it is in force."""
    entries = [*log_of(1, 2)]
    entries.append(entry(2, 3, configuration_of("abcd").encode(), kind=CONFIGURATION, count=0))

    raft = replica(entries=entries)

    assert raft.configuration.voters == ("a", "b", "c", "d")


def test_a_snapshot_carries_the_configuration_and_its_index() -> None:
    """§7: the snapshot also includes the latest configuration in the log as of last included index."""
    raft = replica(term=2, log=(1, 2, 2))
    told(raft, "b", configuration_entry(2, 4, "abcd"))
    raft.step("b", append(2, (2, 4), commit=3))
    raft.take_output()

    meta = raft.snapshot_meta()

    assert meta.id == (2, 3)
    assert meta.configuration_index == 1
    assert decode_configuration(meta.configuration).voters == ("a", "b", "c")


def test_a_replica_restored_from_a_snapshot_has_its_configuration() -> None:
    """§7: the snapshot includes the latest configuration, so a replica has it after a restart."""
    meta = snapshot_meta(3, 40, voters="abcde", configuration_index=17)
    raft = replica(entries=[], base=meta.id, snapshot=meta, term=3)

    assert raft.configuration.voters == tuple("abcde")
    assert raft.configuration_index == 17
    assert raft.log.committed == raft.applied_to == 40


def test_only_voters_count_for_a_commit() -> None:
    """Thesis §4.2.1: learners receive entries and are not counted; strangers are not even listened to."""
    raft = leader(voters="abc", learners="xy")
    last = raft.log.last_index

    for source in ("x", "y", "stranger"):
        raft.step(source, AppendReply(raft.term, 0, last))

    assert raft.log.committed == 0
    assert raft.dropped == 1


def test_learners_receive_appends() -> None:
    """Thesis §4.2.1."""
    raft = replicating(voters="abc", learners="x")

    raft.propose(1, b"x", count=1)

    assert [target for target, message in settle(raft) if isinstance(message, AppendEntries)] == ["b", "c", "x"]


def test_joint_commit_needs_old_and_new_majorities() -> None:
    """§6: agreement requires separate majorities from both the old and new configurations."""
    entries = log_of(1)
    entries[0] = entry(1, 1, configuration_of("abc", outgoing="ade").encode(), kind=CONFIGURATION, count=0)
    raft = replica(entries=entries)
    time_out(raft)
    for voter in "bd":
        raft.step(voter, VoteReply(raft.term + 1, True, pre=True))
    settle(raft)
    for voter in "bd":
        raft.step(voter, VoteReply(raft.term, True))
    assert raft.is_leader
    settle(raft)

    raft.step("b", AppendReply(raft.term, 0, 2))
    assert raft.log.committed == 0, "the new half alone"
    raft.step("e", AppendReply(raft.term, 0, 2))

    assert raft.log.committed == 2


def test_joint_election_needs_old_and_new_majorities() -> None:
    """§6: elections too."""
    entries = log_of(1)
    entries[0] = entry(1, 1, configuration_of("abc", outgoing="ade").encode(), kind=CONFIGURATION, count=0)
    raft = replica(entries=entries, pre_vote=False)
    time_out(raft)
    settle(raft)

    for voter in "bc":
        raft.step(voter, VoteReply(raft.term, True))
    assert raft.role == "candidate"
    raft.step("d", VoteReply(raft.term, True))

    assert raft.is_leader


def test_a_leader_uses_a_new_configuration_as_soon_as_it_appends_it() -> None:
    """§6: once a server adds the new configuration entry to its log, it uses it for all future decisions."""
    raft = replicating()

    raft.propose(CONFIGURATION, configuration_of("abcd").encode())
    sent = settle(raft)

    assert "d" in {target for target, _ in sent}
    last = raft.log.last_index
    raft.step("b", AppendReply(raft.term, 0, last))
    assert raft.log.committed < last, "two of four are no majority"
    raft.step("d", AppendReply(raft.term, 0, last))
    assert raft.log.committed == last


def test_leader_rejects_malformed_configuration_proposal() -> None:
    """§6: an entry that can't be decoded must not enter the log."""
    raft = replicating()
    last = raft.log.last_index

    with pytest.raises(ProtocolError):
        raft.propose(CONFIGURATION, b"\xc1")

    assert raft.log.last_index == last


def test_follower_ignores_request_vote_while_leader_is_active() -> None:
    """§6: if a server receives a RequestVote within the minimum election timeout of hearing from a current leader, it
    does not update its term or grant its vote."""
    raft = replica(term=2)
    raft.step("b", append(2))
    settle(raft)
    raft.tick(149)

    sent = told(raft, "c", request_vote(9))

    assert sent == []
    assert (raft.term, raft.voted_for) == (2, None)


def test_follower_grants_vote_after_leader_is_silent_for_minimum_timeout() -> None:
    """§6: the protection against disruptive servers ends after the minimum election timeout."""
    raft = replica(term=2)
    raft.step("b", append(2))
    settle(raft)
    raft.tick(150)

    assert told(raft, "c", request_vote(3)) == [("c", VoteReply(3, True))]


def test_forced_request_vote_is_granted_despite_active_leader() -> None:
    """Thesis §4.2.3: RequestVote can include a special flag: "I have permission to disrupt the leader"."""
    raft = replica(term=2)
    raft.step("b", append(2))
    settle(raft)

    assert told(raft, "c", request_vote(3, force=True)) == [("c", VoteReply(3, True))]


def test_leader_ignores_request_vote_with_higher_term() -> None:
    """§6: neither a removed server nor one behind a one-way partition can disrupt the cluster."""
    raft = replicating()
    term = raft.term

    sent = told(raft, "c", request_vote(term + 5))

    assert (raft.is_leader, raft.term, sent) == (True, term, [])


def test_leader_steps_down_without_majority_contact() -> None:
    """Thesis §6.2: a leader steps down if an election timeout elapses without a successful round of heartbeats."""
    raft = replicating(voters="abcde")
    start = raft.deadline_ms
    raft.tick(start)
    for peer in "bc":
        raft.step(peer, AppendReply(raft.term, 0, 0))
    for elapsed_ms in range(50, 300, 50):
        raft.tick(start + elapsed_ms)
    assert raft.is_leader, "it stepped down before the maximum election timeout"

    raft.step("b", AppendReply(raft.term, 0, 0))
    raft.tick(start + 300)

    assert (raft.role, raft.leader) == ("follower", None)
    assert "no contact with a majority" in raft.take_output().changes[-1].why


@pytest.mark.parametrize(("on_disk", "silent_ms"), [("b", 300), ("bc", 600)])
def test_check_quorum_waits_longer_for_disk_store_followers(on_disk: str, silent_ms: int) -> None:
    raft = replicating(voters="abc")
    for peer in on_disk:
        raft.on_introduction(peer, PeerInfo(features=USES_DISK_STORE))
    start = raft.deadline_ms
    raft.tick(start)
    raft.step("b", AppendReply(raft.term, 0, 0))
    for elapsed_ms in range(50, 600, 50):
        raft.tick(start + elapsed_ms)
    assert raft.is_leader

    raft.tick(start + 600)

    assert not raft.is_leader
    assert f"no contact with a majority for {silent_ms} ms" in raft.take_output().changes[-1].why


def test_follower_waits_longer_for_disk_store_leader_while_connected() -> None:
    raft = replica("b", voters="abc")
    raft.on_introduction("a", PeerInfo(features=USES_DISK_STORE))
    raft.step("a", AppendEntries(1, NOTHING, 0, 0, ()))

    raft.tick(599)
    assert raft.leader == "a"
    assert raft.current_role.has_fresh_leader()
    assert raft.deadline_ms <= 750

    raft.on_peer_disconnected("a")
    raft.on_introduction("c", PeerInfo())
    raft.step("c", AppendEntries(2, NOTHING, 0, 0, ()))
    assert raft.deadline_ms <= 599 + 300


def test_leader_with_majority_contact_stays_leader() -> None:
    """Thesis §6.2: successful heartbeat rounds keep a leader in office."""
    raft = replicating(voters="abcde")

    for _ in range(50):
        time_out(raft)
        for peer in "bc":
            raft.step(peer, AppendReply(raft.term, 0, 0))

    assert raft.is_leader


def test_paused_leader_reads_pending_replies_before_stepping_down() -> None:
    """Thesis §6.2: replies that arrived while the process was paused are still unread when its timer fires."""
    raft = replicating(voters="abc")
    time_out(raft)
    raft.tick(raft.deadline_ms - 1)
    raft.step("b", AppendReply(raft.term, 0, 0))

    raft.tick(raft.deadline_ms + 5000)
    assert raft.is_leader
    time_out(raft)
    time_out(raft)
    assert raft.role == "follower"


def test_learners_do_not_count_for_check_quorum() -> None:
    """Thesis §6.2: heartbeats to a majority of its cluster; learners are not counted."""
    raft = replicating(voters="abc", learners="xy")

    for _ in range(6):
        time_out(raft)
        for peer in "xy":
            raft.step(peer, AppendReply(raft.term, 0, 0))

    assert raft.role == "follower"


def test_check_quorum_can_be_switched_off() -> None:
    """For measurements; a leader then leads until it hears of a later term."""
    raft = replicating(check_quorum=False)

    for _ in range(20):
        time_out(raft)

    assert raft.is_leader


def test_leader_refused_by_peers_steps_down_without_check_quorum() -> None:
    """Thesis §4.2.2: it may have been removed while partitioned, and removed nodes receive no entries."""
    raft = replicating(check_quorum=False)

    raft.on_refused()
    for _ in range(20):
        time_out(raft)

    assert not raft.is_leader


def test_one_peer_refusal_does_not_depose_leader_with_majority() -> None:
    """The refusing peer may be wrong, or may not be the node that it claims to be."""
    raft = replicating(check_quorum=False)

    raft.on_refused()
    for _ in range(20):
        time_out(raft)
        raft.step("b", AppendReply(raft.term, 0, 0))

    assert raft.is_leader


def test_paused_leader_awaits_flush_result_before_stepping_down() -> None:
    """Thesis §6.2, as for the followers' answers: the write may have ended long ago."""
    raft = replicating(voters="abc")
    time_out(raft)
    raft.tick(raft.deadline_ms - 1)
    raft.step("b", AppendReply(raft.term, 0, 0))
    raft.propose(1, b"x", count=1)
    write = raft.take_output().write
    assert write is not None

    raft.tick(raft.deadline_ms + 5000)
    is_still_leader = raft.is_leader
    raft.on_persisted(write.number)
    raft.step("b", AppendReply(raft.term, 0, 0))
    time_out(raft)

    assert is_still_leader
    assert raft.is_leader


def test_a_leader_whose_disk_hangs_steps_down() -> None:
    """§5.6: it still sends heartbeats, so nobody else would ever take over, and what it accepts can't be applied."""
    raft = replicating()
    raft.propose(1, b"x", count=1)
    assert raft.take_output().write is not None  # and the disk never finishes it

    while raft.is_leader:
        time_out(raft)
        for peer in "bc":
            raft.step(peer, AppendReply(raft.term, 0, 0))

    assert raft.role == "follower"
    assert "disk" in raft.take_output().changes[-1].why


def test_empty_joining_node_accepts_appends_from_any_leader() -> None:
    """Thesis §4.2.1: a new server starts with an empty log and no configuration; the leader sends it both."""
    raft = replica("x", entries=[], term=0)

    time_out(raft)
    told(raft, "b", AppendEntries(1, NOTHING, 1, 0, tuple(log_of(1))))

    assert raft.configuration.voters == ("a", "b", "c")
    assert raft.term == 1


def test_configuration_stack_drops_superseded_configurations() -> None:
    """Thesis §4.1: only the newest applied one and later ones can ever be needed."""
    stack = ConfigurationStack()
    for index, voters in ((1, "a"), (4, "ab"), (9, "abc")):
        stack.push(EntryId(1, index), configuration_of(voters))

    stack.forget_before(5)

    assert len(stack) == 2
    assert stack.at(8)[1].voters == ("a", "b")
    assert stack.at(9)[1].voters == ("a", "b", "c")
    assert stack.members == {"a", "b", "c"}


def test_configuration_stack_reads_only_the_pushed_configuration(monkeypatch: pytest.MonkeyPatch) -> None:
    """Thesis §4.2.1: a new member catches up on all changes in the log, which must not take quadratic time."""
    stack, members, read = ConfigurationStack(), Configuration.members.fget, []
    for index, voters in ((1, "ab"), (4, "bc")):
        stack.push(EntryId(1, index), configuration_of(voters))
    newest = configuration_of("cd")
    monkeypatch.setattr(Configuration, "members", property(lambda each: read.append(each) or members(each)))

    stack.push(EntryId(1, 9), newest)

    assert read == [newest]
    assert (stack.current, stack.has_several, stack.members) == (newest, True, {"a", "b", "c", "d"})


def test_configuration_stack_never_rolls_back_snapshots_configuration() -> None:
    """§7: a snapshot's configuration is committed."""
    stack = ConfigurationStack(EntryId(3, 10), configuration_of("abc"))
    log = ReplicatedLog(GROUP, EntryId(3, 12))
    stack.push(EntryId(4, 13), configuration_of("abcd"))

    assert stack.roll_back(log)
    assert not stack.roll_back(log)
    assert stack.current.voters == ("a", "b", "c")


def test_configuration_encoding_is_canonical() -> None:
    """Every node must encode the same members to the same bytes, and accept fields that later versions add."""
    one = configuration_of("cab", learners="yx", addresses={"b": "h:2", "a": "h:1"})
    other = configuration_of("bca", learners="xy", addresses={"a": "h:1", "b": "h:2"})

    assert one.encode() == other.encode()
    assert decode_configuration(one.encode()) == one == other
    assert decode_configuration(b"\x91\x91\xa1a") == Configuration(("a",))


@pytest.mark.parametrize("payload", [b"", b"\xc1", b"\x91\x01", b"\x92\x91\xa1a\x07", b"\x80"])
def test_malformed_configuration_raises_protocol_error(payload: bytes) -> None:
    with pytest.raises(ProtocolError, match="configuration"):
        decode_configuration(payload)


def test_append_with_malformed_configuration_is_dropped_entirely() -> None:
    """The valid entries of the same message are dropped too."""
    raft = replica(term=2, log=(1, 2))
    bad = entry(2, 4, b"\xc1", kind=CONFIGURATION, count=0)

    sent = told(raft, "b", AppendEntries(2, EntryId(2, 2), 0, 0, (entry(2, 3), bad)))

    assert sent == []
    assert (raft.dropped, raft.log.last_index) == (1, 2)


def test_new_node_catches_up_as_non_voting_learner() -> None:
    """Thesis §4.2.1: a learner receives the log without affecting availability."""
    cluster = Cluster("abcx", voters="abc")
    cluster.elect("a")
    for number in range(20):
        cluster.put(b"%d" % number)
    cluster.propose(b"")
    payload = configuration_of("abc", learners="x").encode()
    cluster["a"].propose(CONFIGURATION, payload)

    cluster.pass_time(300)

    assert cluster["x"].log.last == cluster["a"].log.last
    assert cluster["x"].role == "follower"
    assert only([("", m) for s, _, m in cluster.said if s == "x"], VoteReply) == []
