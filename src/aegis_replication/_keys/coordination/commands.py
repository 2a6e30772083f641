"""The handlers of the commands that manage leases, expire keys and trim the history."""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import Any, Final

from msgspec.structs import replace

from aegis_replication._keys.coordination.items import OVERDUE_EXPIRES_MS
from aegis_replication._keys.coordination.state import NOT_TRACKED, TrackedState, TrackingMachine
from aegis_replication.state_machine.base import INVALID, Failure, Steps
from aegis_replication.state_machine.coordination import (
    DELETE,
    EXPIRY,
    Annul,
    Compact,
    Grant,
    Lease,
    LimitHistory,
    Renew,
    Revoke,
    Tick,
)

LEASES_MAX: Final = 100_000
EXPIRIES_PER_TICK: Final = 1_000
"""The most leases of a group, and the batch size of a Tick. Replicated state depends on both: never change them."""

_PAGE_KEYS: Final = 128  # the disk store reads their items without a pause


class TrackingCommands:
    """Applies commands to the tracked state of `machine`. While tracking is off, they are refused."""

    def __init__(self, machine: TrackingMachine) -> None:
        self._machine = machine

    def handlers(self) -> dict[type, Callable[[Any], Any]]:
        """Return the handler of each command."""
        methods: dict[type, Callable[[TrackedState, Any], Any]] = {
            Grant: self._grant_lease,
            Renew: self._renew_leases,
            Revoke: self._revoke_lease,
            Annul: self._annul_lease,
            Tick: self._tick,
            Compact: self._compact,
            LimitHistory: self._limit_history,
        }
        return {kind: partial(self._apply, method) for kind, method in methods.items()}

    def _apply(self, method: Callable[[TrackedState, Any], Any], command: Any) -> Any:
        """Call a handler with the tracked state, or refuse the command if there is none."""
        state = self._machine.tracked
        return NOT_TRACKED if state is None else method(state, command)

    def _grant_lease(self, state: TrackedState, command: Grant) -> bool | Failure:
        """Create a lease unless its id is in use."""
        leases = state.leases
        if leases.get(command.id):
            return False
        if len(leases) >= LEASES_MAX:
            return Failure(INVALID, f"the group has its limit of {LEASES_MAX:,} leases: share leases, or use a ttl")
        leases.put(Lease(command.id, command.ttl_ms, leases.clock_ms + command.ttl_ms, command.owner))
        state.expiring_total += 1
        return True

    def _renew_leases(self, state: TrackedState, command: Renew) -> Steps:
        """Restart the ttl of each lease that exists, and return the ttls."""
        leases, ttls = state.leases, []
        for id in command.ids:
            if lease := leases.get(id, command.owner):
                leases.put(replace(lease, deadline_ms=leases.clock_ms + lease.ttl_ms))
            ttls.append(lease.ttl_ms if lease else 0)
        yield len(ttls)
        return ttls

    def _revoke_lease(self, state: TrackedState, command: Revoke) -> Steps:
        """End a lease or remove its mark, and return whether the lease existed."""
        if state.leases.get_mark(command.id, command.owner):
            state.leases.remove(command.id)
        if state.leases.get(command.id, command.owner) is None:
            return False
        yield from self._end_lease(state, command.id, DELETE)
        return True

    def _annul_lease(self, state: TrackedState, command: Annul) -> Steps:
        """End a lease and leave its mark, and return whether the lease existed."""
        if (lease := state.leases.get(command.id, command.owner)) is None:
            return False
        yield from self._end_lease(state, command.id, DELETE)
        state.leases.put(replace(lease, ttl_ms=0))
        return True

    def _tick(self, state: TrackedState, command: Tick) -> Steps:
        """Advance the lease clock, then expire the leases and keys that are due until the batch is full."""
        machine, leases, budget = self._machine, state.leases, EXPIRIES_PER_TICK
        if command.term != machine.term:
            return
        leases.clock_ms = max(leases.clock_ms, command.lease_clock_ms)
        while budget > 0 and (lease := leases.next_to_expire()) and lease.deadline_ms <= leases.clock_ms:
            budget -= max((yield from self._end_lease(state, lease.id, EXPIRY)), 1)
        keys: list[bytes] = []
        has_locked = False
        for key in state.due_keys(machine.now_ms):
            if len(keys) >= budget:
                break
            if machine.is_key_locked(key):
                has_locked = True
            else:
                keys.append(key)
            yield 1
        state.is_expiry_blocked = has_locked and len(keys) < budget
        yield from machine.remove_keys(keys, EXPIRY)

    def _end_lease(self, state: TrackedState, id: int, cause: int) -> Steps:
        """Remove a lease, delete its unlocked keys in one revision and mark the others as due. Return the key count."""
        machine = self._machine
        state.leases.remove(id)
        count = 0
        for key in _keys_in_pages(state, id):
            if machine.is_key_locked(key):
                item = machine.store.get(key)
                assert item is not None, f"the index of lease {id} lists an absent key"
                assert len(item) == 6, f"the index of lease {id} lists a key without a lease"
                overdue = (*item[:4], 0, OVERDUE_EXPIRES_MS)
                state.reindex(key, machine.store.put(key, overdue), overdue)
            count += 1
            yield 1
        if count:
            yield from machine.remove_keys(_keys_in_pages(state, id), cause)  # the locked keys have left the lease
        return count

    def _compact(self, state: TrackedState, command: Compact) -> Steps | Failure:
        """Discard the history up to a revision that has been reached."""
        if command.revision > (current := self._machine.revision):
            return Failure(INVALID, f"revision {command.revision} is in the future: give at most {current}")
        return state.history.compact(command.revision)

    def _limit_history(self, state: TrackedState, command: LimitHistory) -> Steps:
        """Change the limits of the history, and trim it. A lower limit also applies to what a merge has added."""
        history = state.history
        if 0 < command.rows_max < history.rows_max or 0 < command.bytes_max < history.bytes_max:
            history.allowance_rows = history.allowance_bytes = 0
        history.rows_max = command.rows_max or history.rows_max
        history.bytes_max = command.bytes_max or history.bytes_max
        return history.compact()


def _keys_in_pages(state: TrackedState, lease: int) -> Iterator[bytes]:
    """Yield the keys of a lease in order. Unlike `keys_of_lease`, this allows writes to the keys already yielded."""
    start = b""
    while True:
        yield from (keys := list(islice(state.keys_of_lease(lease, start), _PAGE_KEYS)))
        if len(keys) < _PAGE_KEYS:
            return
        start = keys[-1] + b"\0"
