"""Tests that ReplicatedLog refuses bad input with one clear error, and stays as it was."""

from array import array
from collections.abc import Callable

import pytest

from aegis_replication.errors import InvalidArgument
from aegis_replication.log import NOTHING, Entry, EntryId, Kind, ReplicatedLog, make_entry


def entry(term: int, index: int, *, group: int = 1) -> Entry:
    return make_entry(group, term, index, Kind.COMMANDS, b"")


MISTAKES: list[tuple[Callable[[ReplicatedLog], object], str]] = [
    (lambda log: log.get(5), "holds the entries 2 to 4; entry 5 doesn't exist"),
    (lambda log: log.get(1), "entry 1 was compacted"),
    (lambda log: log.get("2"), "index = '2': give a whole number"),
    (lambda log: log.stamp_at(9), "entry 9 doesn't exist"),
    (lambda log: log.term_at(2.0), "give a whole number"),
    (lambda log: log.slice(1, 3), "entry 1 was compacted"),
    (lambda log: log.slice(2, 9), "entry 8 doesn't exist"),
    (lambda log: log.since(1, bytes_max=1), "entry 1 was compacted"),
    (lambda log: log.bytes_between(2, 9), "entry 9 doesn't exist"),
    (lambda log: log.append_new(1, Kind.COMMANDS, b""), "never fall in a log; give at least 2"),
    (lambda log: log.append_new(2, Kind.COMMANDS, "text"), "payload of type str"),
    (lambda log: log.adopt(EntryId(2, 6), [entry(2, 7)]), "lacks entry 2:6"),
    (lambda log: log.adopt(log.last, [entry(2, 5), entry(2, 7)]), "entry 2:7 can't follow 2:5"),
    (lambda log: log.adopt(log.last, [entry(1, 5)]), "entry 1:5 can't follow 2:4"),
    (lambda log: log.adopt(EntryId(2, 2), [entry(3, 3)]), "would overwrite committed entry 3"),
    (lambda log: log.adopt(4, []), "give EntryId"),
    (lambda log: log.adopt(log.last, [b"frame"]), "is not an Entry"),
    (lambda log: log.commit_to(3.5), "give a whole number"),
    (lambda log: log.compact(4), "compact at most to 3"),
    (lambda log: log.reset(EntryId(2, 3), 0), "isn't ahead of committed entry 3"),
    (lambda log: ReplicatedLog(1, NOTHING, [entry(1, 2)]), "entry 1:2 can't follow 0:0"),
    (lambda log: log.adopt(log.last, [entry(2, 5), entry(2, 6, group=7)]), "entry 2:6 belongs to group 7"),
    (lambda log: ReplicatedLog(2, NOTHING, [entry(1, 1)]), "belongs to group 1: give entries of group 2"),
    (lambda log: ReplicatedLog("orders"), "group = 'orders': give a whole number"),
    (lambda log: ReplicatedLog(-1), "give a number from 0"),
    (lambda log: ReplicatedLog(1, base_stamp=None), "base_stamp = None"),
    (lambda log: log.reset(EntryId(2, 9.0), 0), "index = 9.0"),
    (lambda log: log.reset(EntryId(2, 9), "now"), "stamp = 'now'"),
    (lambda log: log.append_new(2, Kind.COMMANDS, b"", stamp="now"), "stamp = 'now'"),
    (lambda log: log.stamp_at(1.0), "index = 1.0"),
    (lambda log: log.since(2, bytes_max=None), "bytes_max = None"),
    (lambda log: log.since(2, bytes_max=1, commands_max="1"), "commands_max = '1'"),
    (lambda log: log.matches((2, 3)), "give EntryId"),
    (lambda log: log.has_whole(3), "give EntryId"),
    (lambda log: log.last_at_most(3, "2"), "term = '2'"),
    (lambda log: log.take_unwritten("1"), "number = '1'"),
    (lambda log: log.on_written(None), "number = None"),
    (lambda log: log.repair(b"frame"), "is not an Entry"),
]


@pytest.mark.parametrize(("mistake", "message"), MISTAKES)
def test_mistake_is_refused_and_changes_nothing(mistake: Callable[[ReplicatedLog], object], message: str) -> None:
    entries = [entry(2, index) for index in (2, 3, 4)]
    log = ReplicatedLog(1, EntryId(1, 1), entries)
    log.commit_to(3)

    with pytest.raises(InvalidArgument, match=message):
        mistake(log)

    assert (log.slice(log.first, log.last_index + 1), log.committed) == (entries, 3)


def test_range_that_ends_before_the_log_is_empty() -> None:
    log = ReplicatedLog(1, EntryId(1, 5), [entry(1, 6), entry(1, 7)])

    assert (log.slice(6, 5), log.bytes_between(0, 4)) == ([], 0)


def test_adopt_takes_an_iterator():
    leader, follower = ReplicatedLog(1), ReplicatedLog(1)

    assert follower.adopt(NOTHING, (leader.append_new(0, 99, b"") for _ in range(3))) == follower.last_index == 3


def test_take_unwritten_refuses_the_number_of_an_unfinished_write():
    log = ReplicatedLog(1)
    log.take_unwritten(1)

    with pytest.raises(InvalidArgument, match="a higher number than 1"):
        log.take_unwritten(1)


def test_array_as_a_payload_gets_the_frame_of_its_bytes() -> None:
    numbers = array("i", [1, 2])

    assert make_entry(1, 1, 1, Kind.COMMANDS, numbers) == make_entry(1, 1, 1, Kind.COMMANDS, bytes(numbers))
