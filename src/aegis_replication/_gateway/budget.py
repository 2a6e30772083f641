"""The limit on the memory that the large responses of all calls take together."""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

SMALL_BYTES: Final = 64 * 1024
"""The size up to which a response never waits, and isn't counted."""

BUDGET_BYTES: Final = 128 * 1024 * 1024
"""The memory of all responses but the largest, from which on further ones wait."""

READ_SECONDS: Final = 5.0
"""How long a client may take to read its response, if unread responses fill the budget."""

_COPIES: Final = 4  # of a response until it is encoded: as items, as a message, as a dict and as JSON


class Budget:
    """The shares of the calls that have large responses. The largest is free, so that no single call fills it."""

    def __init__(self) -> None:
        self._sizes: dict[Share, int] = {}
        self._unread: dict[Share, tuple[float, Callable[[], None]]] = {}  # deadline and `disconnect`, oldest first
        self._queue = asyncio.Lock()  # of the calls that wait
        self._has_changed = asyncio.Event()

    @property
    def has_room(self) -> bool:
        """Whether a further call may take a share, without overtaking one that waits."""
        return not self._queue.locked() and not self._is_filled_by(self._sizes)

    async def wait_for_room(self) -> None:
        """Return when it is the caller's turn. A client that doesn't read delays that by READ_SECONDS at most."""
        async with self._queue:
            while self._is_filled_by(self._sizes):
                deadline = self._disconnect_overdue()
                self._has_changed.clear()
                if self._is_filled_by(self._sizes):
                    with suppress(TimeoutError):
                        async with asyncio.timeout_at(deadline):
                            await self._has_changed.wait()

    def __contains__(self, share: Share) -> bool:
        return share in self._sizes

    def count(self, share: Share, size_bytes: int) -> None:
        """Set the memory of a share."""
        self._sizes[share] = size_bytes
        self._has_changed.set()

    def count_unread(self, share: Share, size_bytes: int, disconnect: Callable[[], None]) -> None:
        """Set the memory of a share whose response now waits for its client."""
        self.count(share, size_bytes)
        self._unread[share] = asyncio.get_running_loop().time() + READ_SECONDS, disconnect
        self._disconnect_overdue()

    def release(self, share: Share) -> None:
        """Stop counting a share, if it is counted."""
        if self._sizes.pop(share, None) is not None:
            self._unread.pop(share, None)
            self._has_changed.set()

    def _disconnect_overdue(self) -> float | None:
        """While unread responses fill the budget, drop the oldest if it is overdue. Return when it will be, or None."""
        while self._is_filled_by(self._unread):
            share, (deadline, disconnect) = next(iter(self._unread.items()))
            if deadline > asyncio.get_running_loop().time():
                return deadline
            self.release(share)
            disconnect()
        return None

    def _is_filled_by(self, shares: Iterable[Share]) -> bool:
        """Return whether `shares` leave no room."""
        sizes = [self._sizes[each] for each in shares]
        return sum(sizes) - max(sizes, default=0) >= BUDGET_BYTES


class Share:
    """The part of the budget that one call holds, until `release`. A call that holds a part never waits again."""

    __slots__ = ("_budget",)

    def __init__(self, budget: Budget) -> None:
        self._budget = budget

    def try_take(self, size_bytes: int) -> bool:
        """Take the memory to make a response of this size, and return True, unless the call would have to wait."""
        if size_bytes <= SMALL_BYTES:
            self.release()
        elif self in self._budget or self._budget.has_room:
            self._budget.count(self, _COPIES * size_bytes)
        else:
            return False
        return True

    async def take(self, size_bytes: int) -> None:
        """Take the memory to make a response of this size, as soon as there is room."""
        if not self.try_take(size_bytes):
            await self._budget.wait_for_room()
            self._budget.count(self, _COPIES * size_bytes)

    def hold_until_read(self, size_bytes: int, disconnect: Callable[[], None]) -> None:
        """Hold only the memory of an encoded response. `disconnect` must free that, if the client is too slow."""
        self._budget.count_unread(self, size_bytes, disconnect)

    def release(self) -> None:
        """Give the memory back."""
        self._budget.release(self)
