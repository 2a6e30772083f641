"""Mutants of range validation, snapshots and reservations."""

from typing import Any

from msgspec.structs import replace

from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.replies import Caller, Reply, reply_with
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.transactions import reservations
from aegis_replication._core.transactions.commands import Commit, Vote
from aegis_replication._core.transactions.intents import Intent, Intents
from aegis_replication._core.transactions.participant import Participant
from aegis_replication._core.transactions.reservations import Reservations
from aegis_replication._keys.footprints import LockSet
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.simulation.mutants.mutant import MutantGroup, instead
from aegis_replication.state_machine.commands import (
    Batch,
    BatchResult,
    CheckRange,
    MarkRevision,
    Priority,
    Summarize,
    encode_query,
)
from aegis_replication.state_machine.message import NO_KEYS

bugs = MutantGroup(scenario="ranges")


@bugs.around(KeyValueMachine, "_check_range")
def range_count_ignored(check: Any, machine: KeyValueMachine, command: CheckRange) -> Any:
    """A range check misses a key that has gone."""
    # Compare only the newest version.
    return check(machine, replace(command, count=machine.store.count(command.start, command.end)))


@bugs.around(Intents, "hold")
def range_not_locked(hold: Any, intents: Intents, intent: Intent, locks: LockSet) -> None:
    """A range is validated, and not locked."""
    locks.read_ranges = []
    hold(intents, intent, locks)


bugs.add(
    "count_passes_prepared_key",
    "a count passes a key that is written later under an older version",
    instead(Summarize, "footprint", lambda query: NO_KEYS),
)


@bugs.around(Participant, "_refusal")
def deletion_passes_prepared_key(refusal: Any, machine: Participant, wanted: LockSet) -> Any:
    """A range deletion passes a key that is about to exist."""
    # Let a range deletion look for locks only on keys that exist.
    while wanted.cleared:
        wanted.written.update(machine.store.keys(*wanted.cleared.pop()))
    return refusal(machine, wanted)


bugs.add(
    "snapshot_without_lock",
    "a snapshot reads the revisions without locking its range",
    instead(MarkRevision, "footprint", lambda command: NO_KEYS),
)
bugs.add(
    "reservation_ignored",
    "writers pass the reservations of older transactions",
    instead(Reservations, "_blocker", lambda table, write: None),
)
bugs.add(
    "reservation_never_lapses",
    "a dead client keeps its reservations",
    instead(Reservations, "_expire", lambda table, now_ms, replies: None),
)
bugs.add(
    "grant_shows_half_an_entry",
    "a grant carries values from the middle of an entry",
    instead(Replica, "peek", lambda replica, query: replica.machine.query(encode_query(query))),
)


@bugs.around(Reservations, "hold_back")
def commit_refused_unlogged(
    hold_back: Any, table: Reservations, checked: Any, body: bytes, caller: Caller, replies: list[Reply]
) -> Any:
    """A reservation refuses a resent Commit that was already applied."""
    # Refuse a Commit without consulting its session.
    if not isinstance(checked.body, Commit) or Priority in map(type, checked.body.part.operations):
        return hold_back(table, checked, body, caller, replies)
    replies.append(reply_with(caller, wire.OK, Vote("locked", (b"",))))
    return True


@bugs.around(reservations, "_refusal_of", scenario="resources")
def resource_commit_waits(refusal_of: Any, command: object, key: bytes) -> Any:
    """A commit waits for a reservation while its external resources hold locks."""
    return None if isinstance(command, Batch) else refusal_of(command, key)


@bugs.around(Reservations, "hold_back", scenario="resources")
def resource_commit_refused_unlogged(
    hold_back: Any, table: Reservations, checked: Any, body: bytes, caller: Caller, replies: list[Reply]
) -> Any:
    """A reservation refuses a resent commit with external resources that was already applied."""
    if not isinstance(reservations._refusal_of(checked.body, b""), Batch):
        return hold_back(table, checked, body, caller, replies)
    replies.append(reply_with(caller, wire.OK, BatchResult(False, (), 0)))
    return True
