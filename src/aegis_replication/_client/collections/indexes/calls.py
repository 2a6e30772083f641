"""How the async API calls the index code. The blocking API has its own form of this function."""

from typing import Any


def on_loop(owner: object, target: object) -> Any:
    """Return `target`, whose coroutines already run on the event loop of `owner`."""
    return target
