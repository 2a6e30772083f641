"""Limits on the sizes and arguments of key-value commands. They are checked before a command is logged, never later."""

import re
from typing import Final

import msgspec

from aegis_replication.errors import InvalidArgument, InvalidCommand, LimitExceeded

VALUE_BYTES_HIGHEST: Final = 8 * 1024 * 1024
KEY_BYTES_HIGHEST: Final = 64 * 1024

LEASE_ID_HIGHEST: Final = 2**64 - 1
TTL_MS_MAX: Final = 100 * 365 * 24 * 60 * 60 * 1000

INTEGER_LOWEST: Final = -(2**63)
INTEGER_HIGHEST: Final = 2**63 - 1
REVISION_HIGHEST: Final = 2**64 - 1  # merges in entry format 6 may have raised a revision above INTEGER_HIGHEST
_INTEGER_PATTERN: Final = re.compile(rb"[+-]?[0-9]{1,19}")


def check_between(name: str, number: int, lowest: int, highest: int) -> None:
    """Raise InvalidCommand unless the argument `name` is within the inclusive bounds."""
    if not lowest <= number <= highest:
        raise InvalidCommand(f"{name} = {number}: give {lowest:,} to {highest:,}")


def incremented(text: bytes, by: int) -> int | None:
    """Return the decimal integer `text` plus `by`; None if `text` is none, or the sum is no signed 64-bit number."""
    total = int(text) + by if _INTEGER_PATTERN.fullmatch(text) else None
    return total if total is not None and INTEGER_LOWEST <= total <= INTEGER_HIGHEST else None


def remedy_for_size(needed_bytes: int, otherwise: str) -> str:
    """Return the advice for data that needs the setting `value_bytes` to be `needed_bytes`. It may be too high."""
    if needed_bytes > VALUE_BYTES_HIGHEST:
        return f"{otherwise}; even the highest value_bytes, {VALUE_BYTES_HIGHEST:,}, is too low"
    return f"raise the setting value_bytes to at least {needed_bytes:,}, or {otherwise}"


class KeyValueLimits(msgspec.Struct, frozen=True):
    """The maximum sizes of keys and values. If nodes differ, the leader's limits apply."""

    key_bytes: int = KEY_BYTES_HIGHEST
    value_bytes: int = 1024 * 1024

    def __post_init__(self) -> None:
        for name, highest in (("key_bytes", KEY_BYTES_HIGHEST), ("value_bytes", VALUE_BYTES_HIGHEST)):
            if not 1 <= getattr(self, name) <= highest:
                raise InvalidArgument(f"{name} = {getattr(self, name):,}: give 1 to {highest:,} bytes")

    def check(self, key: bytes, value: bytes | None = None) -> None:
        """Raise LimitExceeded if `key` or `value` is too large."""
        if len(key) > self.key_bytes:
            raise LimitExceeded("a key", len(key), self.key_bytes, key=key, remedy="use a shorter key, such as a hash")
        if value is not None and len(value) > self.value_bytes:
            remedy = remedy_for_size(len(value), "split the value over several keys")
            raise LimitExceeded("a value", len(value), self.value_bytes, key=key, remedy=remedy)
