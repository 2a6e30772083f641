"""Detect that the function of `transact` writes through the client to keys that its transaction has read.

Such a write isn't rolled back, and it aborts the attempt, so that the function would run and write again and again.
"""

import warnings
from collections.abc import Callable, Collection, Sequence
from contextvars import ContextVar
from itertools import chain
from typing import Any, Final

from aegis_replication._client.transactions.attempt import UNCOMMITTED, Attempt
from aegis_replication._client.transactions.retries import OWN_WRITE_ADVICE
from aegis_replication._client.transactions.transaction import attempt_of
from aegis_replication._client.transactions.work_results import name_of
from aegis_replication._core.transactions.atomic_commit import TransactionState
from aegis_replication.state_machine.commands import Command
from aegis_replication.state_machine.message import NO_KEYS, Footprint, Span, contains, intersection

RUNNING: Final[ContextVar[list[Attempt] | None]] = ContextVar("aegis_attempts", default=None)
"""The attempts whose functions are running the current code, the outermost first. The tasks they start inherit it."""


class Running:
    """Marks its block as the run of `work` in the async or blocking `tx`, and warns afterwards if that bypassed `tx`.

    `contextlib.contextmanager` would assign to the `__traceback__` of the function's exception, which may be frozen.
    """

    def __init__(self, work: Callable[..., Any], tx: object) -> None:
        self._work, self._attempt, self._outer = work, attempt_of(tx), RUNNING.get()
        self._attempts = [*(self._outer or ()), self._attempt]

    def __enter__(self) -> None:
        RUNNING.set(self._attempts)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._attempts.clear()  # tasks that outlive the function must not keep its client alive
        if RUNNING.get() is self._attempts:  # the garbage collector closes an abandoned coroutine in another context
            RUNNING.set(self._outer)
        if self._attempt.bypassed_key is not None:
            what = f"transact: {name_of(self._work)} wrote through the client to a key that its transaction had read"
            warnings.warn(f"{what}, and a rollback doesn't undo that: {OWN_WRITE_ADVICE}", RuntimeWarning, stacklevel=3)


async def note_write(attempts: list[Attempt], write: object, command: object, seconds: float) -> float:
    """Report `command` to the attempts of the client whose method is `write`, and return the command's timeout."""
    if isinstance(command, Command):  # the keys of instances are in another namespace
        footprint = command.footprint()
        for attempt in attempts.copy():  # also those of other clients, which may use the same cluster
            if _first_written(footprint, attempt.read, ()) is not None:
                await attempt.confirm_early()
        for attempt in attempts.copy():
            if attempt.requests.write == write and attempt.state in UNCOMMITTED and _is_hit(attempt, footprint):
                attempt.release()  # the write would wait until the attempt's own reservation has lapsed
                seconds = min(seconds, attempt.time_left() or seconds)
    return seconds


def _is_hit(attempt: Attempt, write: Footprint) -> bool:
    """Return whether `write` changes keys that the open `attempt` has read or reserved. Record those it has read."""
    key = _first_written(write, attempt.read, [(each.start, each.end) for each in attempt.ranges.checks])
    if attempt.state is TransactionState.ABORTED:
        attempt.has_outdated_itself |= key is not None
        return False
    if attempt.bypassed_key is None:
        attempt.bypassed_key = key
    held = attempt.ticket.keys if attempt.ticket else NO_KEYS
    return (
        key is not None or _first_written(write, {*held.read, *held.written}, held.scanned + held.cleared) is not None
    )


def _first_written(write: Footprint, keys: Collection[bytes], spans: Sequence[Span]) -> bytes | None:
    """Return a key of `keys` or `spans` that `write` may change, or None if there is none."""
    found = chain(
        (key for key in write.written if key in keys or any(contains(span, key) for span in spans)),
        (key for cleared in write.cleared for key in keys if contains(cleared, key)),
        (shared[0] for cleared in write.cleared for span in spans if (shared := intersection(cleared, span))),
    )
    return next(found, None)
