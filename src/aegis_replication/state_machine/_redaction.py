"""Texts that quote an exception of a program's own code, whose message may hold the program's data.

Every user may see the status, so such a text has a second form for the users who may not read all keys.
"""

from typing import Final

from aegis_replication.errors import DiskFailed, DiskFull

HIDDEN: Final = "(aegis status shows the message; with users, that needs the role read without a prefix)"


class _Redactable(str):
    """The full text. Formatting it loses `redacted`, so extend it with `prefixed`, and send it through `shown`."""

    redacted: str


def redactable(full: str, redacted: str) -> str:
    """Return `full`, which `shown` can replace by `redacted`."""
    text = _Redactable(full)
    text.redacted = redacted
    return text


def public(text: str) -> str:
    """Return `text` as the message of an exception that every user may see."""
    return redactable(text, text)


def error_text(error: BaseException, full: str | None = None) -> str:
    """Return `full`, by default the message of `error`, as a text that is redacted to the type of `error`.

    A message that has a redacted form keeps it, and the errors of the node's disk stay whole.
    """
    full = str(error) if full is None else full
    if error.args and isinstance(message := error.args[0], _Redactable):
        return redactable(full, message.redacted)
    return redactable(full, full if isinstance(error, DiskFailed | DiskFull) else f"{type(error).__name__} {HIDDEN}")


def prefixed(prefix: str, text: str) -> str:
    """Return `text` with `prefix` before each of its forms."""
    return redactable(prefix + text, prefix + text.redacted) if isinstance(text, _Redactable) else prefix + text


def shown(text: str, *, redact: bool) -> str:
    """Return one form of `text` as a plain string."""
    return str(text.redacted if redact and isinstance(text, _Redactable) else text)
