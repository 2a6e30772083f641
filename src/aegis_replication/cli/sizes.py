"""Parse sizes in command-line options."""

import re
from math import ceil

_UNIT_BYTES = {"": 1, "b": 1, "kb": 10**3, "mb": 10**6, "gb": 10**9, "kib": 2**10, "mib": 2**20, "gib": 2**30}


def parse_size(text: str) -> int | None:
    """Return the bytes of a size such as "4096" or "64MiB"; None if `text` is not a size."""
    match = re.fullmatch(r"(\d{1,13}(?:\.\d+)?) *([a-z]*)", text.strip().lower())
    return ceil(float(match[1]) * _UNIT_BYTES[match[2]]) if match and match[2] in _UNIT_BYTES else None
