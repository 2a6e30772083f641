"""How the async API calls the index code. The blocking API has its own forms of these functions."""

from typing import Any


def on_loop(owner: object, target: object) -> Any:
    """Return `target`, whose coroutines already run on the event loop of `owner`."""
    return target


def on_short_path(owner: object, target: object) -> Any:
    """Return `target`. In the blocking API, its coroutines begin in the caller's thread."""
    return target
