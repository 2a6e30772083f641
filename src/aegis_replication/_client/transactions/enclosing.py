"""The transactions whose `with` blocks enclose the running code.

The block of a job suppresses its exception, and ends before a transaction around it commits. So it must find those
transactions, to roll them back or to wait for their outcome. Tasks inherit them; threads usually don't.
"""

import weakref
from contextvars import ContextVar
from typing import Final

from aegis_replication._client.transactions.attempt import Attempt
from aegis_replication._core.transactions.atomic_commit import TransactionState

# A blocking exit runs in a copy of the context, so it can't remove its entry: the next entry does. The references are
# weak, so that a finished transaction keeps neither its values nor its client alive.
_ENTERED: Final[ContextVar[tuple["weakref.ref[Attempt]", ...]]] = ContextVar("aegis_transactions", default=())


def note_entry(attempt: Attempt) -> None:
    """Record that the calling context has entered the block of `attempt`."""
    outer = [weakref.ref(each) for each in enclosing_attempts() if each is not attempt]
    _ENTERED.set((*outer, weakref.ref(attempt)))


def enclosing_attempts() -> list[Attempt]:
    """Return the attempts that are open around the calling code, the outermost first."""
    return [
        each
        for entered in _ENTERED.get()
        if (each := entered()) and each.endings is not None and each.state is TransactionState.PREPARING
    ]
