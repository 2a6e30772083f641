"""Tests of long commands that are applied in steps, and of SortedKeys."""

from random import Random
from typing import Any

import pytest

from aegis_replication._keys import machine as key_value
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication._keys.store.sorted_keys import SortedKeys
from aegis_replication.log import Kind, make_entry
from aegis_replication.state_machine.base import apply_in_steps, finish
from aegis_replication.state_machine.commands import (
    NO_SESSION,
    Batch,
    Condition,
    Delete,
    DeleteRange,
    Increment,
    Put,
    encode_command,
    encode_open,
    join_commands,
)
from aegis_replication.state_machine.coordination import DELETE
from aegis_replication.state_machine.sessions import SessionMachine
from tests.support import variants


def a_key(random: Random) -> bytes:
    return b"%03d" % random.randrange(200)


def a_command(random: Random) -> Any:
    choice = random.randrange(8)
    if choice == 0:
        return DeleteRange(a_key(random), random.choice((None, a_key(random))), random.choice((0, 0, 7)))
    if choice == 1:
        some = (Put(a_key(random), b"batch"), DeleteRange(a_key(random), a_key(random)), Delete(a_key(random)))
        return Batch((*some, *some, Increment(a_key(random))), random.choice(((), (Condition(a_key(random), b"1"),))))
    return Put(a_key(random), random.choice((b"1", b"word")))


@variants.quick("5")
@pytest.mark.parametrize("seed", range(20))
def test_stepwise_apply_matches_apply_in_one_step(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    random = Random(seed)
    in_steps, at_once = (SessionMachine(KeyValueMachine()) for _ in range(2))
    paused = 0

    for index in range(1, 60):
        payload = join_commands([encode_command(NO_SESSION, 0, 0, a_command(random)) for _ in range(6)])
        entry = make_entry(1, 1, index, Kind.COMMANDS, payload, count=6)
        monkeypatch.setattr(key_value, "STEP_KEYS", 10**9)
        before = list(at_once.freeze())
        expected = at_once.apply(entry)
        monkeypatch.setattr(key_value, "STEP_KEYS", 3)
        copy, copied = in_steps.freeze(), list[bytes]()
        steps = apply_in_steps(in_steps, entry)
        while True:
            try:
                next(steps)
            except StopIteration as end:
                results = end.value
                break
            paused += 1
            copied += [piece for _, piece in zip(range(1), copy, strict=False)]

        assert results == expected, f"seed {seed}"
        assert copied + list(copy) == before, f"seed {seed}"
        assert in_steps.digest() == at_once.digest(), f"seed {seed}"
    assert paused > 50, f"seed {seed}: nothing took several steps"


@variants.quick("session-1000")
@pytest.mark.parametrize("size", [10, 999, 1000, 1999, 2000])
@pytest.mark.parametrize("session", [NO_SESSION, b"s" * 16], ids=["no session", "session"])
def test_batch_steps_report_most_operations_as_work(size: int, session: bytes) -> None:
    batch = Batch(tuple(Put(b"%d" % number, b"") for number in range(size)))
    payload = join_commands([encode_open(b"s" * 16), encode_command(session, 1, 1, batch)])

    steps = apply_in_steps(SessionMachine(KeyValueMachine()), make_entry(1, 1, 1, Kind.COMMANDS, payload, count=2))

    assert size / 2 < sum(steps) <= size


def test_batch_pauses_after_each_large_value_that_it_deletes() -> None:
    machine, keys = KeyValueMachine(), (b"a", b"b", b"c")
    for key in keys:
        machine.handlers[Put](Put(key, bytes(25 * 4096)))
    payload = join_commands([encode_command(NO_SESSION, 0, 0, Batch(tuple(map(Delete, keys))))])

    steps = apply_in_steps(SessionMachine(machine), make_entry(1, 1, 1, Kind.COMMANDS, payload, count=1))

    assert [(work, len(machine)) for work in steps][:3] == [(25, 2), (25, 1), (25, 0)]


def test_failing_batch_pauses_while_it_writes_and_while_it_rolls_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_value, "STEP_KEYS", 3)
    machine = KeyValueMachine()
    batch = Batch((*(Put(b"%d" % number, b"word") for number in range(7)), Increment(b"0")))

    sizes = [len(machine) for _ in machine.handlers[Batch](batch)]

    assert sizes == [3, 6, 4, 1]
    assert len(machine) == 0


@pytest.mark.parametrize(("count", "value_bytes", "sizes"), [(7, 1, [4, 1]), (2, 25 * 4096, [1, 0])])
def test_key_removal_pauses_after_many_keys_or_a_large_value(
    count: int, value_bytes: int, sizes: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_value, "STEP_KEYS", 3)
    machine, keys = KeyValueMachine(), [b"%d" % number for number in range(count)]
    for key in keys:
        machine.handlers[Put](Put(key, bytes(value_bytes)))

    assert [len(machine) for _ in machine.remove_keys(keys, DELETE)][:2] == sizes


def test_mass_session_expiry_is_split_into_steps() -> None:
    machine = SessionMachine(KeyValueMachine(), idle_ms=1)
    names = [b"%016d" % number for number in range(3000)]
    opened = join_commands([encode_command(name, 0, 0, None) for name in names])
    machine.apply(make_entry(1, 1, 1, Kind.COMMANDS, opened, count=len(names), stamp=1 << 16))

    put = join_commands([encode_command(NO_SESSION, 0, 0, Put(b"k", b"v"))])
    steps = apply_in_steps(machine, make_entry(1, 1, 2, Kind.COMMANDS, put, count=1, stamp=10 << 16))

    assert [machine.session_count for _ in steps] == [2000, 1000, 0]


@variants.quick("0")
@pytest.mark.parametrize("seed", range(5))
def test_sorted_keys_match_sorted_set_under_random_operations(seed: int) -> None:
    random = Random(seed)
    keys, expected = SortedKeys(), set[bytes]()
    keys._reset(8)  # small blocks
    for number in range(300):
        if random.random() < 0.1:
            start, end, limit = a_key(random), random.choice((None, a_key(random))), random.randrange(1, 30)
            doomed = sorted(key for key in expected if key >= start and (end is None or key < end))
            taken = keys.take(start, end, limit)
            assert taken == doomed[: len(taken)], f"seed {seed}"
            assert bool(taken) == bool(doomed), f"seed {seed}"
            expected -= set(taken)
        elif random.random() < 0.1:
            more = [b"9%05d%02d" % (number, each) for each in range(random.randrange(20))]
            keys.append_sorted(more)
            expected.update(more)
        elif (key := a_key(random)) not in expected:
            keys.add(key)
            expected.add(key)
        assert list(keys) == sorted(expected), f"seed {seed}"
        assert len(keys) == len(expected), f"seed {seed}"
        assert keys.bisect_left(b"1") == len([key for key in expected if key < b"1"]), f"seed {seed}"


def test_append_sorted_rejects_unsorted_keys() -> None:
    keys = SortedKeys([b"b"])

    for wrong in ([b"a"], [b"d", b"c"]):
        with pytest.raises(ValueError, match="not in order"):
            keys.append_sorted(wrong)


def test_finish_returns_the_generators_result() -> None:
    def steps() -> Any:
        yield 1
        yield 1
        return "done"

    assert finish(steps()) == "done"
