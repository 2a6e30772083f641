"""Builders of single replicas in any state, and of messages to them, for tests of the core."""

from collections.abc import Iterable, Sequence
from random import Random
from typing import Any

from msgspec.structs import replace

from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.configuration import Configuration, make_configuration
from aegis_replication._core.consensus.invariants import Watermarks, check
from aegis_replication._core.consensus.messages import (
    AppendEntries,
    AppendReply,
    Message,
    RequestVote,
    VoteReply,
)
from aegis_replication._core.consensus.output import Output
from aegis_replication._core.consensus.raft import Raft
from aegis_replication.log import (
    FORMAT_HIGHEST,
    FRAME_HEADER_BYTES,
    NOTHING,
    Entry,
    EntryId,
    HardState,
    Kind,
    RecoveredGroup,
    SnapshotMeta,
    make_entry,
)

GROUP = 7
NO_OP, COMMANDS, CONFIGURATION = Kind.NO_OP, Kind.COMMANDS, Kind.CONFIGURATION


class CheckedRaft(Raft):
    """A Raft replica that checks its invariants after each input."""

    def __init__(self, **arguments: Any) -> None:
        super().__init__(**arguments)
        self.marks: Watermarks = check(self)

    def _checked(self) -> None:
        self.marks = check(self, self.marks)

    def tick(self, now_ms: float) -> None:
        super().tick(now_ms)
        self._checked()

    def step(self, source: str, message: Message) -> None:
        super().step(source, message)
        self._checked()

    def propose(self, kind: int, payload: bytes, *, count: int = 0, stamp: int = 0) -> Entry:
        entry = super().propose(kind, payload, count=count, stamp=stamp)
        self._checked()
        return entry

    def on_persisted(self, number: int) -> None:
        super().on_persisted(number)
        self._checked()

    def on_peer_disconnected(self, peer: str) -> None:
        super().on_peer_disconnected(peer)
        self._checked()

    def on_snapshot_installed(self, source: str, meta: SnapshotMeta) -> bool:
        is_newer = super().on_snapshot_installed(source, meta)
        self._checked()
        return is_newer

    def take_output(self) -> Output:
        output = super().take_output()
        self._checked()
        return output


# --- single replicas ------------------------------------------------------------------------------------------------


def entry(term: int, index: int, payload: bytes = b"", *, kind: int = COMMANDS, count: int = 1) -> Entry:
    """Return an entry of `term` whose stamp is its index."""
    return make_entry(GROUP, term, index, kind, payload, count=count, stamp=index)


def broken(whole: Entry) -> Entry:
    """Return the entry with a valid header and a corrupt payload, as read from a damaged disk."""
    return replace(whole, frame=whole.frame[:FRAME_HEADER_BYTES] + b"\xee" * len(whole.payload))


def configuration_of(voters: Iterable[str], **fields: Any) -> Configuration:
    """Return a configuration in the newest format, so that no leader appends another one to switch to that."""
    return make_configuration(voters, format=FORMAT_HIGHEST, **fields)


def log_of(*terms: int, voters: Iterable[str] = "abc", format: int = FORMAT_HIGHEST) -> list[Entry]:
    """A log with an entry of each of these terms; the first is the group's configuration."""
    entries = [entry(term, index, b"%d" % index) for index, term in enumerate(terms, 1)]
    if terms:
        payload = make_configuration(voters, format=format).encode()
        entries[0] = entry(terms[0], 1, payload, kind=CONFIGURATION, count=0)
    return entries


def replica(
    name: str = "a",
    *,
    log: Sequence[int] = (1,),
    term: int | None = None,
    vote: str | None = None,
    voters: Iterable[str] = "abc",
    learners: Iterable[str] = (),
    entries: Sequence[Entry] | None = None,
    snapshot: SnapshotMeta | None = None,
    base: EntryId = NOTHING,
    damaged: Sequence[int] = (),
    applied: int = 0,
    state_damage: str = "",
    seed: int = 0,
    format: int = FORMAT_HIGHEST,
    **config: Any,
) -> CheckedRaft:
    """Return a follower that has just started with this term, vote and log. The `damaged` entries are corrupt."""
    if entries is None:
        entries = log_of(*log, voters=voters, format=format)
        if learners:
            payload = make_configuration(voters, learners=learners, format=format).encode()
            entries[0] = entry(entries[0].term, 1, payload, kind=CONFIGURATION, count=0)
    last_term = entries[-1].term if entries else base.term
    entries = [broken(each) if each.index in damaged else each for each in entries]
    hard_state = HardState(last_term if term is None else term, vote)
    return CheckedRaft(
        node=name,
        group=GROUP,
        config=RaftConfig(node_id=name, peers=list(voters), **config),
        recovered=RecoveredGroup(hard_state, base, entries, snapshot, tuple(damaged)),
        applied=applied,
        state_damage=state_damage,
        bootstrap=None,
        random=Random(seed),
        now_ms=0.0,
    )


Sent = list[tuple[str, Message]]


def settle(raft: Raft) -> Sent:
    """Let the disk finish all writes; returns everything that the replica sends meanwhile."""
    sent: Sent = []
    while output := raft.take_output():
        sent += output.messages
        if output.write is not None:
            raft.on_persisted(output.write.number)
    return sent


def told(raft: Raft, source: str, message: Message) -> Sent:
    """Give the replica a message and let its disk finish; returns what it sends."""
    raft.step(source, message)
    return settle(raft)


def only(sent: Sent, kind: type) -> list[Any]:
    """Return the messages of one type, for any recipient."""
    return [message for _, message in sent if type(message) is kind]


def time_out(raft: Raft) -> None:
    """Advance the clock to the replica's deadline."""
    raft.tick(raft.deadline_ms)


def campaign(raft: Raft) -> Raft:
    """Make a follower a candidate of the next term, with only its own durable vote."""
    time_out(raft)
    voters = [voter for voter in raft.configuration.voters if voter != raft.node]
    for voter in voters:
        if raft.role == "pre-candidate":
            raft.step(voter, VoteReply(raft.term + 1, True, pre=True))
    settle(raft)
    return raft


def elected(name: str = "a", **arguments: Any) -> CheckedRaft:
    """Return a replica that has just won the next term and has sent nothing yet."""
    raft = replica(name, **arguments)
    campaign(raft)
    for voter in raft.configuration.voters:
        if voter != name and raft.role == "candidate":
            raft.step(voter, VoteReply(raft.term, True))
    assert raft.is_leader, raft.role
    return raft


def leader(name: str = "a", **arguments: Any) -> CheckedRaft:
    """Return a new leader whose no-op is durable locally, but not yet acknowledged."""
    raft = elected(name, **arguments)
    settle(raft)
    return raft


def replicating(name: str = "a", **arguments: Any) -> CheckedRaft:
    """A leader whose followers have acknowledged its no-op: it is committed, and appends flow."""
    raft = leader(name, **arguments)
    for peer in sorted(raft.configuration.members - {name}):
        raft.step(peer, AppendReply(raft.term, 0, raft.log.last_index))
    settle(raft)
    assert raft.log.committed == raft.log.last_index
    return raft


def request_vote(term: int, last: tuple[int, int] = (9, 99), **fields: bool) -> RequestVote:
    """Return a vote request, by default from a candidate with the most up-to-date log."""
    return RequestVote(term, EntryId(*last), **fields)


def append(
    term: int,
    previous: tuple[int, int] = (0, 0),
    terms: Sequence[int] = (),
    *,
    commit: int = 0,
    round: int = 0,
) -> AppendEntries:
    """Return a leader's append of entries with these terms after `previous`."""
    entries = tuple(entry(of_term, index, b"%d" % index) for index, of_term in enumerate(terms, previous[1] + 1))
    return AppendEntries(term, EntryId(*previous), commit, round, entries)


def snapshot_meta(
    term: int, index: int, *, voters: Iterable[str] = "abc", configuration_index: int = 1, stamp: int | None = None
) -> SnapshotMeta:
    """The description of a snapshot at this position."""
    configuration = configuration_of(voters).encode()
    return SnapshotMeta(term, index, index if stamp is None else stamp, configuration, configuration_index)


def converse(one: Raft, other: Raft, appends_max: int = 1000) -> int:
    """Let a leader bring one follower up to date; returns how many appends that took."""
    count = 0
    name, peer = one.node, other.node
    while other.log.last != one.log.last or other.log.durable != other.log.last_index:
        sent = [message for target, message in settle(one) if target == peer]
        assert sent, "the leader has nothing more to say"
        for message in sent:
            count += isinstance(message, AppendEntries)
            assert count <= appends_max, f"{count} appends and no end"
            for _, reply in told(other, name, message):
                one.step(peer, reply)
    return count


def terms_of(raft: Raft) -> list[int]:
    """The terms of the entries held."""
    return [held.term for held in raft.log.slice(raft.log.first, raft.log.last_index + 1)]
