"""Check a whole history for linearizability, with a bounded search."""

import msgspec

from aegis_replication._tools.verify.history import History
from aegis_replication.simulation.checkers.linearizability import Undecided, check


class LinearizabilityResult(msgspec.Struct, frozen=True):
    """The result of the linearizability check."""

    linearizable: bool | None  # None: undecided, the history has too many orders to try
    why: str = ""


def check_linearizability(history: History) -> LinearizabilityResult:
    """Search for a linearization of each key's operations. Linearizability is local, so keys are independent."""
    try:
        anomaly = check(history.operations())
    except Undecided as undecided:
        return LinearizabilityResult(None, str(undecided))
    return LinearizabilityResult(True) if anomaly is None else LinearizabilityResult(False, str(anomaly))
