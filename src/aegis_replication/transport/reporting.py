"""Rate limiting and escaping of log lines that remote callers can trigger."""

import logging
from collections.abc import Callable
from typing import Final

LOG = logging.getLogger("aegis_replication.transport")

REPEAT_SECONDS: Final = 60.0  # after which an unchanged line is logged again
_LOG_INTERVAL_SECONDS_MIN: Final = 1.0  # between two lines about one subject


class Reporter:
    """Logs errors of remote callers, at most one line per second and subject. Suppressed lines are counted.

    Subjects must be few, such as the peers' names and "strangers": never derive one from untrusted input.
    """

    def __init__(self, prefix: str, clock: Callable[[], float], log: logging.Logger = LOG) -> None:
        self._log = log
        self._prefix = prefix  # the fields that every line begins with, such as "node=n1"
        self._clock = clock  # seconds, monotonic
        self._last_line_by_subject: dict[str, tuple[str, float]] = {}  # the text, and when it was logged
        self._suppressed_counts: dict[str, int] = {}  # by subject, how many lines were left out since

    def log(self, text: str, level: int = logging.INFO) -> None:
        """Log `text` without rate limiting. Use this for rare events."""
        self._log.log(level, "%s%s", self._prefix, _with_field_separator(text))

    def log_if_changed(self, subject: str, text: str, level: int = logging.WARNING) -> None:
        """Log `text` unless it was the last line about `subject` within a minute."""
        last, logged_at = self._last_line_by_subject.get(subject, ("", -REPEAT_SECONDS))
        if text != last or self._clock() - logged_at >= REPEAT_SECONDS:
            self.log_rate_limited(subject, text, level)

    def log_rate_limited(self, subject: str, text: str, level: int = logging.WARNING) -> None:
        """Log `text` unless there was a line about `subject` within the last second."""
        now = self._clock()
        if now - self._last_line_by_subject.get(subject, ("", -REPEAT_SECONDS))[1] < _LOG_INTERVAL_SECONDS_MIN:
            self._suppressed_counts[subject] = self._suppressed_counts.get(subject, 0) + 1
            return
        self._last_line_by_subject[subject] = (text, now)
        withheld = self._suppressed_counts.pop(subject, 0)
        more = f" (and {withheld} more)" if withheld else ""
        self._log.log(level, "%s%s%s", self._prefix, _with_field_separator(text), more)

    def forget(self, subject: str) -> None:
        """Reset `subject` after its problem is resolved, so that the next line is logged even if it is a repeat."""
        self._last_line_by_subject.pop(subject, None)
        self._suppressed_counts.pop(subject, None)


def _with_field_separator(text: str) -> str:
    """Return `text` as it follows the fields of a line: "peer=..." is one more field, other text begins after ": "."""
    return f" {text}" if text.startswith("peer=") else f": {text}"


def quoted(value: str | bytes, length_max: int = 64) -> str:
    """Return untrusted text or bytes for a log line: quoted, escaped, and truncated to `length_max`."""
    shown = ascii(value[:length_max])
    return shown + "..." if len(value) > length_max else shown
