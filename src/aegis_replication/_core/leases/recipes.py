"""The steps that acquire a lock, a slot of a semaphore, or the leadership of an election.

Safety rests on one key: the holder creates `holder/N` under its lease, and that key's version is its fencing token.
The keys under `waiting/` only provide fairness. Revoking the lease releases the slot or leaves the queue.
"""

from collections.abc import Generator, Mapping
from typing import Any, Final, NamedTuple

from aegis_replication.errors import InvalidArgument
from aegis_replication.state_machine.commands import Batch, Condition, Delete, Put, Store, prefix_end
from aegis_replication.state_machine.coordination import WholeItem

SLOTS_MAX: Final = 10_000


class Read(NamedTuple):
    """Read a range linearizably. Result: a mapping from key to WholeItem."""

    start: bytes
    end: bytes | None


class Wait(NamedTuple):
    """Wait until a range has changed since the last Read. Returning early is harmless."""

    start: bytes
    end: bytes | None


class Recipe:
    """The keys of one lock, semaphore or election."""

    __slots__ = ("_holders", "_size", "_waiters", "prefix", "slots")

    def __init__(self, root: bytes, name: bytes, slots: int = 1) -> None:
        if not name or b"}" in name:
            raise InvalidArgument(f"name = {name[:60]!r}: give at least one character, and no closing brace")
        if not 1 <= slots <= SLOTS_MAX:
            raise InvalidArgument(f"slots = {slots}: give 1 to {SLOTS_MAX:,}")
        self.slots = slots
        self.prefix = prefix = b"%b/{%b}/" % (root.removesuffix(b"/"), name)  # the hash tag selects one shard
        self._holders, self._waiters, self._size = prefix + b"holder/", prefix + b"waiting/", prefix + b"slots"

    def holder_key(self, slot: int) -> bytes:
        """Return the key that exists while `slot` is held."""
        return b"%b%d" % (self._holders, slot)

    def acquire(
        self, lease: int, value: bytes, *, waits: bool
    ) -> Generator[Read | Wait | Batch, Any, Condition | None]:
        """Yield steps, each of which is sent its result, and return the fence.

        Without `waits`, return None instead of queueing. If a step fails, the caller must revoke `lease`.
        """
        own = b"%b%016x" % (self._waiters, lease)
        while True:
            items: Mapping[bytes, WholeItem] = yield Read(self.prefix, prefix_end(self.prefix))
            self._check_size(items)
            size = items.get(self._size)
            same_size = Condition(self._size, expect_version=size.version if size else 0)
            free = next((key for key in map(self.holder_key, range(self.slots)) if key not in items), None)
            ahead = self._waiter_before(own, items)
            if self.slots > 1 and size is None:
                unlocked = Condition(self.holder_key(0), expect_version=0)
                yield Batch((Put(self._size, b"%d" % self.slots),), (same_size, unlocked))
                continue
            if ahead or not free:
                if not waits:
                    return None
                if own not in items:
                    yield Batch((Store(own, b"", lease),))
                    continue
                yield Wait(ahead, ahead + b"\0") if ahead else Wait(self._holders, prefix_end(self._holders))
                if ahead or self.slots > 1:
                    continue
            slot = free or self.holder_key(0)  # the first waiter of a lock needs no Read to know which key is free
            is_free = Condition(slot, expect_version=0)
            if result := (yield Batch((Store(slot, value, lease), Delete(own)), (is_free, same_size))):
                return Condition(slot, expect_version=result.results[0])

    def _waiter_before(self, own: bytes, items: Mapping[bytes, WholeItem]) -> bytes | None:
        """Return the key before `own` in the queue or, if `own` isn't queued, the last key."""
        queue = [(item.version, key) for key, item in items.items() if key.startswith(self._waiters)]
        if own in items:
            queue = [each for each in queue if each < (items[own].version, own)]
        return max(queue)[1] if queue else None

    def _check_size(self, items: Mapping[bytes, WholeItem]) -> None:
        """Raise InvalidArgument if the name is in use with another number of slots. A lock stores no number."""
        size = items.get(self._size)
        if size is None and self.slots > 1 and self.holder_key(0) in items:
            raise InvalidArgument(f"{self.prefix!r} is held as a lock: give the semaphore another name")
        if size is not None and size.value != b"%d" % self.slots:
            raise InvalidArgument(
                f"the semaphore has {size.value[:20].decode(errors='replace')} slots, not {self.slots}: give that "
                f"number, or delete the key {self._size!r} while no slot is held"
            )
