"""The limit of a recording, which both an engine and its node enforce."""

from typing import Final

from aegis_replication.errors import LimitExceeded

RECORDING_BYTES_MAX: Final = 8 * 2**20
"""The size of the largest recording. It fits into a log segment together with the earlier ones of its entry."""


class RecordingTooLarge(LimitExceeded):
    """The statements, values and results of a command, or of a transaction's part, don't fit into an entry."""


def require_recordable(size_bytes: int) -> None:
    """Raise RecordingTooLarge if a recording exceeds the limit."""
    if size_bytes > RECORDING_BYTES_MAX:
        remedy = "send the work in smaller commands, or let one statement change many rows"
        raise RecordingTooLarge("the recorded SQL with its result", size_bytes, RECORDING_BYTES_MAX, remedy=remedy)
