"""The transactions whose `with` blocks enclose the running code.

The block of a job suppresses its exception, and ends before a transaction around it commits. So it must find those
transactions, to roll them back or to wait for their outcome. Tasks inherit them; threads usually don't.
"""

import weakref
from contextvars import ContextVar
from typing import Final, Protocol

from aegis_replication._client.transactions.attempt import Attempt
from aegis_replication._core.transactions.atomic_commit import TransactionState


class Block(Protocol):
    """A transaction. `restart_after` replaces its attempt, possibly within its block."""

    _attempt: Attempt


# A blocking exit runs in a copy of the context, so it can't remove its entry: the next entry does. The references are
# weak, so that a finished transaction keeps neither its values nor its client alive.
_ENTERED: Final[ContextVar[tuple[weakref.ref[Block], ...]]] = ContextVar("aegis_transactions", default=())


def note_entry(transaction: Block) -> None:
    """Record that the calling context has entered the block of `transaction`."""
    outer = [weakref.ref(each) for each in _open_blocks() if each is not transaction]
    _ENTERED.set((*outer, weakref.ref(transaction)))


def enclosing_attempts() -> list[Attempt]:
    """Return the attempts that are open around the calling code, the outermost first."""
    return [each._attempt for each in _open_blocks()]


def _open_blocks() -> list[Block]:
    """Return the transactions that are open around the calling code."""
    entered = filter(None, [each() for each in _ENTERED.get()])
    return [tx for tx in entered if tx._attempt.endings is not None and tx._attempt.state is TransactionState.PREPARING]
