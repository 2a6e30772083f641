"""Log formatting as text or JSON: one line per record, safe against log injection.

A message begins with its fields, `group=1 node=n1 term=7 role=leader: won election with 2 of 3 votes`, up to
the first ": ". Untrusted text (an address, a name) appears only after that, and never becomes a JSON field.
"""

import json
import logging
from datetime import UTC, datetime
from typing import Any, Final, Literal, TextIO

from aegis_replication._server.observability.writing import LineWriter, printable

LogFormat = Literal["text", "json"]
LogLevel = Literal["debug", "info", "warning", "error"]

_RESERVED_FIELDS: Final = ("time", "level", "logger", "message", "exception")  # a message's fields can't replace these
_NUMERIC_FIELDS: Final = frozenset(("group", "term", "index", "size_bytes", "lease_ms", "elapsed_ms"))


def configure_logging(stream: TextIO, level: LogLevel, log_format: LogFormat) -> LineWriter:
    """Send this process's log records of at least `level` to `stream`. Return the writer, for other output."""
    formatter = JsonFormatter() if log_format == "json" else TextFormatter()
    writer = LineWriter(stream.fileno(), lambda count: formatter.format(_dropped_lines_record(count)))
    handler = _Handler(writer)
    handler.setFormatter(formatter)
    logging.basicConfig(handlers=[handler], level=level.upper())
    return writer


def _dropped_lines_record(count: int) -> logging.LogRecord:
    text = "%d log lines were dropped: the log reader was too slow, or the disk was full"
    return logging.LogRecord("aegis.node", logging.WARNING, __file__, 0, text, (count,), None)


class _Handler(logging.Handler):
    """Hands records to a LineWriter."""

    def __init__(self, writer: LineWriter) -> None:
        super().__init__()
        self._writer = writer

    def emit(self, record: logging.LogRecord) -> None:
        """Queue the record as a line."""
        try:
            self._writer.put(self.format(record))
        except Exception:
            self.handleError(record)

    def flush(self) -> None:
        """Wait a moment for the lines to be written."""
        self._writer.flush()


class TextFormatter(logging.Formatter):
    """One line: time, level, logger, message. A traceback follows on lines that begin with "  | "."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as one escaped line, followed by the lines of its traceback."""
        message = printable(record.getMessage())
        line = f"{self.formatTime(record)} {record.levelname:<7} {record.name} {message}"
        if record.exc_info:
            trace = record.exc_text or self.formatException(record.exc_info)
            line += "".join(f"\n  | {printable(each)}" for each in trace.split("\n"))
        return line


class JsonFormatter(logging.Formatter):
    """One JSON object a line: time (UTC), level, logger, the message's own fields, and the rest of the message."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as one line of ASCII JSON."""
        fields, message = split_fields(record.getMessage())
        said: dict[str, Any] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            **fields,
            "message": message,
        }
        if record.exc_info:
            said["exception"] = record.exc_text or self.formatException(record.exc_info)
        return json.dumps(said, ensure_ascii=True, separators=(",", ":"))


def split_fields(message: str) -> tuple[dict[str, str | int], str]:
    """Split a message into fields and text. The part before the first ": " counts only if it is all fields."""
    head, colon, text = message.partition(": ")
    fields: dict[str, str | int] = {}
    for word in head.split(" "):
        name, equals, value = word.partition("=")
        if not (colon and equals and name.isidentifier()) or name in _RESERVED_FIELDS or name in fields:
            return {}, message
        fields[name] = int(value) if name in _NUMERIC_FIELDS and value.isascii() and value.isdigit() else value
    return fields, text
