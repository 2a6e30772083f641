"""Keys for names that come from a request."""

import hashlib


def digest(name: str) -> str:
    """Return a key part for `name`, which may be too long for a key, or too secret for the errors that quote one."""
    return hashlib.sha256(name.encode(errors="surrogatepass")).hexdigest()[:40]
