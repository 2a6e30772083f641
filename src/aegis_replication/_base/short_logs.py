"""Loggers that cut long messages and tracebacks. Writing an exception of many megabytes would delay heartbeats."""

import logging
from traceback import format_exception
from typing import Final

_TEXT_CHARACTERS_MAX: Final = 10_000  # of a record's message, and of each exception's
_TRACEBACK_CHARACTERS_MAX: Final = 100_000


def short_logger(name: str) -> logging.Logger:
    """Return the logger `name`, which from now on cuts its records for all its users and handlers."""
    logger = logging.getLogger(name)
    logger.addFilter(_cut_record)
    return logger


def _cut_record(record: logging.LogRecord) -> bool:
    """Cut the message of a record, and set the text of its traceback, which formatters prefer to the exception."""
    if len(message := record.getMessage()) > _TEXT_CHARACTERS_MAX:
        record.msg, record.args = _cut(message, _TEXT_CHARACTERS_MAX), ()
    if record.exc_info and (error := record.exc_info[1]) is not None:
        parts = (_cut(each, _TEXT_CHARACTERS_MAX) for each in format_exception(error))
        record.exc_text = _cut("".join(parts), _TRACEBACK_CHARACTERS_MAX).removesuffix("\n")
    return True


def _cut(text: str, characters_max: int) -> str:
    """Return `text`, or its start and end if it is longer than `characters_max`."""
    if (surplus := len(text) - characters_max) <= 0:
        return text
    half = characters_max // 2
    return f"{text[:half]} [{surplus:,} characters left out] {text[-half:]}"
