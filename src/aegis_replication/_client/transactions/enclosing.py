"""The transactions whose `with` blocks enclose the running code.

The block of a job suppresses its exception, and ends before a transaction around it commits. So it must find those
transactions, to roll them back or to wait for their outcome. Tasks inherit them; threads usually don't.
"""

import weakref
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, Final, TypeAlias

from aegis_replication._core.transactions.atomic_commit import TransactionState

Ending: TypeAlias = Callable[[BaseException | None], Awaitable[None]]
"""Work that follows a transaction's block. It receives the exception that leaves the block."""

# A blocking exit runs in a copy of the context, so it can't remove its entry: the next entry does. The references are
# weak, so that a finished transaction keeps neither its values nor its client alive.
_ENTERED: Final[ContextVar[tuple["weakref.ref[Any]", ...]]] = ContextVar("aegis_transactions", default=())


def note_entry(transaction: object) -> None:
    """Record that the calling context has entered the block of `transaction`."""
    outer = [weakref.ref(each) for each in enclosing_transactions() if each is not transaction]
    _ENTERED.set((*outer, weakref.ref(transaction)))


def enclosing_transactions() -> list[Any]:
    """Return the transactions that are open around the calling code, the outermost first."""
    return [
        each
        for entered in _ENTERED.get()
        if (each := entered()) and each._endings is not None and each.state is TransactionState.PREPARING
    ]
