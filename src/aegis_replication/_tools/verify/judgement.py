"""Check a whole history for linearizability, with a bounded search."""

import msgspec

from aegis_replication._tools.verify.history import History
from aegis_replication.simulation.checkers.linearizability import Undecided, check


class Judgement(msgspec.Struct, frozen=True):
    """The result of the linearizability check."""

    linearizable: bool | None  # None: undecided, the history has too many orders to try
    why: str = ""


def judge(history: History) -> Judgement:
    """Search for a linearization of each key's operations. Linearizability is local, so keys are independent."""
    try:
        anomaly = check(history.operations())
    except Undecided as undecided:
        return Judgement(None, str(undecided))
    return Judgement(True) if anomaly is None else Judgement(False, str(anomaly))
