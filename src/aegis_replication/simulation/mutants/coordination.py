"""Mutants of watches, expiry, leases and locks."""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from aegis_replication._core.coordination.client.recipes import Acquired, Recipe
from aegis_replication._core.coordination.client.validity import Validity
from aegis_replication._core.coordination.server.lease_clock import LeaseClock
from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.reads import Reads
from aegis_replication._core.replica.ticking import Ticker
from aegis_replication._core.transactions.participant import Participant
from aegis_replication.simulation.mutants.mutant import Mutant, Patch, around, instead
from aegis_replication.state_machine._coordination.commands import TrackingCommands
from aegis_replication.state_machine._coordination.history import History
from aegis_replication.state_machine._coordination.items import expiry_of
from aegis_replication.state_machine._coordination.queries import TrackingQueries
from aegis_replication.state_machine._coordination.state import TrackedState
from aegis_replication.state_machine._coordination.trimmed import Trimmed
from aegis_replication.state_machine.base import LEASE_NOT_FOUND, Failure, Steps
from aegis_replication.state_machine.commands import Store, encode_query
from aegis_replication.state_machine.coordination import DELETE, Changes, Renew, Tick
from aegis_replication.state_machine.footprints import LockSet
from aegis_replication.state_machine.key_value import KeyValueMachine
from aegis_replication.state_machine.message import Footprint

_POLL_PREFIX = encode_query(Changes(b"", None, 1))[:2]  # the length of the array, and the tag


def _publish_at_reserved_version(publish: Any, machine: KeyValueMachine, writes: Any, cause: int) -> Steps:
    """Record the rows of a resolved transaction under its reserved version."""
    if machine.tracked is None or not writes.is_decided:
        yield from publish(machine, writes, cause)
    else:
        yield from machine.tracked.record_changes(writes.version, writes.changes, cause)


def _record_rolled_back_writes(roll_back: Any, machine: KeyValueMachine, changes: list[Any]) -> Any:
    """Append the rows of writes that are rolled back."""
    for position, (key, before, after) in enumerate(changes if machine.tracked else ()):
        assert machine.tracked is not None, "tracking has ended"
        machine.tracked.history.append((machine.revision, position, key, before, after, 0 if after else DELETE))
    return roll_back(machine, changes)


def _drop_history_on_split(extract: Any, history: History, is_moved: Callable[[bytes], bool]) -> Steps:
    """Remove the rows of the keys that leave, and hand none on."""
    yield from extract(history, is_moved)
    return []


def _expire_by_wall_clock(tick: Any, commands: TrackingCommands, state: TrackedState, command: Tick) -> Any:
    """Take the lease clock from the entry's stamp."""
    return tick(commands, state, replace(command, lease_clock_ms=commands._machine.now_ms))


def _keep_deadline(reindex: Any, state: TrackedState, key: bytes, before: Any, after: Any) -> None:
    """Leave a key in the index of deadlines when a plain put replaces it."""
    if after is None or any(expiry_of(after)) or not expiry_of(before)[1]:
        reindex(state, key, before, after)


def _ignore_shared_locks(machine: Participant, key: bytes) -> bool:
    """Return whether a transaction writes `key`."""
    return machine.intents.holder(LockSet(Footprint(read=(key,)))) is not None


def _refuse_committed_lease_write(store: Any, machine: KeyValueMachine, command: Store) -> Any:
    """Refuse a write under an ended lease, even in a transaction that has committed."""
    if machine.tracked and command.lease and not machine.tracked.leases.get(command.lease):
        return Failure(LEASE_NOT_FOUND, "the lease has ended")
    return store(machine, command)


def _poll_at_any_age(add: Any, reads: Reads, kind: int, body: bytes, *rest: Any) -> None:
    """Remove the staleness bound of each poll."""
    if kind == wire.READ and (query := bytes(wire.decode_read(body)[1])).startswith(_POLL_PREFIX):
        body = wire.encode_read(wire.ANY_AGE_MS, query)
    add(reads, kind, body, *rest)


def _hand_over_without_fence(acquired: Any, *arguments: Any) -> Acquired:
    """Remove the holder's fence from its handoff."""
    fence, handoff = acquired(*arguments)
    return Acquired(fence, handoff and replace(handoff, conditions=handoff.conditions[1:]))


def _mutant(name: str, leaves_out: str, patch: Patch, *, needs_shards: bool = False) -> Mutant:
    """Return a mutant of one of the coordination scenarios."""
    return Mutant(name, leaves_out, (patch,), scenario="coordination-shards" if needs_shards else "coordination")


COORDINATION_MUTANTS = (
    _mutant(
        "rows_under_reserved_version",
        "a resolved transaction enters the history under its reserved version",
        around(KeyValueMachine, "_publish_changes", _publish_at_reserved_version),
        needs_shards=True,
    ),
    _mutant(
        "trial_leaves_rows",
        "the trial of a Prepare leaves rows in the history",
        around(KeyValueMachine, "_roll_back", _record_rolled_back_writes),
        needs_shards=True,
    ),
    _mutant(
        "split_drops_history",
        "a shard that is split off has no history",
        around(History, "extract_moved_rows", _drop_history_on_split),
        needs_shards=True,
    ),
    _mutant(
        "lost_rows_leave_no_trace",
        "a watch skips the trimmed changes of its own range",
        instead(Trimmed, "lose", lambda trimmed, row: None),
    ),
    _mutant(
        "floor_ends_all_watches",
        "a watch below the floor is refused although its range has lost nothing",
        instead(Trimmed, "has_lost", lambda trimmed, start, end, revision: True),
    ),
    _mutant(
        "later_pages_read_the_present",
        "the initial keys are read at the current revision",
        instead(
            TrackingQueries, "_items_at", lambda queries, state, start, end, _: queries._machine.store.items(start, end)
        ),
    ),
    _mutant(
        "leases_go_by_stamps",
        "leases expire by the leader's wall clock",
        around(TrackingCommands, "_tick", _expire_by_wall_clock),
    ),
    _mutant(
        "no_tick_before_renew",
        "a renewal counts from the last Tick",
        around(
            Ticker, "admit", lambda admit, ticker, command: None if type(command) is Renew else admit(ticker, command)
        ),
    ),
    _mutant(
        "trust_counted_from_reply",
        "a client trusts a lease from the time of the reply",
        around(
            Validity, "on_acknowledged", lambda record, lease, shard, _, now_ms: record(lease, shard, now_ms, now_ms)
        ),
    ),
    _mutant(
        "new_leader_restarts_ttls",
        "each leader counts the lease clock from zero",
        around(
            LeaseClock,
            "__init__",
            lambda init, clock, term, _, now_ms, **limits: init(clock, term, 0, now_ms, **limits),
        ),
    ),
    _mutant("put_keeps_old_deadline", "a plain put keeps a key's ttl", around(TrackedState, "reindex", _keep_deadline)),
    _mutant(
        "expiry_ignores_shared_lock",
        "the key of a fence expires while a prepared transaction relies on it",
        instead(Participant, "is_key_locked", _ignore_shared_locks),
        needs_shards=True,
    ),
    _mutant(
        "resolve_checks_lease",
        "a shard drops its part of a committed transaction if a lease has ended",
        around(KeyValueMachine, "_store", _refuse_committed_lease_write),
        needs_shards=True,
    ),
    _mutant("polls_accept_any_age", "a stale replica answers polls", around(Reads, "add", _poll_at_any_age)),
    _mutant(
        "late_poll_stays_parked",
        "a poll that a stalled replica has accepted by an old time stays parked",
        instead(Reads, "confirm_late", lambda reads, queries: reads.confirm_by_round(queries)),
    ),
    _mutant(
        "handoff_without_fence",
        "a holder that has lost its lock still hands it over",
        around(Recipe, "_acquired", _hand_over_without_fence),
    ),
)
