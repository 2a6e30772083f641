"""Mutants of range validation, snapshots and reservations."""

from typing import Any

from msgspec.structs import replace

from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.replies import Caller, Reply, reply_with
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.transactions.commands import Commit, Vote
from aegis_replication._core.transactions.intents import Intent, Intents
from aegis_replication._core.transactions.participant import Participant
from aegis_replication._core.transactions.reservations import Reservations
from aegis_replication.simulation.mutants.mutant import Mutant, Patch, around, instead
from aegis_replication.state_machine.commands import CheckRange, MarkRevision, Priority, Summarize, encode_query
from aegis_replication.state_machine.footprints import LockSet
from aegis_replication.state_machine.key_value import KeyValueMachine
from aegis_replication.state_machine.message import NO_KEYS


def _ignore_range_key_count(check: Any, machine: KeyValueMachine, command: CheckRange) -> Any:
    """Compare only the newest version."""
    return check(machine, replace(command, count=machine.store.count(command.start, command.end)))


def _skip_range_locks(hold: Any, intents: Intents, intent: Intent, locks: LockSet) -> None:
    """Lock none of the ranges that were read."""
    locks.read_ranges = []
    hold(intents, intent, locks)


def _check_only_existing_keys(refusal: Any, machine: Participant, wanted: LockSet) -> Any:
    """Let a range deletion look for locks only on keys that exist."""
    while wanted.cleared:
        wanted.written.update(machine.store.keys(*wanted.cleared.pop()))
    return refusal(machine, wanted)


def _refuse_resent_commit(
    hold_back: Any, table: Reservations, checked: Any, body: bytes, caller: Caller, replies: list[Reply]
) -> Any:
    """Refuse a Commit without consulting its session."""
    if not isinstance(checked.body, Commit) or Priority in map(type, checked.body.part.operations):
        return hold_back(table, checked, body, caller, replies)
    replies.append(reply_with(caller, wire.OK, Vote("locked", (b"",))))
    return True


def _mutant(name: str, leaves_out: str, patch: Patch) -> Mutant:
    """Return a mutant of the scenario "ranges"."""
    return Mutant(name, leaves_out, (patch,), scenario="ranges")


RANGE_MUTANTS = (
    _mutant(
        "range_count_ignored",
        "a range check misses a key that has gone",
        around(KeyValueMachine, "_check_range", _ignore_range_key_count),
    ),
    _mutant("range_not_locked", "a range is validated, and not locked", around(Intents, "hold", _skip_range_locks)),
    _mutant(
        "count_passes_prepared_key",
        "a count passes a key that is written later under an older version",
        instead(Summarize, "footprint", lambda query: NO_KEYS),
    ),
    _mutant(
        "deletion_passes_prepared_key",
        "a range deletion passes a key that is about to exist",
        around(Participant, "_refusal", _check_only_existing_keys),
    ),
    _mutant(
        "snapshot_without_lock",
        "a snapshot reads the revisions without locking its range",
        instead(MarkRevision, "footprint", lambda command: NO_KEYS),
    ),
    _mutant(
        "reservation_ignored",
        "writers pass the reservations of older transactions",
        instead(Reservations, "_blocker", lambda table, write: None),
    ),
    _mutant(
        "reservation_never_lapses",
        "a dead client keeps its reservations",
        instead(Reservations, "_expire", lambda table, now_ms, replies: None),
    ),
    _mutant(
        "grant_shows_half_an_entry",
        "a grant carries values from the middle of an entry",
        instead(Replica, "peek", lambda replica, query: replica.machine.query(encode_query(query))),
    ),
    _mutant(
        "commit_refused_unlogged",
        "a reservation refuses a resent Commit that was already applied",
        around(Reservations, "hold_back", _refuse_resent_commit),
    ),
)
