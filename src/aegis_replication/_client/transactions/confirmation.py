"""Deferred confirmation of a transaction's reads. docs/internals/why-it-is-safe.md has the argument."""

from collections.abc import Awaitable, Callable, Container
from typing import Final

from aegis_replication.errors import Conflict, DeadlineExceeded, Overloaded, Unavailable
from aegis_replication.state_machine.commands import KeyValue

CONFIRM_SECONDS_MIN: Final = 1.0
"""The least time for repeating a read, so that a function that outlasts its timeout still gets its own outcome."""

_REQUEST_BYTES_MAX: Final = 1024 * 1024  # of the keys in one request

Reread = Callable[[list[bytes]], Awaitable[list[KeyValue | None]]]


class ReadChanged(Conflict):
    """An attempt that writes nothing has used an unconfirmed value that isn't the current one."""


class Confirmation:
    """Checks that the values in `read`, which one attempt fills, didn't come from a replaced leader."""

    __slots__ = ("_changed_key", "_read", "is_deferred", "is_due", "loop", "repeated")

    def __init__(self, read: dict[bytes, KeyValue | None], earlier: "Confirmation | None") -> None:
        self.is_deferred: bool = earlier is not None and earlier.is_deferred  # whether further reads may be unconfirmed
        self.is_due = False  # whether any value is unconfirmed
        self.loop: object = earlier and earlier.loop  # the event loop of the reads
        self.repeated: Container[bytes] = ()  # the keys of the previous attempt, if its confirmation has failed
        self._read = read
        self._changed_key: bytes | None = None

    async def confirm(self, reread: Reread) -> None:
        """Repeat unconfirmed reads that no commit has validated. Raises ReadChanged if a key has another version."""
        if self.is_due:
            key = await self._first_changed_key(reread)
            if self.is_due:  # otherwise another task was faster, and may have written since
                self.is_due, self._changed_key = False, key
        if self._changed_key is not None:
            raise ReadChanged(self._changed_key)

    async def may_have_caused(self, error: Exception, reread: Reread) -> bool:
        """Return whether unconfirmed reads may have caused `error`. Raises if the cluster can't tell."""
        if isinstance(error, Conflict | DeadlineExceeded | Overloaded | Unavailable):
            return isinstance(error, ReadChanged)
        try:
            await self.confirm(reread)
        except ReadChanged:
            return True
        return False

    async def _first_changed_key(self, reread: Reread) -> bytes | None:
        """Read the keys again, and return the first that has changed, or None."""
        read = self._read.copy()
        names = [*read]
        step = max(_REQUEST_BYTES_MAX // (max(map(len, names), default=0) + 1), 1)
        for first in range(0, len(names), step):
            part = names[first : first + step]
            for name, item in zip(part, await reread(part), strict=True):
                if item != read[name]:
                    return name
        return None
