"""The steps that acquire a lock, a slot of a semaphore, or the leadership of an election.

Safety rests on one key: the holder creates `holder/N` under its lease, and that key's version is its fencing token.
The keys under `waiting/` only provide fairness. Revoking the lease releases the slot or leaves the queue.

A semaphore's first holder also stores the number of slots, and whoever leaves last deletes it. Clients of earlier
releases store it beforehand and never delete it. Every acquisition checks the version of that key. A leftover key with
another number is deleted first.

If the holder of a lock knows its successor, it hands the lock over before it revokes its lease: under its own fence, it
writes `holder/0` with the successor's lease. The successor sees that in its watch, and writes nothing itself.

The first Read is unconfirmed. A write that takes a slot after it also checks that nobody waits.
"""

from collections.abc import Generator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from aegis_replication.errors import InvalidArgument
from aegis_replication.state_machine.commands import Batch, CheckRange, Condition, Delete, Put, Store, prefix_end
from aegis_replication.state_machine.coordination import LOCK_HOLDERS, LOCK_SLOTS, LOCK_WAITERS, Selection, WholeItem
from aegis_replication.state_machine.limits import REVISION_HIGHEST

SLOTS_MAX: Final = 10_000

_COLLISIONS_MAX: Final = 3
"""A contender queues after losing so many races for a slot. Otherwise, a whole crowd could race for each release."""

_ACCEPTS_HANDOFF: Final = b"+"
_HANDOFF_VALUE_BYTES_MAX: Final = 1_024
"""A waiter accepts a handoff by storing this prefix and its value. Large values would slow down every Read."""


class Read(NamedTuple):
    """Read the range of a lock's keys. Result: a list with the Selection of each page and shard.

    Unless `waiter` is None, the keys that a SelectLock returns for it are enough.
    """

    start: bytes
    end: bytes | None
    waiter: bytes | None
    is_confirmed: bool  # if not, the result may be stale

    @property
    def span(self) -> tuple[bytes, bytes | None]:
        """The start and the end."""
        return self.start, self.end


class Wait(NamedTuple):
    """Wait until a range has changed since the last Read. Returning early is harmless.

    Result: the first Change, or None.
    """

    start: bytes
    end: bytes | None


class Acquired(NamedTuple):
    """The result of an acquisition. The holder may send `handoff` only after it has stopped trusting its lease."""

    fence: Condition
    handoff: Batch | None


type _Steps[_Result] = Generator[Read | Wait | Batch, Any, _Result]


class _Seen(NamedTuple):
    """The keys of a lock as one Read has shown them to a contender."""

    pages: Sequence[Selection]
    items: Mapping[bytes, WholeItem]
    is_confirmed: bool
    free: bytes | None  # the slot to try
    ahead: bytes | None  # the waiter before the contender

    @property
    def is_one_page(self) -> bool:
        """Whether all keys are from the same moment."""
        return len(self.pages) <= 1

    @property
    def must_wait(self) -> bool:
        """Whether all slots are held, or an earlier waiter gets the next one."""
        return bool(self.ahead or not self.free)


# A burst of waiters on one semaphore costs about five times as much as on separate locks.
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
        self._holders, self._waiters, self._size = prefix + LOCK_HOLDERS, prefix + LOCK_WAITERS, prefix + LOCK_SLOTS

    def holder_key(self, slot: int) -> bytes:
        """Return the key that exists while `slot` is held."""
        return b"%b%d" % (self._holders, slot)

    def cleanup(self) -> Batch | None:
        """Return the batch that deletes a semaphore's number of slots if nobody uses it; None for a lock."""
        return None if self.slots == 1 else self._delete_size(b"%d" % self.slots)

    def _delete_size(self, value: bytes, waiter_count: int = 0) -> Batch:
        """Return the batch that deletes the number of slots if it is `value`, and only `waiter_count` use the name."""
        no_holders = CheckRange(0, 0, self._holders, prefix_end(self._holders), 0, 0)
        no_waiters = CheckRange(0, 0, self._waiters, prefix_end(self._waiters), waiter_count, REVISION_HIGHEST)
        return Batch((no_holders, no_waiters, Delete(self._size)), (Condition(self._size, value),))

    def acquire(
        self, lease: int, value: bytes, *, waits: bool, is_contended: bool = False, tried: set[bytes] | None = None
    ) -> _Steps[Acquired | None]:
        """Yield steps, each of which is sent its result, until a slot is acquired.

        Without `waits`, return None instead of queueing. If a step fails, the caller must revoke `lease`. If the
        lock `is_contended`, join the queue without reading it first. Concurrent acquisitions that share the set
        `tried` prefer different slots.
        """
        contender = _Contender(self, lease, value, waits, set() if tried is None else tried)
        if waits and is_contended and self.slots == 1:
            yield from contender.join_queue()
        while True:
            seen = yield from contender.read()
            if (holder := seen.items.get(self.holder_key(0))) and holder.lease == lease:  # it was handed over
                return self._acquired(self.holder_key(0), holder.version, contender.own, seen.pages)
            error, gives_up = self._slot_count_error(seen.items), seen.must_wait and not waits
            if not seen.is_confirmed and (error or gives_up or not seen.is_one_page):
                continue  # no write would validate this Read
            if error:
                yield self._delete_leftover_size(error, contender.own, seen)
            elif gives_up:
                return None
            elif acquired := (yield from contender.wait(seen) if seen.must_wait else contender.take(seen)):
                return acquired

    def _delete_leftover_size(self, error: InvalidArgument, own: bytes, seen: _Seen) -> Batch:
        """Return the batch that deletes the number of slots of users that have died. Raises `error` if any remain."""
        if not seen.is_one_page or self._is_used_by_others(own, seen.items):
            raise error
        return self._delete_size(seen.items[self._size].value, int(own in seen.items))

    def _take(self, store: Store, own: bytes, size: WholeItem | None) -> Batch:
        """Return the batch that takes a free slot and leaves the queue, if the number of slots is still `size`."""
        same_size = Condition(self._size, expect_version=size.version if size else 0)
        take = Batch((store, Delete(own)), (Condition(store.key, expect_version=0), same_size))
        if self.slots == 1 or size is not None:
            return take
        is_no_lock = Condition(self.holder_key(0), expect_version=0)
        return Batch((*take.operations, Put(self._size, b"%d" % self.slots)), (*take.conditions, is_no_lock))

    def _if_nobody_waits(self, take: Batch) -> Batch:
        """Return `take` with a last operation that fails unless the queue is empty."""
        is_empty = CheckRange(0, 0, self._waiters, prefix_end(self._waiters), 0, 0)
        return Batch((*take.operations, is_empty), take.conditions)

    def _free_slot(self, items: Mapping[bytes, WholeItem], first: int, tried: set[bytes]) -> bytes | None:
        """Return a free slot, if possible an untried one. Contenders rarely collide if `first` is random."""
        free = None
        for offset in range(self.slots):
            if (key := self.holder_key((first + offset) % self.slots)) not in items:
                if key not in tried:
                    return key
                free = free or key
        return free

    def _acquired(self, slot: bytes, token: int, own: bytes, pages: Sequence[Selection]) -> Acquired:
        """Return the fence, and the handoff to the first other waiter in `pages` if that waiter accepts one.

        Only a single page proves that this waiter stays the first, and that its lease exists in the slot's shard.
        """
        fence = Condition(slot, expect_version=token)
        queue = [
            (item.version, key, item) for key, item in pages[0].items if key.startswith(self._waiters) and key != own
        ]
        if len(pages) > 1 or not queue:
            return Acquired(fence, None)
        version, key, waiter = min(queue)
        if not waiter.lease or not waiter.value.startswith(_ACCEPTS_HANDOFF):
            return Acquired(fence, None)
        store = Store(slot, waiter.value.removeprefix(_ACCEPTS_HANDOFF), waiter.lease)
        return Acquired(fence, Batch((store, Delete(key)), (fence, Condition(key, expect_version=version))))

    def _waiter_before(self, own: bytes, items: Mapping[bytes, WholeItem]) -> bytes | None:
        """Return the key before `own` in the queue or, if `own` isn't queued, the last key."""
        queue = [(item.version, key) for key, item in items.items() if key.startswith(self._waiters)]
        if own in items:
            queue = [each for each in queue if each < (items[own].version, own)]
        return max(queue)[1] if queue else None

    def _is_used_by_others(self, own: bytes, items: Mapping[bytes, WholeItem]) -> bool:
        """Return whether there is a holder, or another waiter than `own`."""
        return any(key.startswith((self._holders, self._waiters)) for key in items if key != own)

    def _slot_count_error(self, items: Mapping[bytes, WholeItem]) -> InvalidArgument | None:
        """Return an error if the name is in use with another number of slots. A lock stores no number."""
        size = items.get(self._size)
        if size is None and self.slots > 1 and self.holder_key(0) in items:
            return InvalidArgument(f"{self.prefix!r} is held as a lock: give the semaphore another name")
        if size is not None and size.value != b"%d" % self.slots:
            return InvalidArgument(
                f"the semaphore has {size.value[:20].decode(errors='replace')} slots, not {self.slots}: give that "
                f"number, or wait until it has no holders and waiters, and its key {self._size!r} can be deleted"
            )
        return None


class _Contender:
    """The state of one `Recipe.acquire`, and its steps. A step that returns None is followed by another Read."""

    def __init__(self, recipe: Recipe, lease: int, value: bytes, waits: bool, tried: set[bytes]) -> None:
        self._recipe, self._lease, self._value, self._waits, self._tried = recipe, lease, value, waits, tried
        self.own = b"%b%016x" % (recipe._waiters, lease)  # its key in the queue
        self._has_read = self._was_queued = False
        self._collisions = 0

    def read(self) -> _Steps[_Seen]:
        """Read the keys. Only a first Read from outside the queue is unconfirmed."""
        recipe, is_confirmed = self._recipe, self._was_queued or self._has_read
        self._has_read = True
        waiter = self.own.removeprefix(recipe._waiters) if self._was_queued else b""
        pages: Sequence[Selection] = yield Read(recipe.prefix, prefix_end(recipe.prefix), waiter, is_confirmed)
        items = {key: item for page in pages for key, item in page.items}
        free = recipe._free_slot(items, self._lease % recipe.slots, self._tried)
        return _Seen(pages, items, is_confirmed, free, recipe._waiter_before(self.own, items))

    def join_queue(self) -> _Steps[None]:
        """Write the key in the queue."""
        accepts_handoff = self._recipe.slots == 1 and len(self._value) <= _HANDOFF_VALUE_BYTES_MAX
        self._was_queued = True
        yield Batch((Store(self.own, _ACCEPTS_HANDOFF + self._value if accepts_handoff else b"", self._lease),))

    def wait(self, seen: _Seen) -> _Steps[Acquired | None]:
        """Join the queue, or wait in it until the waiter ahead or a holder has gone."""
        recipe, ahead = self._recipe, seen.ahead
        if self.own not in seen.items:
            is_newcomer = not self._was_queued
            yield from self.join_queue()
            # A newcomer can't be first until `ahead` is gone. A waiter whose key vanished may hold the lock.
            if ahead and is_newcomer and seen.is_one_page:
                yield Wait(ahead, ahead + b"\0")
            return None
        change = yield Wait(ahead, ahead + b"\0") if ahead else Wait(recipe._holders, prefix_end(recipe._holders))
        if ahead or recipe.slots > 1:
            return None  # only a Read tells whose turn it is, and which slot is free
        slot = recipe.holder_key(0)
        if change is not None and change.key == slot and change._lease == self._lease:  # it was handed over
            return recipe._acquired(slot, change.version, self.own, seen.pages)
        return (yield from self.take(seen))

    def take(self, seen: _Seen) -> _Steps[Acquired | None]:
        """Try to take a slot. Join the queue after too many lost races."""
        recipe = self._recipe
        slot = seen.free or recipe.holder_key(0)  # the first waiter of a lock needs no Read to know which key is free
        self._tried.add(slot)
        take = recipe._take(Store(slot, self._value, self._lease), self.own, seen.items.get(recipe._size))
        if result := (yield take if seen.is_confirmed else recipe._if_nobody_waits(take)):
            return recipe._acquired(slot, result.results[0], self.own, seen.pages)
        self._collisions += 1
        if self._waits and self.own not in seen.items and self._collisions >= min(recipe.slots, _COLLISIONS_MAX):
            yield from self.join_queue()
        return None
