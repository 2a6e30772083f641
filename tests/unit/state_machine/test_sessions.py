"""Tests of SessionMachine: a duplicate command is applied once, and a command too old to deduplicate is rejected."""

from collections.abc import Callable, Iterable, Iterator
from random import Random
from typing import Any

import msgspec
import pytest

from aegis_replication._core.protocol import wire
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.errors import IncompatibleVersion, InvalidCommand, LimitExceeded, ProtocolError, WrongIdentity
from aegis_replication.log import Entry, Kind, make_entry
from aegis_replication.state_machine import base
from aegis_replication.state_machine.base import INVALID, NOT_AN_INTEGER, REFUSED, SESSION_EXPIRED, Failure
from aegis_replication.state_machine.commands import (
    NO_SESSION,
    Batch,
    CompareAndSet,
    Delete,
    Get,
    Increment,
    Put,
    Swap,
    Take,
    encode_command,
    encode_open,
    encode_query,
    join_commands,
)
from aegis_replication.state_machine.sessions import IDLE_MS, WINDOW, SessionMachine

ANNE, BOB, CARL = (name.ljust(16, b".") for name in (b"anne", b"bob", b"carl"))


class Log:
    """Applies consecutive entries to a machine."""

    def __init__(self, machine: SessionMachine | None = None) -> None:
        self.machine = machine or SessionMachine(KeyValueMachine())
        self.index = 0
        self.format = 1

    def apply(self, *commands: bytes, at_ms: int = 0) -> list[Any]:
        self.index += 1
        payload = self.machine.join(commands)
        made = {"count": len(commands), "stamp": (at_ms << 16) + self.index, "format": self.format}
        return list(self.machine.apply(make_entry(1, 1, self.index, Kind.COMMANDS, payload, **made)))

    def one(self, session: bytes, sequence: int, floor: int, command: Any, *, at_ms: int = 0) -> Any:
        return self.apply(encode_command(session, sequence, floor, command), at_ms=at_ms)[0]

    def value(self, key: bytes) -> bytes | None:
        found = self.machine.query(encode_query(Get(key)))
        return found[0] if found else None


@pytest.fixture
def log() -> Log:
    log = Log()
    log.apply(encode_open(ANNE))
    return log


# --- once ---


def test_duplicate_command_returns_first_result_without_reapplying(log: Log) -> None:
    results = [log.one(ANNE, 1, 1, Increment(b"n")) for _ in range(3)]

    assert results == [1, 1, 1]
    assert log.value(b"n") == b"1"


def test_duplicate_within_one_entry_is_detected(log: Log) -> None:
    command = encode_command(ANNE, 1, 1, Increment(b"n"))

    assert log.apply(command, command) == [1, 1]


def test_sequence_numbers_are_independent_per_session(log: Log) -> None:
    log.apply(encode_open(BOB))

    assert [log.one(ANNE, 1, 1, Increment(b"n")), log.one(BOB, 1, 1, Increment(b"n"))] == [1, 2]


def test_commands_in_flight_may_arrive_in_any_order(log: Log) -> None:
    order = [3, 1, 4, 2, 4, 1, 3]

    results = [log.one(ANNE, sequence, 1, Increment(b"n", 10**sequence)) for sequence in order]

    assert results == [1000, 1010, 11010, 11110, 11010, 1010, 1000]


def test_commands_without_session_are_not_deduplicated(log: Log) -> None:
    assert [log.one(NO_SESSION, 0, 0, Increment(b"n")) for _ in range(3)] == [1, 2, 3]


def test_failed_compare_and_set_result_is_cached(log: Log) -> None:
    swap = CompareAndSet(b"a", b"new", expect=b"old")

    first = log.one(ANNE, 1, 1, swap)
    log.one(NO_SESSION, 0, 0, Put(b"a", b"old"))

    assert first == log.one(ANNE, 1, 1, swap) == Swap(False, 0)
    assert log.value(b"a") == b"old"


def test_retry_of_failed_increment_returns_cached_failure(
    log: Log,
) -> None:
    log.one(NO_SESSION, 0, 0, Put(b"n", b"text"))

    first = log.one(ANNE, 1, 1, Increment(b"n"))
    log.one(NO_SESSION, 0, 0, Put(b"n", b"5"))

    assert first.status == NOT_AN_INTEGER
    assert log.one(ANNE, 1, 1, Increment(b"n")) == first
    assert log.value(b"n") == b"5"


# --- opening ---


def test_open_session_is_idempotent_and_returns_window(log: Log) -> None:
    log.one(ANNE, 1, 1, Increment(b"n"))

    assert log.apply(encode_open(ANNE), encode_open(BOB)) == [WINDOW, WINDOW]
    assert log.one(ANNE, 1, 1, Increment(b"n")) == 1
    assert log.machine.session_count == 2


def test_command_of_unknown_session_is_rejected(log: Log) -> None:
    assert log.one(BOB, 1, 1, Increment(b"n")).status == SESSION_EXPIRED
    assert log.value(b"n") is None
    assert log.machine.session_count == 1


# --- floor and window ---


def test_sequence_below_session_floor_is_rejected(log: Log) -> None:
    log.one(ANNE, 1, 1, Increment(b"n"))
    log.one(ANNE, 2, 2, Increment(b"n"))

    late = log.one(ANNE, 1, 1, Increment(b"n"))

    assert late.status == REFUSED
    assert log.value(b"n") == b"2"


def test_late_command_does_not_lower_session_floor(log: Log) -> None:
    log.one(ANNE, 5, 4, Increment(b"n"))
    log.one(ANNE, 4, 1, Increment(b"n"))  # was sent while 1 was still unanswered

    assert log.one(ANNE, 3, 1, Increment(b"n")).status == REFUSED
    assert log.value(b"n") == b"2"


def test_results_are_cached_only_from_session_floor_upwards(log: Log) -> None:
    for sequence in (1, 2, 3, 4):
        log.one(ANNE, sequence, 1, Increment(b"n"))

    log.one(ANNE, 5, 3, Increment(b"n"))

    assert [log.one(ANNE, sequence, 3, Increment(b"n")) for sequence in (3, 4, 5)] == [3, 4, 5]
    assert [log.one(ANNE, sequence, 3, Increment(b"n")).status for sequence in (1, 2)] == [REFUSED, REFUSED]


def test_sequence_beyond_window_is_rejected(log: Log) -> None:
    last = log.one(ANNE, WINDOW, 1, Increment(b"n"))
    beyond = log.one(ANNE, WINDOW + 1, 1, Increment(b"n"))

    assert last == 1
    assert beyond.status == REFUSED
    assert log.value(b"n") == b"1"


def test_rejected_command_leaves_session_unchanged(log: Log) -> None:
    log.one(ANNE, 1, 1, Increment(b"n"))
    before = log.machine.digest()

    refused = log.one(ANNE, 5000, 3, Increment(b"n"))

    assert refused.status == REFUSED
    assert log.machine.digest() == before
    assert log.one(ANNE, 1, 1, Increment(b"n")) == 1  # the refused command's floor of 3 was not taken over


def test_huge_sequence_jump_does_not_iterate_over_the_gap(log: Log) -> None:
    log.one(ANNE, 1, 1, Increment(b"n"))

    ahead = log.one(ANNE, 2**62, 2**62, Increment(b"n"))  # would take centuries if it walked there

    assert ahead == 2
    assert log.one(ANNE, 2**62, 2**62, Increment(b"n")) == 2


def test_command_with_floor_above_its_sequence_is_rejected(log: Log) -> None:
    assert log.one(ANNE, 3, 4, Increment(b"n")).status == REFUSED


@pytest.mark.long
def test_cached_results_are_limited_to_window_size(log: Log) -> None:
    for sequence in range(1, 3 * WINDOW):
        log.one(ANNE, sequence, max(1, sequence - WINDOW + 1), Increment(b"n"))

    pieces = [msgspec.msgpack.decode(piece) for piece in log.machine.freeze()]

    [[_, _, _, kept]] = pieces[1]
    assert len(kept) == WINDOW


# --- refusals by the machine itself ---


class Moody:
    """A machine that rejects commands (as for a locked key or another epoch) until `mood` is cleared."""

    kind = "moody"

    def __init__(self) -> None:
        self.mood = REFUSED
        self.done = 0
        self.handlers: dict[type, Callable[[Any], Any]] = {Delete: self.handle}

    def handle(self, command: Delete) -> Any:
        if self.mood:
            return Failure(self.mood, "not now")
        self.done += 1
        return self.done

    def begin(self, entry: Entry) -> None:
        pass

    def check(self, command: Any) -> None:
        pass

    def query(self, query: bytes) -> Any:
        return None

    def freeze(self) -> Iterator[bytes]:
        return iter(())

    def restore(self, pieces: Iterable[bytes]) -> None:
        pass


def test_refused_status_from_inner_machine_is_not_cached() -> None:
    moody = Moody()
    log = Log(SessionMachine(moody))
    log.apply(encode_open(ANNE))
    before = log.machine.digest()

    refused = log.one(ANNE, 2, 2, Delete(b""))
    assert refused.status == REFUSED
    assert log.machine.digest() == before

    moody.mood = 0
    assert [log.one(ANNE, 2, 2, Delete(b"")) for _ in range(2)] == [1, 1]


def test_failed_status_from_inner_machine_is_cached() -> None:
    moody = Moody()
    moody.mood = base.FAILED
    log = Log(SessionMachine(moody))
    log.apply(encode_open(ANNE))

    first = log.one(ANNE, 1, 1, Delete(b""))
    moody.mood = 0

    assert log.one(ANNE, 1, 1, Delete(b"")) == first == Failure(base.FAILED, "not now")


# --- expiry ---


def test_least_recently_used_session_is_evicted_at_limit() -> None:
    log = Log(SessionMachine(KeyValueMachine(), sessions_max=2))
    log.apply(encode_open(ANNE), encode_open(BOB))
    log.one(ANNE, 1, 1, Increment(b"n"))

    log.apply(encode_open(CARL))

    assert log.one(BOB, 1, 1, Increment(b"n")).status == SESSION_EXPIRED
    assert log.one(ANNE, 1, 1, Increment(b"n")) == 1


def test_duplicate_command_marks_session_as_recently_used() -> None:
    log = Log(SessionMachine(KeyValueMachine(), sessions_max=2))
    log.apply(encode_open(ANNE))
    log.one(ANNE, 1, 1, Increment(b"n"))
    log.apply(encode_open(BOB))
    log.one(ANNE, 1, 1, Increment(b"n"))

    log.apply(encode_open(CARL))

    assert log.one(BOB, 1, 1, Increment(b"n")).status == SESSION_EXPIRED


def test_command_of_evicted_session_is_never_applied() -> None:
    log = Log(SessionMachine(KeyValueMachine(), sessions_max=1))
    log.apply(encode_open(ANNE))
    log.one(ANNE, 1, 1, Increment(b"n"))
    log.apply(encode_open(BOB))

    again = [log.one(ANNE, sequence, 1, Increment(b"n")) for sequence in (1, 2)]

    assert [failure.status for failure in again] == [SESSION_EXPIRED, SESSION_EXPIRED]
    assert log.value(b"n") == b"1"


def test_idle_session_expires_by_entry_timestamps(log: Log) -> None:
    log.one(ANNE, 1, 1, Increment(b"n"), at_ms=1000)

    assert log.one(ANNE, 2, 1, Increment(b"n"), at_ms=999 + IDLE_MS) == 2
    assert log.one(ANNE, 3, 1, Increment(b"n"), at_ms=1000 + 2 * IDLE_MS).status == SESSION_EXPIRED
    assert log.machine.session_count == 0


def test_session_idle_for_exactly_the_timeout_is_kept() -> None:
    kept, gone = SessionMachine(KeyValueMachine(), idle_ms=50), SessionMachine(KeyValueMachine(), idle_ms=50)
    for machine in (kept, gone):
        machine.apply(make_entry(1, 1, 1, Kind.COMMANDS, join_commands([encode_open(ANNE)]), stamp=7))

    kept.apply(make_entry(1, 1, 2, Kind.COMMANDS, join_commands([]), stamp=7 + (50 << 16)))
    gone.apply(make_entry(1, 1, 2, Kind.COMMANDS, join_commands([]), stamp=8 + (50 << 16)))

    assert (kept.session_count, gone.session_count) == (1, 0)


def test_active_session_survives_while_idle_sessions_expire() -> None:
    log = Log()
    log.apply(encode_open(ANNE), encode_open(BOB), encode_open(CARL))

    for step in range(1, 5):
        log.one(BOB, step, step, Increment(b"n"), at_ms=step * IDLE_MS // 2)

    assert log.machine.session_count == 1
    assert log.value(b"n") == b"4"


# --- snapshots ---


def restored(machine: SessionMachine, **limits: int) -> Log:
    copy = SessionMachine(KeyValueMachine(), **limits)
    copy.restore(list(machine.freeze()))
    return Log(copy)


def test_duplicate_is_detected_after_restore(log: Log) -> None:
    log.one(ANNE, 1, 1, Increment(b"n"))
    log.one(ANNE, 2, 1, CompareAndSet(b"n", b"7", expect=b"1"))

    copy = restored(log.machine)

    assert copy.machine.digest() == log.machine.digest()
    assert copy.one(ANNE, 1, 1, Increment(b"n")) == 1
    assert copy.value(b"n") == b"7"
    assert copy.one(ANNE, 1, 3, Increment(b"n")) != 1


def test_cached_failure_survives_restore(log: Log) -> None:
    log.one(NO_SESSION, 0, 0, Put(b"n", b"text"))
    first = log.one(ANNE, 1, 1, Increment(b"n"))

    again = restored(log.machine).one(ANNE, 1, 1, Increment(b"n"))

    assert type(again) is Failure
    assert again == first


def test_cached_results_encode_identically_after_restore(log: Log) -> None:
    commands = [
        Put(b"a", b"1"),
        Delete(b"a"),
        CompareAndSet(b"a", b"2", expect_version=0),
        Batch((Put(b"b", b""), CompareAndSet(b"a", None, expect=b"2"))),
        Batch((CompareAndSet(b"a", None, expect=b"2"),)),
    ]
    first = [log.one(ANNE, sequence, 1, command) for sequence, command in enumerate(commands, 1)]

    copy = restored(log.machine)

    again = [copy.one(ANNE, sequence, 1, command) for sequence, command in enumerate(commands, 1)]
    assert [msgspec.msgpack.encode(each) for each in again] == [msgspec.msgpack.encode(each) for each in first]


def test_session_floors_and_eviction_order_survive_restore() -> None:
    log = Log(SessionMachine(KeyValueMachine(), sessions_max=2))
    log.apply(encode_open(ANNE), encode_open(BOB))
    log.one(ANNE, 7, 7, Increment(b"n"))

    copy = restored(log.machine, sessions_max=2)
    copy.apply(encode_open(CARL))

    assert copy.one(ANNE, 6, 1, Increment(b"n")).status == REFUSED
    assert copy.one(BOB, 1, 1, Increment(b"n")).status == SESSION_EXPIRED


def test_command_arrival_order_does_not_affect_digest() -> None:
    one, other = Log(), Log()

    one.apply(encode_open(ANNE), *[encode_command(ANNE, each, 1, Delete(b"")) for each in (1, 2, 3)])
    other.apply(encode_open(ANNE), *[encode_command(ANNE, each, 1, Delete(b"")) for each in (3, 1, 2)])

    assert one.machine.digest() == other.machine.digest()


def test_large_session_table_is_split_into_snapshot_pieces(log: Log) -> None:
    log.apply(*[encode_open(b"%016d" % number) for number in range(1000)])

    pieces = list(log.machine.freeze())

    assert len(pieces) >= 5
    assert restored(log.machine).machine.session_count == 1001


def test_session_snapshot_ignores_later_commands(log: Log) -> None:
    log.one(ANNE, 1, 1, Increment(b"n"))
    before = list(log.machine.freeze())

    frozen = log.machine.freeze()
    log.one(ANNE, 2, 2, Increment(b"n"))
    log.apply(encode_open(BOB))

    assert list(frozen) == before


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (lambda pieces: [], ProtocolError),
        (lambda pieces: pieces[:1], ProtocolError),
        (lambda pieces: pieces[1:], ProtocolError),
        (lambda pieces: pieces[:-1], ProtocolError),
        (lambda pieces: [pieces[0], b"\x90", *pieces[2:]], ProtocolError),
        (lambda pieces: [pieces[0].replace(b"key-value", b"other----"), *pieces[1:]], WrongIdentity),
        (lambda pieces: [pieces[0].replace(b"value\x01", b"value\x02"), *pieces[1:]], IncompatibleVersion),
    ],
)
def test_restore_rejects_invalid_snapshot_and_keeps_state(
    log: Log, change: Callable[[list[bytes]], list[bytes]], error: type[Exception]
) -> None:
    log.one(ANNE, 1, 1, Increment(b"n"))
    pieces = list(log.machine.freeze())
    before = log.machine.digest()

    with pytest.raises(error):
        log.machine.restore(change(pieces))

    assert log.machine.digest() == before


# --- the port ---


@pytest.mark.parametrize(
    "command",
    [
        b"",
        b"\xc1",
        b"\x90",
        encode_open(ANNE) + b"\x00",
        encode_open(ANNE)[:-1],
        encode_open(b"short"),
        encode_open(NO_SESSION),
        encode_command(ANNE, 0, 0, Put(b"a", b"")),
        encode_command(ANNE, 1, 0, None),
        encode_command(ANNE, 1, 2, Put(b"a", b"")),
        encode_command(ANNE, -1, -1, Put(b"a", b"")),
        encode_command(ANNE, 2**63, 0, Put(b"a", b"")),
        encode_command(b"short", 1, 1, Put(b"a", b"")),
        encode_command(ANNE, 1, 1, [99, b"a"]),
        encode_command(ANNE, 1, 1, [1, b"a"]),
        encode_command(ANNE, 1, 1, [1, b"a", b"b", b"c"]),
        encode_command(ANNE, 1, 1, [1, "text", b"b"]),
        encode_command(ANNE, 1, 1, [7, [[7, []]]]),
        b"\x91" * 100_000,
        b"\xdd\xff\xff\xff\xff",
        b"\x94\xc6\xff\xff\xff\xff",
        encode_command(ANNE, "1", 1, Put(b"a", b"")),  # type: ignore[arg-type]
        encode_command(NO_SESSION, 0, 0, CompareAndSet(b"a", b"")),
    ],
)
def test_check_rejects_malformed_commands(log: Log, command: bytes) -> None:
    with pytest.raises(InvalidCommand):
        log.machine.check(command)


@pytest.mark.parametrize(
    "command",
    [
        encode_open(ANNE),
        encode_command(ANNE, 1, 0, Put(b"", b"")),
        encode_command(ANNE, 2**63 - 1, 2**63 - 1, Put(b"", b"")),
        encode_command(NO_SESSION, 0, 0, Put(b"", b"")),
    ],
)
def test_check_accepts_valid_commands(log: Log, command: bytes) -> None:
    log.machine.check(command)


def test_check_enforces_inner_machine_limits(log: Log) -> None:
    with pytest.raises(LimitExceeded):
        log.machine.check(encode_command(ANNE, 1, 1, Put(b"k" * 65_537, b"")))


def test_join_preserves_command_bytes(log: Log) -> None:
    commands = [encode_command(ANNE, number, 1, Put(b"a", b"%d" % number)) for number in range(1, 400)]

    payload = log.machine.join(commands)

    assert payload == b"\xdd" + (399).to_bytes(4, "big") + b"".join(commands)
    assert payload == join_commands(commands)
    assert log.machine.apply(make_entry(1, 1, 2, Kind.COMMANDS, payload)) == list(range(1, 400))


def test_unknown_command_in_log_raises_incompatible_version(log: Log) -> None:
    entry = make_entry(1, 3, 9, Kind.COMMANDS, join_commands([encode_command(NO_SESSION, 0, 0, [99])]))

    with pytest.raises(IncompatibleVersion, match="entry 3:9"):
        log.machine.apply(entry)


def test_logged_command_without_body_returns_invalid(log: Log) -> None:
    results = log.apply(encode_command(NO_SESSION, 0, 0, None), encode_command(ANNE, 1, 1, None))

    assert [failure.status for failure in results] == [INVALID, INVALID]


def test_status_codes_match_wire_protocol() -> None:
    for name in ("INVALID", "FAILED", "SESSION_EXPIRED", "NOT_AN_INTEGER", "REFUSED"):
        assert getattr(base, name) == getattr(wire, name)


# --- bounded by bytes ---


def weighing(**limits: int) -> tuple[Log, Callable[..., Any]]:
    """Return a log with two open sessions, and a function that puts a large value and takes it again."""
    log = Log(SessionMachine(KeyValueMachine(), **limits))
    log.format = 2
    log.apply(encode_open(ANNE), encode_open(BOB))

    def take(session: bytes, sequence: int, floor: int = 1, size: int = 1_000) -> Any:
        log.apply(encode_command(NO_SESSION, 0, 0, Put(b"k", bytes(size))))
        return log.one(session, sequence, floor, Take(b"k"))

    return log, take


def test_session_over_result_byte_limit_rejects_commands() -> None:
    log, take = weighing(result_bytes_max=2_500)
    assert all(type(take(ANNE, sequence)) is not Failure for sequence in (1, 2, 3))

    refused = take(ANNE, 4)

    assert refused.status == REFUSED
    assert "holds 3,0" in refused.detail
    assert "the limit is 2,500: nothing was done" in refused.detail
    assert log.value(b"k") == bytes(1_000)
    assert type(take(BOB, 1)) is not Failure


def test_full_session_accepts_commands_after_results_are_acknowledged() -> None:
    _, take = weighing(result_bytes_max=2_500)
    for sequence in (1, 2, 3):
        take(ANNE, sequence)

    assert type(take(ANNE, 4, floor=3)) is not Failure
    assert type(take(ANNE, 5, floor=3)) is not Failure
    assert take(ANNE, 6, floor=3).status == REFUSED


def test_full_session_accepts_its_lowest_outstanding_command() -> None:
    """Later commands filled the session, and the client can acknowledge them only after this one succeeds."""
    _, take = weighing(result_bytes_max=2_500)
    for sequence in (2, 3, 4):
        take(ANNE, sequence)
    assert take(ANNE, 5).status == REFUSED

    assert type(take(ANNE, 1)) is not Failure


def test_full_session_still_answers_duplicates() -> None:
    _, take = weighing(result_bytes_max=2_500)
    first = [take(ANNE, sequence) for sequence in (1, 2, 3)]

    assert take(ANNE, 2) == first[1]


def test_small_results_do_not_count_towards_byte_limit() -> None:
    log, _ = weighing(result_bytes_max=1)

    assert [log.one(ANNE, sequence, 1, Increment(b"n")) for sequence in range(1, 500)] == list(range(1, 500))
    assert log.machine.result_bytes == 0


def test_total_byte_limit_evicts_least_recently_used_sessions() -> None:
    log, take = weighing(all_result_bytes_max=2_500)
    take(ANNE, 1)
    take(BOB, 1)
    take(BOB, 2)

    assert log.one(ANNE, 2, 1, Increment(b"n")).status == SESSION_EXPIRED
    assert log.one(BOB, 3, 1, Increment(b"n")) == 1
    assert log.machine.result_bytes < 2_500


def test_byte_limit_never_evicts_the_last_session() -> None:
    log, take = weighing(all_result_bytes_max=500)

    take(ANNE, 1)

    assert log.machine.session_count == 1
    assert log.one(ANNE, 2, 1, Increment(b"n")) == 1


def test_format_1_entries_ignore_result_byte_limits() -> None:
    """All replicas decide by the entry alone, also those that run an older program."""
    log, take = weighing(result_bytes_max=500, all_result_bytes_max=500)
    log.format = 1

    assert all(type(take(ANNE, sequence)) is not Failure for sequence in range(1, 6))
    assert log.machine.session_count == 2


def test_result_byte_count_is_identical_after_restore(log: Log) -> None:
    """A live replica and a restored one must reject commands and evict sessions at the same entry."""
    limits = {"result_bytes_max": 60_000, "all_result_bytes_max": 90_000}
    random, seed = Random(SEED := 20261124), SEED
    log, take = weighing(**limits)
    for number in range(1, 300):
        session = random.choice((ANNE, BOB))
        take(session, number, max(1, number - random.randint(0, 60)), size=random.choice((3, 10, 14, 20, 5_000)))
        if number % 20 == 0:
            restored = SessionMachine(KeyValueMachine(), **limits)
            restored.restore(log.machine.freeze())
            assert restored.result_bytes == log.machine.result_bytes, f"seed {seed}, command {number}"
            log.machine = restored
        log.apply(encode_open(ANNE), encode_open(BOB))


def test_evicted_sessions_release_their_result_bytes() -> None:
    log, take = weighing(idle_ms=50, sessions_max=2)
    take(ANNE, 1)
    take(BOB, 1)
    held = log.machine.result_bytes

    log.apply(encode_open(CARL))
    assert log.machine.result_bytes == held // 2
    log.apply(at_ms=1_000)
    assert log.machine.result_bytes == 0
