"""The prefixes of a client's collections, of which none may begin another."""

from bisect import bisect_left, insort
from typing import Final

from aegis_replication.errors import InvalidArgument

PREFIXES_MAX: Final = 10_000  # that are remembered, since a program may declare a collection for each tenant


class DeclaredPrefixes:
    """A sorted list of prefixes. Any thread may add one, and a signal handler too, so there is no lock."""

    def __init__(self) -> None:
        self._prefixes: list[bytes] = []

    def add(self, prefix: bytes) -> None:
        """Remember `prefix`. Raises InvalidArgument if its keys include those of another one, or the reverse."""
        at = bisect_left(self._prefixes, prefix)
        neighbors = self._prefixes[max(at - 1, 0) : at + 1]  # which suffice, because no prefix here begins another
        if prefix in neighbors:
            return
        for other in neighbors:
            if other.startswith(prefix) or prefix.startswith(other):
                names = " and ".join(repr(each.decode(errors="replace")) for each in sorted((prefix, other)))
                raise InvalidArgument(
                    f"the collections {names} would share records: give prefixes of which neither begins the other"
                )
        if len(self._prefixes) < PREFIXES_MAX:
            insort(self._prefixes, prefix)  # one step, whereas `at` may be outdated
