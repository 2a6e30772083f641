"""Tests of `restore_machine`, which starts a machine from its own storage, from a snapshot, or empty."""

from collections import Counter
from random import Random

import pytest

from aegis_replication._core.consensus.configuration import Configuration
from aegis_replication._core.replica.machine_parts import MachineParts
from aegis_replication._core.replica.restoring import restore_machine
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.errors import StorageError
from aegis_replication.log import NOTHING, Entry, EntryId, HardState, Kind, RecoveredGroup, SnapshotMeta, make_entry
from aegis_replication.simulation.disk import SimulatedDisk
from aegis_replication.simulation.own_disk import KeyValueOnDisk, own_disk
from aegis_replication.state_machine import commands
from aegis_replication.state_machine.durable_sessions import DurableSessionMachine
from aegis_replication.state_machine.sessions import SessionMachine


def increment(term: int, index: int) -> Entry:
    payload = commands.join_commands([commands.encode_command(b"", 0, 0, commands.Increment(b"n"))])
    return make_entry(1, term, index, Kind.COMMANDS, payload, count=1, stamp=index)


def on_disk(disk: SimulatedDisk) -> DurableSessionMachine:
    machine = KeyValueOnDisk()
    machine.disk = own_disk(disk, 1)
    return DurableSessionMachine(machine)


def disk_at(*entries: Entry) -> SimulatedDisk:
    disk = SimulatedDisk(Random(1), Counter())
    machine = on_disk(disk)
    machine.open()
    for entry in entries:
        machine.apply(entry)
    return disk


def log_of(*entries: Entry, base: EntryId = NOTHING, snapshot: SnapshotMeta | None = None) -> RecoveredGroup:
    return RecoveredGroup(HardState(9), base, list(entries), snapshot)


def value(machine: SessionMachine) -> bytes | None:
    item = machine.query(commands.encode_query(commands.Get(b"n")))
    return None if item is None else item[0]


ENTRIES = [increment(1, index) for index in range(1, 11)]


def snapshot_at(index: int) -> tuple[SnapshotMeta, list[bytes]]:
    machine = SessionMachine(KeyValueMachine())
    for entry in ENTRIES[:index]:
        machine.apply(entry)
    return SnapshotMeta(1, index, index, Configuration().encode(), 1), list(machine.freeze())


def test_in_memory_machine_starts_from_snapshot_or_empty() -> None:
    meta, pieces = snapshot_at(4)
    machine = SessionMachine(KeyValueMachine())

    assert restore_machine(MachineParts.of(SessionMachine(KeyValueMachine())), 1, log_of(*ENTRIES), None) == (
        NOTHING,
        None,
    )
    assert restore_machine(MachineParts.of(machine), 1, log_of(*ENTRIES[4:], base=meta.id, snapshot=meta), pieces) == (
        meta.id,
        None,
    )
    assert value(machine) == b"4"


def test_durable_machine_starts_from_its_own_storage() -> None:
    meta, pieces = snapshot_at(4)
    machine = on_disk(disk_at(*ENTRIES[:7]))

    held, _ = restore_machine(MachineParts.of(machine), 1, log_of(*ENTRIES[4:], base=meta.id, snapshot=meta), pieces)

    assert held == EntryId(1, 7)
    assert value(machine) == b"7"


@pytest.mark.parametrize("held", [0, 2])
def test_durable_machine_behind_snapshot_is_durably_restored_from_it(held: int) -> None:
    meta, pieces = snapshot_at(4)
    disk = disk_at(*ENTRIES[:held])

    assert restore_machine(
        MachineParts.of(on_disk(disk)), 1, log_of(*ENTRIES[4:], base=meta.id, snapshot=meta), pieces
    ) == (
        meta.id,
        None,
    )
    disk.cut_power("unsynced")

    again = on_disk(disk)
    assert again.open() == meta.id
    assert value(again) == b"4"


def test_durable_machine_starts_after_crash_between_restore_and_log_reset() -> None:
    meta, pieces = snapshot_at(8)
    disk = disk_at(*ENTRIES[:2])
    machine = on_disk(disk)
    machine.open()
    machine.restore_at(pieces, meta.id)

    assert restore_machine(MachineParts.of(on_disk(disk)), 1, log_of(*ENTRIES[:3], snapshot=meta), pieces) == (
        meta.id,
        None,
    )


@pytest.mark.parametrize(
    ("log", "text"),
    [
        (log_of(*ENTRIES[:5]), r"is at entry 1:7, and the log ends at 1:5"),
        (log_of(), r"is at entry 1:7, and the log ends at 0:0"),
        (log_of(*[increment(2, index) for index in range(1, 11)]), r"is at entry 1:7, and the log has entry 2:7"),
        (log_of(base=EntryId(1, 9)), r"is at entry 1:7, and the log begins after 1:9: the entries in between are"),
    ],
    ids=["a log that was cut", "an empty log", "another log", "a log without its beginning"],
)
def test_restore_rejects_state_from_another_log(log: RecoveredGroup, text: str) -> None:
    disk = disk_at(*ENTRIES[:7])

    with pytest.raises(StorageError, match=rf"group 1: the state machine's own storage {text}.*Nothing was changed"):
        restore_machine(MachineParts.of(on_disk(disk)), 1, log, None)

    assert on_disk(disk).open() == EntryId(1, 7)
