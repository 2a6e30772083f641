"""The registered indexes of one machine: cleared marks, operations on dropped indexes, and merges."""

import pytest

from aegis_replication._keys.indexes import marks as index_marks
from aegis_replication._keys.indexes.marks import IndexMarks, Registration
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.errors import InvalidCommand
from aegis_replication.state_machine.commands import NO_SESSION, Batch, Put, batch, encode_command
from aegis_replication.state_machine.index_commands import (
    ROOT,
    ClearMarks,
    ReadMarks,
    RegisterIndex,
    SealIndex,
    UnregisterIndex,
    UnsealIndex,
)
from aegis_replication.state_machine.sessions import SessionMachine

INDEX = b"a/", b"name"
GUARD = 2, 1, *INDEX


def marked(*keys, **state):
    """Return a shard's marks with one index, which writes of `keys` have bypassed."""
    marks = IndexMarks([index := Registration(*INDEX, **state)], sequence=1)
    marks.commit([(index, key) for key in keys], [], 1, 0)
    return marks


def read(marks, **options):
    return marks.read(ReadMarks(*INDEX, **options), 99)


@pytest.mark.parametrize("prefix", [b"", ROOT[:3], ROOT + b"a/"])
def test_index_of_a_prefix_that_overlaps_the_index_keys_is_not_logged(prefix):
    command = encode_command(NO_SESSION, 0, 0, batch([RegisterIndex(2, 1, prefix, b"name")]))

    with pytest.raises(InvalidCommand, match="overlaps the keys of indexes"):
        SessionMachine(KeyValueMachine()).check(command)


@pytest.mark.parametrize(("limit", "value"), [("KEYS_MAX", 2), ("KEY_BYTES_MAX", 6)])
def test_only_a_read_older_than_the_remembered_clearings_gets_the_whole_collection(limit, value, monkeypatch):
    monkeypatch.setattr(index_marks, limit, value)
    marks = marked()

    for revision, key in enumerate([b"a/1", b"a/2", b"a/3"], 11):
        marks.commit([(marks.get(*INDEX), key)], [], revision, 0)
        marks.commit([], [ClearMarks(*GUARD, marks.sequence, (key,))], revision, 0)

    recent = read(marks, cleared_after=11)
    assert (recent.keys, recent.span) == ((b"a/2", b"a/3"), None)
    assert read(marks, cleared_after=10).span == (b"a/", b"a0")


@pytest.mark.parametrize(("limit", "value"), [("KEYS_MAX", 2), ("KEY_BYTES_MAX", 6)])
def test_one_range_replaces_too_many_distinct_marked_keys(limit, value, monkeypatch):
    monkeypatch.setattr(index_marks, limit, value)

    within, beyond = read(marked(b"a/1", b"a/1", b"a/2")), read(marked(b"a/2", b"a/3", b"a/1"))

    assert (within.keys, within.span) == ((b"a/1", b"a/2"), None)
    assert (beyond.keys, beyond.span) == ((), (b"a/1", b"a/3\0"))


def test_read_from_just_before_a_clearing_still_gets_the_mark():
    machine = KeyValueMachine()
    for operation in RegisterIndex(*GUARD), Put(b"a/1", b""):
        machine.handlers[Batch](batch([operation]))
    before = machine.revision

    machine.handlers[Batch](batch([ClearMarks(*GUARD, machine.marks.sequence, (b"a/1",))]))

    assert read(machine.marks, cleared_after=before).keys == (b"a/1",)
    assert read(machine.marks, cleared_after=machine.revision).keys == ()


def test_collection_is_no_longer_covered_after_its_last_index_is_dropped():
    marks = marked()
    assert marks.covers(b"a/1")

    marks.commit([], [UnregisterIndex(*GUARD)], 2, 0)

    assert not marks.covers(b"a/1")
    assert not marks.by_prefix


def test_snapshot_has_no_index_pieces_until_an_index_is_registered():
    assert IndexMarks().freeze() == []
    assert marked().freeze()


@pytest.mark.parametrize("late", [ClearMarks(*GUARD, 9, kept=(b"a/1",)), SealIndex(*GUARD), UnsealIndex(*GUARD, 1)])
def test_operation_on_a_dropped_index_does_nothing(late):
    marks = marked(b"a/1")

    marks.commit([], [UnregisterIndex(*GUARD), late], 2, 0)

    assert read(marks) is None


def test_merge_adds_an_index_that_only_the_donor_has():
    receiver = IndexMarks()

    receiver.absorb(marked(b"a/1"))

    assert read(receiver).keys == (b"a/1",)
    assert receiver.covers(b"a/2")


@pytest.mark.parametrize(("own", "merged"), [(None, (b"a/5", b"a/7")), ((b"a/1", b"a/2"), (b"a/1", b"a/7"))])
def test_merge_keeps_the_marked_ranges_of_both_shards(own, merged):
    receiver = marked(span=own)

    receiver.absorb(marked(span=(b"a/5", b"a/7")))

    assert read(receiver).span == merged


@pytest.mark.parametrize("waiting", [0, 1], ids=["receiver", "donor"])
def test_merge_replaces_a_request_to_unseal_with_a_new_one(waiting):
    shards = receiver, donor = marked(is_sealed=True), marked(is_sealed=True)
    shards[waiting].request_unsealing(index := shards[waiting].get(*INDEX))
    outdated = UnsealIndex(*GUARD, index.unsealing)

    receiver.absorb(donor)

    receiver.commit([], [outdated], 2, 0)
    assert read(receiver).is_sealed
    receiver.commit([], [UnsealIndex(*GUARD, receiver.unsealing[INDEX].unsealing)], 3, 0)
    assert not read(receiver).is_sealed
