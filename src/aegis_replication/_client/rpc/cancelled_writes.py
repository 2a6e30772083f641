"""The writes that are cancelled because the block around them has lost its lease."""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Final

from aegis_replication.errors import LeaseLost, OutcomeUnknown, Settled

WHY: Final = "it was interrupted"

BLOCKS: Final = ContextVar[tuple["InterruptedWrites", ...]]("blocks", default=())
"""The records of the lease blocks in which the current task runs, or was created."""


class LeaseLostDuringWrite(LeaseLost, OutcomeUnknown):
    """The loss of a lease has interrupted writes, which may have been applied, or may still be."""

    def __init__(self, lost: str, writes: Sequence[OutcomeUnknown]) -> None:
        what = writes[0].what + (f" and {len(writes) - 1:,} more" if writes[1:] else "")
        super().__init__(what, lost, partial(_settle, writes))


class InterruptedWrites:
    """The writes of one block that were cancelled after its lease was lost."""

    __slots__ = ("errors", "is_lost", "is_over")

    def __init__(self) -> None:
        self.errors: list[OutcomeUnknown] = []
        self.is_lost = self.is_over = False

    def begin(self) -> None:
        """Record the writes of the current task, and of the tasks that it creates, until `is_over` is set."""
        BLOCKS.set((*(each for each in BLOCKS.get() if not each.is_over), self))


def report_interrupted(describe: Callable[[], OutcomeUnknown | None]) -> None:
    """Report a cancelled write to the blocks that have lost their lease. `describe` gives None if it had no effect."""
    blocks = [each for each in BLOCKS.get() if each.is_lost and not each.is_over]
    if blocks and (error := describe()) is not None:
        for block in blocks:
            block.errors.append(error)


@contextmanager
def unknown_if_interrupted(what: str) -> Iterator[None]:
    """Report a cancellation of the write `what`, whose outcome can't be determined."""
    try:
        yield
    except asyncio.CancelledError:
        report_interrupted(partial(OutcomeUnknown, what, WHY))
        raise


def known_outcome(what: str, outcome: Settled) -> OutcomeUnknown:
    """Return the error of a write that was cancelled after its `outcome` had arrived."""

    async def settle(timeout: float | None) -> Settled:
        """Return the outcome at once."""
        return outcome

    return OutcomeUnknown(what, WHY, settle)


async def _settle(writes: Sequence[OutcomeUnknown], timeout: float | None) -> Settled:
    """Return the outcome of one write. Of several, return whether any was applied, with the list of their outcomes."""

    async def settle(write: OutcomeUnknown) -> Settled:
        """Settle one write. Unlike its method, this function raises only when it is awaited."""
        outcome: Settled = await write.settle(timeout=timeout)
        return outcome

    outcomes = await asyncio.gather(*map(settle, writes))
    return Settled(any(outcomes), outcomes) if writes[1:] else outcomes[0]
