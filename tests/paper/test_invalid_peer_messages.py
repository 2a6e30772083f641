"""Tests that invalid peer messages are counted and dropped without any other effect."""

from random import Random

import pytest

from aegis_replication._core.consensus.configuration import decode_configuration, make_configuration
from aegis_replication._core.consensus.messages import (
    AppendEntries,
    AppendReply,
    InstallSnapshot,
    Message,
    RequestVote,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
)
from aegis_replication.errors import ProtocolError
from aegis_replication.log import NOTHING, EntryId
from tests.support.raft_replicas import (
    COMMANDS,
    Sent,
    append,
    campaign,
    entry,
    leader,
    log_of,
    replica,
    replicating,
    request_vote,
    settle,
    snapshot_meta,
    time_out,
    told,
)


def test_messages_from_non_members_are_dropped() -> None:
    """A non-member is a node that none of this replica's configurations lists."""
    raft = replica(term=2)

    sent: Sent = []
    for message in (append(9, (1, 1), [9]), request_vote(9), VoteReply(9, True), AppendReply(9, 0)):
        sent += told(raft, "stranger", message)

    assert sent == []
    assert (raft.term, raft.dropped) == (2, 4)


def test_message_from_own_node_id_is_dropped() -> None:
    """A node doesn't send to itself, so another node is using its name."""
    raft = replica(term=2)

    raft.step("a", append(5))

    assert (raft.term, raft.dropped) == (2, 1)


@pytest.mark.parametrize(
    "entries",
    [
        (entry(2, 2),),  # a hole before it
        (entry(2, 3), entry(2, 5)),  # a hole in it
        (entry(2, 3), entry(2, 3)),  # the same twice
        (entry(2, 4), entry(2, 3)),  # the wrong way round
        (entry(2, 3), entry(1, 4)),  # terms fall
        (entry(1, 3),),  # of an earlier term than what it follows
        (entry(9, 3),),  # of a later term than its leader
    ],
)
def test_append_with_inconsistent_indexes_or_terms_is_dropped(entries: tuple[object, ...]) -> None:
    """Log Matching: a leader's entries follow each other, and their terms never fall."""
    raft = replica(term=2, log=(1, 2))

    sent = told(raft, "b", AppendEntries(2, EntryId(2, 2), 0, 0, entries))  # type: ignore[arg-type]

    assert sent == []
    assert (raft.dropped, raft.log.last) == (1, (2, 2))


def test_rejection_with_hint_beyond_rejected_index_is_dropped() -> None:
    """A valid hint names an index *before* the rejected one, where the logs might match."""
    raft = leader(log=(1, 2, 2))

    raft.step("b", AppendReply(raft.term, 0, 0, refused=3, hint=EntryId(2, 3000)))

    assert raft.dropped == 1
    assert settle(raft) == []


def test_follower_ignores_unsolicited_replies() -> None:
    """The replies are a vote, an ack and a snapshot reply, all of the follower's own term."""
    raft = replica(term=2)

    for message in (VoteReply(2, True), AppendReply(2, 0, 1), SnapshotReply(2, NOTHING, installed=1)):
        raft.step("b", message)

    assert (raft.role, raft.log.committed) == ("follower", 0)


def test_random_message_sequences_never_crash_replica() -> None:
    """In every role, the invariants hold after each message, and nothing is raised."""
    for seed in range(150):
        random = Random(seed)
        make = random.choice((replica, leader, replicating, lambda **fields: campaign(replica(**fields))))
        raft = make(log=(1, 2, 2), seed=seed)
        for _ in range(60):
            raft.step(random.choice("bbcz"), any_message(random, raft.term))
            if random.random() < 0.1:
                time_out(raft)
            if random.random() < 0.1 and raft.is_leader:
                raft.propose(COMMANDS, b"x", count=1)
            if random.random() < 0.5:
                output = raft.take_output()
                for source, chunk in output.received_chunks:
                    if random.random() < 0.3 and raft.log.committed < chunk.meta.index:
                        raft.on_snapshot_installed(source, chunk.meta)
                if output.write is not None:
                    raft.on_persisted(output.write.number)


def any_message(random: Random, term: int) -> Message:
    """Return a random message that the wire format can encode."""
    term = max(0, term + random.choice((-1, 0, 0, 0, 0, 1)))
    index = random.randrange(8)
    some = EntryId(random.randrange(term + 2), index)
    terms = sorted(random.randint(1, term + 1) for _ in range(random.randrange(3)))
    makers = (
        lambda: RequestVote(term, some, random.random() < 0.5, random.random() < 0.1),
        lambda: VoteReply(term, random.random() < 0.5, random.random() < 0.5),
        lambda: append(term, some, terms, commit=random.randrange(9), round=random.randrange(3)),
        lambda: AppendReply(term, random.randrange(3), random.randrange(9), random.choice((0, index)), some),
        lambda: InstallSnapshot(term, snapshot_meta(some.term, index), 0, 1, b"x"),
        lambda: SnapshotReply(term, some, random.randrange(3), random.randrange(9)),
        lambda: TimeoutNow(term),
    )
    return random.choice(makers)()  # type: ignore[no-untyped-call, no-any-return]


def test_leader_conflicting_with_committed_entry_is_reported_once() -> None:
    """The operator must learn of it (a wiped disk, a wrong backup), but not on every retry."""
    raft = replica(term=2, entries=log_of(1, 2, 2))
    told(raft, "b", append(2, (2, 3), commit=3))

    for _ in range(5):
        raft.step("c", append(3, (1, 1), [3]))
    whys = [change.why for change in raft.take_output().changes]
    shown = raft.repair.describe()
    told(raft, "b", append(4, (2, 3), [4]))

    assert len([why for why in whys if "committed entry 2" in why]) == 1
    assert raft.dropped == 5
    assert "add it again with an empty directory" in shown
    assert raft.repair.describe() == "", "a leader that fits was found"


def test_leader_conflicting_with_snapshots_last_entry_is_reported() -> None:
    """Two clusters were restored from two backups of one. Only the term of the snapshot's last entry is known."""
    raft = replica(term=2, entries=log_of(1, 2, 2))
    told(raft, "b", append(2, (2, 3), commit=3))
    raft.on_snapshot_saved(raft.snapshot_meta(), 4)
    assert raft.log.base == (2, 3)

    raft.step("c", append(3, (1, 1), [3, 3, 3]))

    assert "its committed entry 3 differs from that of leader c" in raft.repair.describe()


def test_configuration_with_invalid_utf8_name_is_malformed() -> None:
    encoded = make_configuration(["xyz"]).encode().replace(b"xyz", b"\xff\xfe\xfd")

    with pytest.raises(ProtocolError, match="malformed configuration"):
        decode_configuration(encoded)
