"""The names and lifetimes of keys that come from a request or a setting."""

import hashlib
from typing import Final

TTL_SECONDS_MAX: Final = 99 * 365 * 86400  # within the limit of a ttl


def digest(name: str) -> str:
    """Return a key part for `name`, which may be too long for a key, or too secret for the errors that quote one."""
    return hashlib.sha256(name.encode(errors="surrogatepass")).hexdigest()[:40]
