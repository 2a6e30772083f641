"""How the blocking API calls the index code, which is async."""

from typing import Any


def on_loop(owner: Any, target: object) -> Any:
    """Return a proxy whose methods run those of `target` on the loop of `owner`, a client, transaction or snapshot."""
    return _Proxy(owner, target)


class _Proxy:
    """Blocks the calling thread until a coroutine method of its target is done."""

    def __init__(self, owner: Any, target: object) -> None:
        self._owner, self._target = owner, target

    def __getattr__(self, name: str) -> Any:
        return lambda *args, **options: self._owner._thread.call(getattr(self._target, name)(*args, **options))
