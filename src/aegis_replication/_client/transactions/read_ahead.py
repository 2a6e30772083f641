"""The values that arrive with a reservation, so that the retry of a transaction doesn't have to read them again."""

from collections.abc import Mapping, Sequence

from aegis_replication.state_machine.commands import KeyValue


class ReadAhead:
    """The values for one retry. The commit validates those that the retry has taken, like any other read.

    A leader sends them without confirming its leadership. A value is therefore kept only if it is at least as new as
    the one that the previous attempt read, which proves that it was current at some moment of the transaction.
    """

    __slots__ = ("_items", "was_used")

    def __init__(self, granted: Mapping[bytes, KeyValue | None], earlier: Mapping[bytes, KeyValue | None]) -> None:
        self._items = {
            key: item for key, item in granted.items() if key in earlier and _is_at_least_as_new(item, earlier[key])
        }
        self.was_used = False  # whether `take` has returned any values

    def take(self, keys: Sequence[bytes]) -> list[KeyValue | None] | None:
        """Return the items of `keys` if all are here, else None: one read must not mix two moments of a shard."""
        try:
            found = [self._items[key] for key in keys]
        except KeyError:
            return None
        self.was_used = True
        return found


def _is_at_least_as_new(item: KeyValue | None, earlier: KeyValue | None) -> bool:
    """Return whether `item` is known to be no older than `earlier`. An absent key has no version to compare."""
    if item is None or earlier is None:
        return item is earlier
    return item.version >= earlier.version
