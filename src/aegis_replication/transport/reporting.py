"""Log lines that others can cause, kept few and printable."""

import logging
from collections.abc import Callable
from typing import Final

LOG = logging.getLogger("aegis_replication.transport")

REPEAT_SECONDS: Final = 60.0  # after which an unchanged line is logged again
_PAUSE_SECONDS: Final = 1.0  # between two lines about one subject


class Reporter:
    """Writes log lines about the mistakes of others: at most one a second for each subject. The rest are counted.

    Subjects must be few, such as the peers' names and "strangers": never make one of what a stranger sent.
    """

    __slots__ = ("_clock", "_last", "_log", "_prefix", "_withheld")

    def __init__(self, prefix: str, clock: Callable[[], float], log: logging.Logger = LOG) -> None:
        self._log = log
        self._prefix = prefix  # the fields that every line begins with, such as "node=n1"
        self._clock = clock  # seconds, monotonic
        self._last: dict[str, tuple[str, float]] = {}  # by subject, the last line and when it was logged
        self._withheld: dict[str, int] = {}  # by subject, how many lines were left out since

    def log(self, text: str, level: int = logging.INFO) -> None:
        """Log `text` in any case. For what seldom happens by itself."""
        self._log.log(level, "%s%s", self._prefix, _after_fields(text))

    def log_change(self, subject: str, text: str, level: int = logging.WARNING) -> None:
        """Log `text` unless it was the last line about `subject` within a minute."""
        last, logged_at = self._last.get(subject, ("", -REPEAT_SECONDS))
        if text != last or self._clock() - logged_at >= REPEAT_SECONDS:
            self.log_seldom(subject, text, level)

    def log_seldom(self, subject: str, text: str, level: int = logging.WARNING) -> None:
        """Log `text` unless there was a line about `subject` within the last second."""
        now = self._clock()
        if now - self._last.get(subject, ("", -REPEAT_SECONDS))[1] < _PAUSE_SECONDS:
            self._withheld[subject] = self._withheld.get(subject, 0) + 1
            return
        self._last[subject] = (text, now)
        withheld = self._withheld.pop(subject, 0)
        more = f" (and {withheld} more)" if withheld else ""
        self._log.log(level, "%s%s%s", self._prefix, _after_fields(text), more)

    def forget(self, subject: str) -> None:
        """Forget the lines about `subject`, whose trouble is over. The next one is logged even if it says the same."""
        self._last.pop(subject, None)
        self._withheld.pop(subject, None)


def _after_fields(text: str) -> str:
    """Return `text` as it follows the fields of a line: "peer=..." is one more field, other text begins after ": "."""
    return f" {text}" if text.startswith("peer=") else f": {text}"


def quoted(value: str | bytes, length_max: int = 64) -> str:
    """Return a stranger's text or bytes fit for a log line: in quotation marks, escaped, and cut to `length_max`."""
    shown = ascii(value[:length_max])
    return shown + "..." if len(value) > length_max else shown
