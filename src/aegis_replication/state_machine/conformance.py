"""Checks that a program's DurableCommandMachine, a machine in its own storage, keeps its contract."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, TypeAlias

from aegis_replication.log import NOTHING, Entry, EntryId, Kind, make_entry
from aegis_replication.state_machine.base import DurableCommandMachine, Failure
from aegis_replication.state_machine.commands import SESSION_BYTES, encode_command, join_commands
from aegis_replication.state_machine.durable_sessions import DurableSessionMachine

Make: TypeAlias = Callable[[str], DurableCommandMachine]
"""Makes a machine, not opened yet, on the storage of that name."""

_SESSION_ID = b"s" * SESSION_BYTES
_GROUP, _TERM = 1, 3


def check_durable_machine(make: Make, commands: Sequence[Any]) -> None:
    """Raise AssertionError, naming the rule, if a machine breaks its contract.

    `make(name)` must return a machine, not opened yet, on the storage of that name. For the same name it is the same
    storage, whichever machine used it before. Give two dozen `commands` or more. Each must change the state, and change
    it again if it is applied twice.
    """
    entries = list(_sample_entries(commands))
    if len(entries) < 12:
        raise AssertionError(f"{len(commands)} commands are too few for the check: give 24 or more")
    for check in (
        _check_begins_empty,
        _goes_on,
        _check_entries_are_atomic,
        _check_freeze_is_isolated,
        _check_restore,
        _check_sync_stores_position,
    ):
        check(make, entries)


class _Machine(DurableSessionMachine):
    """The machine with sessions, opened. `found` is the position that it said it was at."""

    def __init__(self, own: DurableCommandMachine) -> None:
        super().__init__(own)
        self.found = self.open()


def _sample_entries(commands: Sequence[Any]) -> Iterator[Entry]:
    """Yield entries that open a session and then hold two commands each.

    Their indexes have gaps, as other kinds of entries leave them.
    """
    packed = [encode_command(_SESSION_ID, 0, 0, None)]
    packed += [encode_command(_SESSION_ID, number, 1, body) for number, body in enumerate(commands, start=1)]
    for number, first in enumerate(range(0, len(packed), 2), start=1):
        batch = packed[first : first + 2]
        payload, index = join_commands(batch), 2 * number
        yield make_entry(_GROUP, _TERM, index, Kind.COMMANDS, payload, count=len(batch), stamp=(1_000 + number) << 16)


def _must(holds: bool, what: str) -> None:
    """Raise AssertionError with the sentence `what` of the contract unless it holds."""
    if not holds:
        raise AssertionError(f"the DurableCommandMachine contract is violated: {what}")


def _machine_after_entries(make: Make, name: str, entries: Sequence[Entry]) -> _Machine:
    """Return a machine on the storage `name` that has applied `entries`."""
    machine = _Machine(make(name))
    for entry in entries:
        machine.apply(entry)
    return machine


def _check_begins_empty(make: Make, entries: Sequence[Entry]) -> None:
    """Check that a new state is empty."""
    machine = _Machine(make("begins"))
    _must(machine.found == NOTHING, f"a new state must be at (0, 0), not at {tuple(machine.found)}")
    _must(machine.session_count == 0, "a new state must hold no sessions")
    machine.close()


def _goes_on(make: Make, entries: Sequence[Entry]) -> None:
    """Check that a machine that is closed and opened after each entry does the same as one that stays open."""
    steady = _Machine(make("steady"))
    for entry in entries:
        expected = steady.apply(entry)
        restarted = _Machine(make("restarted"))
        results = restarted.apply(entry)
        _must(
            results == expected,
            f"after reopening, entry {entry.index} returned {results!r:.200} instead of {expected!r:.200}",
        )
        again = restarted.apply(_next_entry_same_commands(entry))
        _must(
            [result for result in again if not isinstance(result, Failure)]
            == [result for result in expected if not isinstance(result, Failure)],
            f"the commands of entry {entry.index}, when retried by their client, must return their first results",
        )
        restarted.close()
        position = _Machine(make("restarted"))
        _must(
            position.found == EntryId(_TERM, entry.index + 1),
            f"after entry {entry.index + 1} the state must be at that entry, not at {tuple(position.found)}",
        )
        steady.apply(_next_entry_same_commands(entry))
        _must(
            position.digest() == steady.digest(), f"after reopening, the state after entry {entry.index} is different"
        )
        position.close()
    steady.close()


def _next_entry_same_commands(entry: Entry) -> Entry:
    """Return the entry after `entry`, with the same commands."""
    return make_entry(
        _GROUP, _TERM, entry.index + 1, Kind.COMMANDS, bytes(entry.payload), count=entry.count, stamp=entry.stamp + 1
    )


def _check_entries_are_atomic(make: Make, entries: Sequence[Entry]) -> None:
    """Check that an entry leaves nothing behind if the process ends in the middle of it."""
    middle = len(entries) // 2
    machine = _machine_after_entries(make, "cut short", entries[:middle])
    before = machine.digest()
    machine.own.begin(entries[middle])
    for _, _, _, body in machine._decode(entries[middle]):
        if body is not None:
            machine.own.handlers[type(body)](body)
    machine.close()  # without `commit`
    machine = _Machine(make("cut short"))
    _must(
        machine.found.index == entries[middle - 1].index,
        f"an entry without `commit` must not move the position, but moved it to {machine.found.index}",
    )
    _must(machine.digest() == before, "an entry without `commit` must leave no effects behind")
    machine.close()


def _check_freeze_is_isolated(make: Make, entries: Sequence[Entry]) -> None:
    """Check that a frozen copy doesn't hold what is applied while it is being pulled."""
    half = len(entries) // 2
    machine = _machine_after_entries(make, "frozen", entries[:half])
    expected = list(machine.freeze())
    copy = machine.freeze()
    taken = [next(copy)]
    for entry in entries[half:]:
        machine.apply(entry)
    taken += list(copy)
    _must(taken == expected, "a frozen copy must show the state as it was when `freeze` was called")
    _must(list(machine.freeze()) != expected, "the given commands must change the state")
    machine.close()


def _check_restore(make: Make, entries: Sequence[Entry]) -> None:
    """Check that a restore replaces the whole state, and that an interrupted one changes nothing."""
    source = _machine_after_entries(make, "source", entries)
    pieces, position = list(source.freeze()), EntryId(_TERM, entries[-1].index)
    digest = source.digest()
    source.close()
    target = _machine_after_entries(make, "target", entries[:3])
    before = target.digest()

    def broken() -> Iterator[bytes]:
        """Yield all pieces but the last, then fail as a disk would."""
        yield from pieces[:-1]
        raise OSError("the copy can't be read on")

    with suppress(OSError):
        target.restore_at(broken(), position)
        _must(False, "restoring an unreadable copy must raise the read error")
    target.close()
    target = _Machine(make("target"))
    _must(target.digest() == before, "a copy that can't be read must leave the state as it was")
    target.restore_at(iter(pieces), position)
    _must(target.digest() == digest, "a restored state must equal the one that was frozen")
    target.close()
    target = _Machine(make("target"))
    _must(target.found == position, f"a restored state must be at {tuple(position)}, not at {tuple(target.found)}")
    _must(target.digest() == digest, "a restored state, including its sessions, must survive reopening")
    target.close()


def _check_sync_stores_position(make: Make, entries: Sequence[Entry]) -> None:
    """Check that `sync` stores its position and changes nothing else."""
    machine = _machine_after_entries(make, "synced", entries[:4])
    digest, position = machine.digest(), EntryId(_TERM + 1, entries[3].index + 5)
    machine.sync(position)
    _must(machine.digest() == digest, "`sync` must change nothing but the position")
    machine.close()
    machine = _Machine(make("synced"))
    _must(machine.found == position, f"`sync` must persist its position, {tuple(position)}, not {tuple(machine.found)}")
    machine.close()
