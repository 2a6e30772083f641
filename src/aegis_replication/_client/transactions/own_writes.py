"""Detect that the function of `transact` writes through the client to keys that its transaction has read.

Such a write isn't rolled back, and it aborts the attempt, so that the function would run and write again and again.
"""

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

from aegis_replication._base.interruptions import handles_signals, note_interruption
from aegis_replication._client.arguments import async_form
from aegis_replication._client.transactions.transaction import OWN_WRITE_ADVICE, Transaction
from aegis_replication._client.transactions.work_results import name_of
from aegis_replication.state_machine.commands import Command

RUNNING: Final[ContextVar[list[Transaction] | None]] = ContextVar("aegis_attempts", default=None)
"""The attempts whose functions are running the current code, the outermost first. The tasks they start inherit it."""


@contextmanager
def running(work: Callable[..., Any], tx: Any) -> Iterator[None]:
    """Mark the block as the run of `work` in the async or blocking `tx`. Warn afterwards if it bypassed `tx`."""
    attempt: Transaction = async_form(tx)
    outer = RUNNING.get()
    RUNNING.set(attempts := [*(outer or ()), attempt])
    try:
        yield
    except TimeoutError as error:
        if attempt is not tx and handles_signals():  # in a blocking program, an alarm is its likely cause
            note_interruption(error)
        raise
    finally:
        attempts.clear()  # tasks that outlive the function must not keep its client alive
        if RUNNING.get() is attempts:  # the garbage collector closes an abandoned coroutine in another context
            RUNNING.set(outer)
        if attempt._is_bypassed:
            what = f"transact: {name_of(work)} wrote through the client to a key that its transaction had read"
            warnings.warn(f"{what}, and a rollback doesn't undo that: {OWN_WRITE_ADVICE}", RuntimeWarning, stacklevel=4)


async def note_write(attempts: list[Transaction], write: object, command: object, seconds: float) -> float:
    """Report `command` to the attempts of the client whose method is `write`, and return the command's timeout."""
    if isinstance(command, Command):  # the keys of instances are in another namespace
        for attempt in attempts.copy():  # also those of other clients, which may use the same cluster
            await attempt._confirm_before(command.footprint())
        for attempt in [each for each in attempts if each._write_batch == write]:
            seconds = attempt._note_own_write(command.footprint(), seconds)
    return seconds
