"""Mutants of two-phase commit: locking, deciding and resolving."""

from collections.abc import Iterator
from typing import Any

from aegis_replication._classes.member_programs import MemberPrograms
from aegis_replication._core.assembly.resolver import Resolver
from aegis_replication._core.consensus.raft import Raft
from aegis_replication._core.sharding import admission, move_targets
from aegis_replication._core.transactions import resolution
from aegis_replication._core.transactions.commands import IGNORING_LOCKS, Commit, Decide, Forget, Prepare, place_of
from aegis_replication._core.transactions.coordinator import Coordinator
from aegis_replication._core.transactions.intents import Intent, Intents
from aegis_replication._core.transactions.lock_waits import LockWaits, Waiter
from aegis_replication._core.transactions.participant import Deciding, Participant
from aegis_replication._keys.footprints import LockSet
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.log import Entry
from aegis_replication.simulation.mutants.mutant import MutantGroup, around, instead, replaced
from aegis_replication.simulation.shards.transaction_clients import ScriptedClient
from aegis_replication.simulation.workload import Pending
from aegis_replication.state_machine.base import Steps
from aegis_replication.state_machine.message import Footprint
from aegis_replication.state_machine.sessions import WINDOW, SessionMachine

bugs = MutantGroup(transactions=True)


@bugs.around(Intents, "hold")
def reads_not_locked(hold: Any, intents: Intents, intent: Intent, locks: LockSet) -> None:
    """A shard validates the keys that a transaction has read, but does not lock them."""
    locks.read = set()
    hold(intents, intent, locks)


@bugs.around(Intents, "may_block")
def write_overlooks_read_lock(may_block: Any, intents: Intents, footprint: Footprint) -> Any:
    """A plain write changes a key that a prepared transaction has read."""
    with replaced(intents, "_readers", {}):
        return may_block(intents, footprint)


bugs.add(
    "read_overlooks_lock",
    "a read shows a key that a prepared transaction writes",
    around(
        Participant,
        "query",
        lambda ask, machine, query: ask(machine, IGNORING_LOCKS + query.removeprefix(IGNORING_LOCKS)),
    ),
)


@bugs.around(Participant, "_refusal")
def scan_misses_key_to_come(refusal: Any, machine: Participant, wanted: LockSet) -> Any:
    """A scan passes a key that a prepared transaction creates."""
    # Let a scan look for locks only on keys that exist.
    for start, end in wanted.read_ranges:
        wanted.read.update(machine.store.keys(start, end))
    wanted.read_ranges = []
    return refusal(machine, wanted)


@bugs.around(Participant, "_commit")
def anchor_overlooks_locks(commit: Any, machine: Participant, command: Commit) -> Steps:
    """The primary shard commits over the locks of others."""
    with replaced(machine.intents, "prepared", {}):
        return (yield from commit(machine, command))


bugs.add(
    "sequence_not_closed",
    "a transaction without a record counts as aborted, and may still commit",
    instead(SessionMachine, "close_sequence", lambda machine, name, sequence, result: None),
)


@bugs.around(SessionMachine, "close_sequence")
def closed_only_in_window(close: Any, machine: SessionMachine, name: bytes, sequence: int, result: Any) -> None:
    """A sequence above its session's window counts as closed."""
    if name in machine._sessions and sequence < machine._sessions[name].floor + WINDOW:
        close(machine, name, sequence, result)


@bugs.around(SessionMachine, "apply_in_steps")
def record_not_consulted(apply_in_steps: Any, machine: SessionMachine, entry: Entry) -> Steps:
    """A transaction counts as aborted once its session has forgotten the commit."""
    results = yield from apply_in_steps(machine, entry)
    for (_, _, _, body), result in zip(machine._decode(entry), results, strict=True):
        for position, (transaction, _) in enumerate(body.items if isinstance(body, Decide) else ()):
            _, name, sequence = place_of(transaction)
            result[position] &= name in machine._sessions and sequence in machine._sessions[name].results
    return results


@bugs.around(Coordinator, "end")
def silence_is_abort(end: Any, coordinator: Coordinator) -> list[resolution.Step]:
    """A commit without an answer counts as aborted."""
    # Tell the shards "aborted" instead of asking the primary shard.
    return [
        resolution.resolve_step(*step.item, is_committed=False) if step.kind is Decide else step
        for step in end(coordinator)
    ]


@bugs.instead(Deciding, "_forget")
def record_dropped_early(machine: Participant, command: Forget) -> None:
    """The record of a commit goes before all shards were told."""
    for transaction, _ in command.items:
        machine.intents.records.pop(transaction, None)


@bugs.around(SessionMachine, "_decode")
def prepared_twice(decode: Any, machine: SessionMachine, entry: Entry) -> Any:
    """A Prepare that comes again is carried out again."""
    commands = decode(machine, entry)
    for name, sequence, _, body in commands:
        if isinstance(body, Prepare) and name in machine._sessions:
            machine._sessions[name].results.pop(sequence, None)
    return commands


@bugs.instead(Participant, "freeze")
def intents_not_in_snapshot(machine: Participant) -> Iterator[bytes]:
    """Prepared transactions and records are not in the snapshot."""
    return KeyValueMachine.freeze(machine)


@bugs.around(LockWaits, "take_ready")
def read_woken_early(take_ready: Any, waits: LockWaits, replies: Any) -> list[Waiter]:
    """A read that waited is answered from before its lock went."""
    # Answer all waiting reads as soon as any lock is released.
    if waits._releases != waits.intents.releases:
        for waiter in waits.waiters:
            if waiter.is_read:
                waiter.body, waiter.locks, waiter.holder = IGNORING_LOCKS + waiter.body, LockSet(), None
    return list(take_ready(waits, replies))


bugs.add(
    "leaders_settle_nothing",
    "what a dead client has prepared stays locked",
    instead(Resolver, "_send", lambda settler, steps, effects: None),
)


@bugs.around(ScriptedClient, "_give_up", also=instead(admission, "_check_transaction", lambda *arguments: None))
def commit_in_new_session(give_up: Any, teller: ScriptedClient, waiting: Pending) -> None:
    """A commit whose session has expired is sent again in a new one, and the primary shard accepts it."""
    shard, body = waiting.asked.group, waiting.asked.body
    if isinstance(body, Commit) and teller.sessions.get(shard) is not waiting.session:
        teller._awaited_requests.add(teller._send_request(shard, body))
    give_up(teller, waiting)


bugs.add(
    "older_member_not_checked",
    "a leader logs two-phase commit although a member's program can't read it",
    instead(MemberPrograms, "complete", lambda programs, command: command),
)
bugs.add(
    "older_move_target_not_checked",
    "a shard that has logged two-phase commit moves to a node that can't read it",
    instead(move_targets, "find_missing", lambda replica, target: ""),
)
bugs.add(
    "shard_format_ahead_of_cluster",
    "a shard switches to an entry format that only its own members support",
    instead(Raft, "limit_format", lambda raft, format_limit: None),
)
