"""Mutants of two-phase commit: locking, deciding and resolving."""

from collections.abc import Iterator
from typing import Any

from aegis_replication._core.sharding import admission
from aegis_replication._core.sharding.resolver import Resolver
from aegis_replication._core.transactions import resolution
from aegis_replication._core.transactions.commands import IGNORING_LOCKS, Commit, Decide, Forget, Prepare, place_of
from aegis_replication._core.transactions.coordinator import Coordinator
from aegis_replication._core.transactions.intents import Intent, Intents
from aegis_replication._core.transactions.lock_waits import LockWaits, Waiter
from aegis_replication._core.transactions.participant import Participant
from aegis_replication.log import Entry
from aegis_replication.simulation.mutants.mutant import Mutant, Patch, around, instead
from aegis_replication.simulation.shards.transaction_clients import ScriptedClient
from aegis_replication.simulation.workload import Pending
from aegis_replication.state_machine._user.member_programs import MemberPrograms
from aegis_replication.state_machine.base import Steps
from aegis_replication.state_machine.footprints import LockSet
from aegis_replication.state_machine.key_value import KeyValueMachine
from aegis_replication.state_machine.message import Footprint
from aegis_replication.state_machine.sessions import WINDOW, SessionMachine


def _skip_read_locks(hold: Any, intents: Intents, intent: Intent, locks: LockSet) -> None:
    """Lock none of the keys that were only read."""
    locks.read = set()
    hold(intents, intent, locks)


def _write_past_read_locks(may_block: Any, intents: Intents, footprint: Footprint) -> Any:
    """Let a plain write pass shared locks."""
    readers, intents._readers = intents._readers, {}
    result, intents._readers = may_block(intents, footprint), readers
    return result


def _scan_past_prepared_inserts(refusal: Any, machine: Participant, wanted: LockSet) -> Any:
    """Let a scan look for locks only on keys that exist."""
    for start, end in wanted.read_ranges:
        wanted.read.update(machine.store.keys(start, end))
    wanted.read_ranges = []
    return refusal(machine, wanted)


def _commit_ignoring_locks(commit: Any, machine: Participant, command: Commit) -> Steps:
    """Commit as if nothing were prepared."""
    prepared, machine.intents.prepared = machine.intents.prepared, {}
    result = yield from commit(machine, command)
    machine.intents.prepared = prepared
    return result


def _close_in_window(close: Any, machine: SessionMachine, name: bytes, sequence: int, result: Any) -> None:
    """Leave a sequence above the window open."""
    if name in machine._sessions and sequence < machine._sessions[name].floor + WINDOW:
        close(machine, name, sequence, result)


def _abort_if_session_forgot(apply_in_steps: Any, machine: SessionMachine, entry: Entry) -> Steps:
    """Answer "not committed" when the session no longer remembers the Commit."""
    results = yield from apply_in_steps(machine, entry)
    for (_, _, _, body), result in zip(machine._decode(entry), results, strict=True):
        for position, (transaction, _) in enumerate(body.items if isinstance(body, Decide) else ()):
            _, name, sequence = place_of(transaction)
            result[position] &= name in machine._sessions and sequence in machine._sessions[name].results
    return results


def _end_with_abort(end: Any, coordinator: Coordinator) -> list[resolution.Step]:
    """Tell the shards "aborted" instead of asking the primary shard."""
    return [
        resolution.resolve_step(*step.item, is_committed=False) if step.kind is Decide else step
        for step in end(coordinator)
    ]


def _drop_commit_record_early(machine: Participant, command: Forget) -> None:
    """Drop a record as soon as one shard was told."""
    for transaction, _ in command.items:
        machine.intents.records.pop(transaction, None)


def _reapply_retried_prepare(decode: Any, machine: SessionMachine, entry: Entry) -> Any:
    """Carry out a Prepare each time it comes."""
    commands = decode(machine, entry)
    for name, sequence, _, body in commands:
        if isinstance(body, Prepare) and name in machine._sessions:
            machine._sessions[name].results.pop(sequence, None)
    return commands


def _snapshot_without_intents(machine: Participant) -> Iterator[bytes]:
    """Return a snapshot without the unresolved transactions."""
    return KeyValueMachine.freeze(machine)


def _wake_reads_early(take_ready: Any, waits: LockWaits, replies: Any) -> list[Waiter]:
    """Answer all waiting reads as soon as any lock is released."""
    if waits._releases != waits.intents.releases:
        for waiter in waits.waiters:
            if waiter.is_read:
                waiter.body, waiter.locks, waiter.holder = IGNORING_LOCKS + waiter.body, LockSet(), None
    return list(take_ready(waits, replies))


def _commit_in_new_session(give_up: Any, teller: ScriptedClient, waiting: Pending) -> None:
    """Send a Commit again in a new session when its own session has expired."""
    shard, body = waiting.asked.group, waiting.asked.body
    if isinstance(body, Commit) and teller.sessions.get(shard) is not waiting.session:
        teller._awaited_requests.add(teller._send_request(shard, body))
    give_up(teller, waiting)


def _mutant(name: str, leaves_out: str, *patches: Patch) -> Mutant:
    """Return a mutant whose runs have transactions."""
    return Mutant(name, leaves_out, patches, transactions=True)


TRANSACTION_MUTANTS = (
    _mutant(
        "reads_not_locked",
        "what a transaction read is validated, and not locked",
        around(Intents, "hold", _skip_read_locks),
    ),
    _mutant(
        "write_overlooks_read_lock",
        "a plain write changes a key that a prepared transaction has read",
        around(Intents, "may_block", _write_past_read_locks),
    ),
    _mutant(
        "read_overlooks_lock",
        "a read shows a key that a prepared transaction writes",
        around(
            Participant,
            "query",
            lambda ask, machine, query: ask(machine, IGNORING_LOCKS + query.removeprefix(IGNORING_LOCKS)),
        ),
    ),
    _mutant(
        "scan_misses_key_to_come",
        "a scan passes a key that a prepared transaction creates",
        around(Participant, "_refusal", _scan_past_prepared_inserts),
    ),
    _mutant(
        "anchor_overlooks_locks",
        "the primary shard commits over the locks of others",
        around(Participant, "_commit", _commit_ignoring_locks),
    ),
    _mutant(
        "sequence_not_closed",
        "a transaction without a record counts as aborted, and may still commit",
        instead(SessionMachine, "close_sequence", lambda machine, name, sequence, result: None),
    ),
    _mutant(
        "record_not_consulted",
        "a transaction counts as aborted once its session has forgotten the commit",
        around(SessionMachine, "apply_in_steps", _abort_if_session_forgot),
    ),
    _mutant(
        "closed_only_in_window",
        "a sequence above its session's window counts as closed",
        around(SessionMachine, "close_sequence", _close_in_window),
    ),
    _mutant(
        "commit_in_new_session",
        "a commit whose session has expired is sent again in a new one, and the primary shard accepts it",
        around(ScriptedClient, "_give_up", _commit_in_new_session),
        instead(admission, "_check_transaction", lambda *arguments: None),
    ),
    _mutant(
        "older_member_not_checked",
        "a leader logs two-phase commit although a member's program can't read it",
        instead(MemberPrograms, "complete", lambda programs, command: command),
    ),
    _mutant(
        "silence_is_abort", "a commit without an answer counts as aborted", around(Coordinator, "end", _end_with_abort)
    ),
    _mutant(
        "record_dropped_early",
        "the record of a commit goes before all shards were told",
        instead(Participant, "_forget", _drop_commit_record_early),
    ),
    _mutant(
        "prepared_twice",
        "a Prepare that comes again is carried out again",
        around(SessionMachine, "_decode", _reapply_retried_prepare),
    ),
    _mutant(
        "intents_not_in_snapshot",
        "prepared transactions and records are not in the snapshot",
        instead(Participant, "freeze", _snapshot_without_intents),
    ),
    _mutant(
        "read_woken_early",
        "a read that waited is answered from before its lock went",
        around(LockWaits, "take_ready", _wake_reads_early),
    ),
    _mutant(
        "leaders_settle_nothing",
        "what a dead client has prepared stays locked",
        instead(Resolver, "_send", lambda settler, steps, effects: None),
    ),
)
