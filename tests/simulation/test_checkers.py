"""Each checker reports a violation of its invariant, and accepts valid behaviour."""

from types import SimpleNamespace
from typing import Any
from zlib import crc32

import pytest
from msgspec.structs import replace

from aegis_replication._core.consensus.messages import (
    AppendEntries,
    AppendReply,
    EntryFound,
    RequestVote,
    SnapshotReply,
    VoteReply,
)
from aegis_replication._core.replica.effects import RoleChanged
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.errors import InvariantBroken
from aegis_replication.log import (
    NOTHING,
    Entry,
    EntryId,
    HardState,
    Kind,
    LogWrite,
    RecoveredGroup,
    ReplicatedLog,
    make_entry,
)
from aegis_replication.simulation.checkers.agreement import AgreementChecker
from aegis_replication.simulation.checkers.durability import DurabilityChecker
from aegis_replication.simulation.checkers.intake import BackpressureChecker
from aegis_replication.simulation.checkers.linearizability import NEVER_RETURNED, Operation, check_in_log_order
from aegis_replication.simulation.checkers.machines import MachineChecker
from aegis_replication.simulation.checkers.model import KeyValueModel
from aegis_replication.state_machine import commands
from aegis_replication.state_machine.coordination import Tick
from aegis_replication.state_machine.sessions import SessionMachine
from tests.support.raft_replicas import snapshot_meta


def entry(term: int, index: int, *payloads: bytes) -> Entry:
    payload = commands.join_commands(payloads) if payloads else b""
    kind = Kind.COMMANDS if payloads else Kind.NO_OP
    return make_entry(1, term, index, kind, payload, count=len(payloads), stamp=index)


def flushed(*writes: LogWrite) -> DurabilityChecker:
    """Return a checker of node "a", whose disk holds `writes`."""
    checker = DurabilityChecker()
    for write in writes:
        checker.model_of("a", 1).write(write)
        checker.model_of("a", 1).settle(write.number)
    return checker


HELD = LogWrite(1, 1, HardState(2, "b"), (entry(1, 1), entry(2, 2)))


@pytest.mark.parametrize(
    "message",
    [
        AppendReply(2, 0, matched=2),
        AppendReply(2, 5),
        VoteReply(2, True),
        VoteReply(1, False),
        VoteReply(9, True, pre=True),
        RequestVote(9, EntryId(2, 2), pre=True),
        AppendEntries(2, NOTHING, 0, 0),
        SnapshotReply(2, EntryId(2, 2), installed=2),
    ],
    ids=repr,
)
def test_checker_accepts_message_backed_by_durable_state(message: Any) -> None:
    flushed(HELD).on_sent("a", 1, "b", message)


@pytest.mark.parametrize(
    "message",
    [
        AppendReply(2, 0, matched=3),
        AppendReply(3, 0),
        VoteReply(3, False),
        RequestVote(3, EntryId(2, 2)),
        AppendEntries(3, NOTHING, 0, 0),
        SnapshotReply(2, EntryId(2, 3), installed=3),
    ],
    ids=repr,
)
def test_checker_detects_message_sent_before_flush(message: Any) -> None:
    with pytest.raises(InvariantBroken, match="promise before flush"):
        flushed(HELD).on_sent("a", 1, "b", message)


def test_checker_detects_vote_that_differs_from_durable_vote() -> None:
    with pytest.raises(InvariantBroken, match="a vote for b"):
        flushed(HELD).on_sent("a", 1, "c", VoteReply(2, True))


def test_checker_accepts_recovery_with_any_prefix_of_unflushed_writes() -> None:
    under_way = LogWrite(1, 2, HardState(3, None), (entry(3, 2), entry(3, 3)))
    found = [
        (HardState(2, "b"), [entry(1, 1), entry(2, 2)]),
        (HardState(3, None), [entry(1, 1), entry(2, 2)]),
        (HardState(3, None), [entry(1, 1), entry(3, 2)]),
        (HardState(3, None), [entry(1, 1), entry(3, 2), entry(3, 3)]),
    ]

    for hard_state, entries in found:
        checker = flushed(HELD)
        checker.model_of("a", 1).write(under_way)
        checker.on_recovered("a", 1, RecoveredGroup(hard_state, NOTHING, entries))


@pytest.mark.parametrize(
    ("hard_state", "entries"),
    [
        (HardState(2, None), [entry(1, 1), entry(2, 2)]),
        (HardState(2, "b"), [entry(1, 1)]),
        (HardState(2, "b"), [entry(1, 1), entry(1, 2)]),
        (HardState(2, "b"), [entry(1, 1), entry(3, 2)]),
        (HardState(3, None), [entry(1, 1), entry(3, 2), entry(3, 3), entry(3, 4)]),
    ],
    ids=["vote lost", "entry lost", "entry exchanged", "half of a write, out of order", "more than there ever was"],
)
def test_checker_detects_durable_state_lost_in_recovery(hard_state: HardState, entries: list[Entry]) -> None:
    checker = flushed(HELD)
    checker.model_of("a", 1).write(LogWrite(1, 2, HardState(3, None), (entry(3, 2), entry(3, 3))))

    with pytest.raises(InvariantBroken, match="durable state lost"):
        checker.on_recovered("a", 1, RecoveredGroup(hard_state, NOTHING, entries))


def restart_after_snapshot(snapshot: EntryId, found: HardState) -> None:
    """Check a restart in which a received snapshot is durable, and the write of its sender's term 5 is lost."""
    checker, meta = flushed(HELD), snapshot_meta(snapshot.term, snapshot.index)
    checker.model_of("a", 1).write(LogWrite(1, 2, HardState(5, None)))
    checker.model_of("a", 1).publish_snapshot(snapshot)
    checker.on_recovered("a", 1, RecoveredGroup(found, snapshot, [], meta))


def test_checker_accepts_recovery_with_term_of_received_snapshot() -> None:
    restart_after_snapshot(EntryId(4, 9), HardState(4, None))


@pytest.mark.parametrize(
    ("snapshot_term", "found"),
    [(4, HardState(3, None)), (4, HardState(4, "b")), (2, HardState(2, None)), (1, HardState(1, None))],
    ids=["another term", "vote carried over", "vote lost", "term lowered"],
)
def test_checker_detects_wrong_term_or_vote_after_received_snapshot(snapshot_term: int, found: HardState) -> None:
    with pytest.raises(InvariantBroken, match="term and vote are"):
        restart_after_snapshot(EntryId(snapshot_term, 9), found)


def agreement() -> AgreementChecker:
    return AgreementChecker(1, DurabilityChecker())


class NoLog:
    """A stub replica that only reports whether its disk is damaged."""

    def __init__(self, *, is_damaged: bool = False) -> None:
        self.raft = SimpleNamespace(role="candidate", repair=SimpleNamespace(is_needed=is_damaged))


def test_checker_detects_candidate_with_damaged_disk() -> None:
    checker = agreement()

    with pytest.raises(InvariantBroken, match="a damaged disk doesn't lead"):
        checker.on_role_change("a", RoleChanged(1, 2, "candidate", None, ""), NoLog(is_damaged=True))  # type: ignore[arg-type]


def test_checker_detects_entry_altered_before_sending() -> None:
    checker = agreement()
    made = make_entry(1, 2, 7, Kind.COMMANDS, b"payload", count=1)
    checker.entries[made.id] = (crc32(made.frame), 2)
    checker.on_sent("a", "b", EntryFound(made))

    with pytest.raises(InvariantBroken, match="nothing damaged is believed"):
        checker.on_sent("a", "b", EntryFound(replace(made, frame=made.frame[:-1] + b"?")))


def test_checker_detects_two_leaders_in_one_term() -> None:
    checker = agreement()
    checker.on_role_change("a", RoleChanged(1, 2, "leader", "a", ""), NoLog())  # type: ignore[arg-type]
    checker.on_role_change("b", RoleChanged(1, 3, "leader", "b", ""), NoLog())  # type: ignore[arg-type]

    with pytest.raises(InvariantBroken, match="one leader a term"):
        checker.on_role_change("c", RoleChanged(1, 2, "leader", "c", ""), NoLog())  # type: ignore[arg-type]


def test_checker_detects_two_votes_in_one_term() -> None:
    checker = agreement()
    checker.on_sent("a", "b", VoteReply(2, True))
    checker.on_sent("a", "b", VoteReply(2, True))
    checker.on_sent("a", "c", VoteReply(2, False))

    with pytest.raises(InvariantBroken, match="one vote a term"):
        checker.on_sent("a", "c", VoteReply(2, True))


def test_checker_detects_candidate_voting_for_rival() -> None:
    checker = agreement()
    checker.on_sent("a", "b", RequestVote(2, NOTHING))

    with pytest.raises(InvariantBroken, match="one vote a term"):
        checker.on_sent("a", "c", VoteReply(2, True))


def test_checker_detects_decreasing_term() -> None:
    checker = agreement()
    checker.on_sent("a", "b", VoteReply(2, True))

    with pytest.raises(InvariantBroken, match="terms only rise"):
        checker.on_sent("a", "b", AppendReply(1, 0))


# --- machines -------------------------------------------------------------------------------------------------------

SESSION = b"0123456789abcdef"


def leader_with(*commands: bytes) -> Any:
    """Return a leader with a limit of 1,500 bytes of commands, which has accepted these since its election."""
    log = ReplicatedLog(1, entries=[entry(2, index, command) for index, command in enumerate(commands, 1)])
    config = SimpleNamespace(max_uncommitted_bytes=1500, max_unapplied_bytes=1500)
    raft = SimpleNamespace(is_leader=True, term=2, log=log, config=config)
    return SimpleNamespace(raft=raft, applied=0, intake=SimpleNamespace(size_bytes=0, commands=[]))


def test_checker_detects_exceeded_byte_limit_but_allows_one_large_command() -> None:
    checker = BackpressureChecker()
    checker.on_turn("a", leader_with())
    _, large, half, tick = encoded(commands.Put(b"k", b"x" * 3000), commands.Put(b"k", b"x" * 1500), Tick(1, 0))

    checker.on_turn("a", leader_with(large))
    checker.on_turn("a", leader_with(large, tick))
    with pytest.raises(InvariantBroken, match="a has taken 3,"):
        checker.on_turn("a", leader_with(half, half))


def machines() -> MachineChecker:
    return MachineChecker(1, KeyValueModel(sessions_max=2, idle_ms=3_600_000))


def encoded(*bodies: Any) -> list[bytes]:
    return [
        commands.encode_open(SESSION),
        *(commands.encode_command(SESSION, at + 1, 0, body) for at, body in enumerate(bodies)),
    ]


EVERYTHING = (
    commands.Put(b"k", b"1"),
    commands.Increment(b"k", 4),
    commands.CompareAndSet(b"k", b"7", expect=b"5"),
    commands.CompareAndSet(b"k", b"8", expect_version=0),
    commands.CompareAndSet(b"k", None, expect=b"7"),
    commands.Put(b"a", b"text"),
    commands.Increment(b"a"),
    commands.batch([commands.Put(b"b", b"2"), commands.Increment(b"b", 1), commands.Delete(b"a")]),
    commands.batch([commands.Put(b"c", b"3")], [commands.Condition(b"b", expect=b"2")]),
    commands.batch([commands.Put(b"c", b"3"), commands.CompareAndSet(b"b", b"4", expect=b"2")]),
    commands.Delete(b"nothing"),
    commands.Take(b"b"),
    commands.DeleteRange(b"a", None),
)


def test_reference_model_agrees_with_machine_on_every_command() -> None:
    machine, checker = SessionMachine(KeyValueMachine()), machines()
    one = entry(1, 1, *encoded(*EVERYTHING))
    again = entry(1, 2, *encoded(*EVERYTHING))

    checker.on_applied("a", one, machine.apply(one), machine)
    checker.on_applied("a", again, machine.apply(again), machine)


def test_checker_detects_result_that_differs_from_model() -> None:
    machine, checker = SessionMachine(KeyValueMachine()), machines()
    one = entry(1, 1, *encoded(commands.Put(b"k", b"1")))

    with pytest.raises(InvariantBroken, match="exactly once"):
        checker.on_applied("a", one, [*machine.apply(one)[:-1], 99], machine)


def test_checker_detects_differing_state_digests() -> None:
    checker = machines()
    checker.compare("a", 16, "one digest")

    with pytest.raises(InvariantBroken, match="machines agree"):
        checker.compare("b", 16, "another")


def test_checker_detects_acknowledgement_without_committed_entry() -> None:
    machine, checker = SessionMachine(KeyValueMachine()), machines()
    one = entry(1, 1, *encoded(commands.Put(b"k", b"1")))
    checker.on_applied("a", one, machine.apply(one), machine)

    checker.on_acknowledged(SESSION, 1, 1, committed=1)
    for sequence, answer, committed in [(2, 1, 1), (1, 2, 1), (1, 1, 0)]:
        with pytest.raises(InvariantBroken, match="no acknowledged write lost"):
            checker.on_acknowledged(SESSION, sequence, answer, committed=committed)


def test_checker_detects_list_result_mixing_two_states() -> None:
    machine, checker = SessionMachine(KeyValueMachine()), machines()
    for index in (1, 2):
        each = entry(
            1,
            index,
            commands.encode_command(
                b"", 0, 0, commands.batch([commands.Put(b"x", b"%d" % index), commands.Put(b"y", b"")])
            ),
        )
        checker.on_applied("a", each, machine.apply(each), machine)

    checker.check_multi_key_read({b"x": (b"1", 1), b"y": (b"", 1)}, [b"x", b"y"], since=0, until=2)
    checker.check_multi_key_read({b"x": (b"2", 2), b"y": (b"", 2)}, [b"x", b"y"], since=0, until=2)
    with pytest.raises(InvariantBroken, match="one state"):
        checker.check_multi_key_read({b"x": (b"1", 1), b"y": (b"", 2)}, [b"x", b"y"], since=0, until=2)
    with pytest.raises(InvariantBroken, match="one state"):
        checker.check_multi_key_read({b"x": (b"1", 1), b"y": (b"", 1)}, [b"x", b"y"], since=2, until=2)


# --- the log's order as a witness -----------------------------------------------------------------------------------


def put(value: bytes, called: int, returned: int = NEVER_RETURNED) -> Operation:
    return Operation("w", "k", ("put", value), called, returned, True)


def get(value: bytes | None, called: int, returned: int) -> Operation:
    return Operation("r", "k", ("get",), called, returned, value)


def test_log_order_check_accepts_linearizable_history() -> None:
    placed = [(1, put(b"a", 1, 4)), (2, put(b"b", 2)), (3, put(b"c", 3, 6))]
    reads = [get(None, 1, 2), get(b"a", 2, 3), get(b"b", 3, 5), get(b"c", 4, 7), get(b"c", 8, 9)]

    assert check_in_log_order(placed, reads) is None


@pytest.mark.parametrize(
    ("placed", "reads"),
    [
        ([(1, put(b"a", 1, 2)), (2, put(b"b", 3, 4))], [get(b"a", 5, 6)]),
        ([(1, put(b"b", 3, 4)), (2, put(b"a", 1, 2))], []),
        ([(1, put(b"a", 1, 9)), (2, put(b"b", 1, 9))], [get(b"b", 2, 3), get(b"a", 4, 5)]),
        ([(1, put(b"a", 5, 6))], [get(b"a", 1, 2)]),
        ([(1, put(b"a", 1, 2))], [get(None, 3, 4)]),
        ([], [get(b"a", 1, 2)]),
    ],
    ids=["stale", "out of real time", "back in time", "before the call", "lost", "from nowhere"],
)
def test_log_order_check_rejects_non_linearizable_history(
    placed: list[tuple[int, Operation]], reads: list[Operation]
) -> None:
    assert check_in_log_order(placed, reads) is not None
