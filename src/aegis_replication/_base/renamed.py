"""The descriptor that keeps a released name of a method, property or attribute working. New code uses the new name."""

from operator import attrgetter
from typing import Any


class Renamed:
    """A read-only alias in a class body, such as `peers = Renamed("peer_addresses")`. The target may be dotted."""

    def __init__(self, target: str) -> None:
        self._target, self._get = target, attrgetter(target)

    def __get__(self, instance: object, owner: type) -> Any:
        return getattr(owner, self._target, self) if instance is None else self._get(instance)
