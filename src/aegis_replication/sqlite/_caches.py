"""Refuses a handler that fills an empty container on its engine. Only one node would have that content."""

from collections import deque
from collections.abc import Callable
from threading import get_ident
from typing import Any


class EmptyContainers:
    """The attributes of one engine that were empty containers when they were set."""

    def __init__(self) -> None:
        self.by_name: dict[str, Any] = {}
        self._caches: set[str] = set()  # that a handler has filled. Another handler may do so right now
        self._running: set[int] = set()  # the threads of the guarded handlers

    def note(self, name: str, value: object) -> None:
        """Note the new value of an attribute."""
        if isinstance(value, dict | list | set | deque | bytearray) and not value:
            self.by_name = {**self.by_name, name: value}  # other threads may be reading it
        elif name in self.by_name:
            self.by_name = {other: each for other, each in self.by_name.items() if other != name}

    def guard(self, serve: Callable[..., Any], *arguments: Any) -> Any:
        """Return the result of `serve`. If it fills a container, empty that again, and raise RuntimeError."""
        if not self._running:  # any content is then from other code, such as `check`, which may have been blamed
            self._caches.clear()
        self._running.add(thread := get_ident())
        empty = [(name, each) for name, each in self.by_name.items() if not each or name in self._caches]
        try:
            return serve(*arguments)
        finally:
            filled = {name: each for name, each in empty if each}
            self._caches.update(filled)
            for each in filled.values():
                each.clear()
            self._running.discard(thread)
            if filled:
                raise RuntimeError(
                    f"a handler can't fill self.{min(filled)}: such a cache is on one node only, and no rollback "
                    "undoes it. Use a table"
                )
