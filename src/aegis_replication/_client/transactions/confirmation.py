"""Deferred confirmation of a transaction's reads. docs/internals/why-it-is-safe.md has the argument."""

from collections.abc import Awaitable, Callable, Container
from typing import Final, TypeAlias

from aegis_replication._base.ids import Term
from aegis_replication.errors import Conflict
from aegis_replication.shard.map import Shard

CONFIRM_SECONDS_MIN: Final = 1.0
"""The least time for confirming a read, so that a function that outlasts its timeout still gets its own outcome."""

Leaders: TypeAlias = frozenset[tuple[Shard, Term]]
"""The leaders that have answered unconfirmed reads, each identified by its shard and its term."""

StillLead: TypeAlias = Callable[[Leaders], Awaitable[bool]]


class LeaderChanged(Conflict):
    """An attempt that writes nothing may have read from a leader that was already replaced."""

    def __init__(self) -> None:
        super().__init__(b"", "the leader or the shard changed while this transaction was reading")


class Confirmation:
    """Checks that the values that one attempt has read didn't come from a replaced leader."""

    __slots__ = ("_has_failed", "is_deferred", "is_due", "leaders", "loop", "repeated")

    def __init__(self, earlier: Confirmation | None) -> None:
        self.is_deferred: bool = earlier is not None and earlier.is_deferred  # whether further reads may be unconfirmed
        # Values that come with a reservation are only as recent as the earlier attempt's, so its leaders count too.
        self.leaders: set[tuple[Shard, Term]] = {*earlier.leaders} if earlier and self.is_deferred else set()
        self.is_due = False  # whether any value is unconfirmed
        self.loop: object = earlier and earlier.loop  # the event loop of the reads
        self.repeated: Container[bytes] = ()  # the keys of the previous attempt, if its confirmation has failed
        self._has_failed = False

    def defer(self, leaders: Leaders, loop: object) -> bool:
        """Record a read that `leaders` have answered alone, on any thread, and return whether it may be used."""
        if self.is_deferred:
            self.loop = loop
            self.leaders.update(leaders)
            self.is_due = True
        return self.is_deferred  # checked again, since an early confirmation on the loop may have missed the read

    async def confirm(self, still_lead: StillLead) -> None:
        """Confirm the reads that no commit has validated. Raises LeaderChanged if they may be stale."""
        if self.is_due:
            is_confirmed = await still_lead(frozenset(self.leaders))
            if self.is_due:  # otherwise another task was faster, and has acted on its result
                self.is_due, self._has_failed = False, not is_confirmed
        if self._has_failed:
            raise LeaderChanged
