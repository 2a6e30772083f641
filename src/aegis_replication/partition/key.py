"""Partition keys and their extraction from rows."""

from collections.abc import Mapping, Sequence
from functools import total_ordering
from typing import Any, Self

from aegis_replication._base.arguments import as_whole_number
from aegis_replication.errors import MissingColumn
from aegis_replication.hash.checks import ordered_names
from aegis_replication.hash.functions import DEFAULT_HASH_FUNCTION, HashFunction, hash_function
from aegis_replication.partition.encoding import KeyValue, decode, encode


@total_ordering
class PartitionKey:
    """A value or a tuple of values, with a platform-independent order and encoding.

    Keys compare as their values do. 123 and "123" are different keys, and so are ("a",) and "a".
    """

    __slots__ = ("value", "encoded")

    def __init__(self, value: KeyValue) -> None:
        """Create a key. Raises UnorderableKey for unsupported values: floats, bools, None, naive datetimes."""
        # Must not be reassigned, because `encoded` is derived from it.
        self.value: KeyValue = value
        self.encoded = encode(value)

    def to_bytes(self) -> bytes:
        """Return the order-preserving encoding of the key.

        Among keys of different types, datetimes sort last.
        """
        return self.encoded

    @classmethod
    def from_bytes(cls, encoded: bytes) -> Self:
        """Decode the result of `to_bytes`. Raises CorruptKey.

        A datetime outside the years 1 to 9999 in UTC can't be decoded, so give `datetime.min` and `datetime.max` the
        zone UTC.
        """
        return cls(decode(bytes(encoded)))

    def hash_value(self, function: str | HashFunction = DEFAULT_HASH_FUNCTION) -> int:
        """Return an unsigned 64-bit hash that is the same on every platform."""
        return hash_function(function).digest(self.encoded)

    @property
    def is_composite(self) -> bool:
        """Whether the value is a tuple."""
        return isinstance(self.value, tuple)

    @property
    def first(self) -> KeyValue:
        """The first value of a composite key, or the only value. List, time and slot strategies partition by it."""
        return self.value[0] if isinstance(self.value, tuple) else self.value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, PartitionKey) and self.encoded == other.encoded

    def __lt__(self, other: PartitionKey) -> bool:
        return self.encoded < other.encoded

    def __hash__(self) -> int:
        return hash(self.encoded)

    def __repr__(self) -> str:
        return f"PartitionKey({self.value!r})"


def as_key(value: PartitionKey | KeyValue) -> PartitionKey:
    """Convert a value to a PartitionKey, unless it already is one."""
    return value if isinstance(value, PartitionKey) else PartitionKey(value)


class KeyExtractor:
    """An extractor of partition keys from rows. One column gives a plain key, and several give a composite key.

    Values are not converted, so 123 and "123" may map to different shards. To reject rows of an unexpected type,
    declare the column in `types`.
    """

    __slots__ = ("columns", "_types")

    def __init__(self, columns: str | Sequence[str], types: Mapping[str, type] | None = None) -> None:
        """Create an extractor. Raises MissingColumn if `columns` is empty or `types` names another column."""
        self.columns: tuple[str, ...] = ordered_names("columns", columns, MissingColumn)
        self._types = dict(types or {})
        if not self.columns or not all(self.columns):
            raise MissingColumn(
                f"partition columns {self.columns}: at least one is required, and names must not be empty"
            )
        if unknown := set(self._types) - set(self.columns):
            raise MissingColumn(f"types name columns that aren't in the key: {', '.join(sorted(unknown))}")

    def extract(self, row: Mapping[str, Any]) -> PartitionKey | None:
        """Return the row's key, or None if a column is missing or None. Raises MissingColumn for a wrong type."""
        values = []
        for column in self.columns:
            if (value := row.get(column)) is None:
                return None
            wanted = self._types.get(column) or object
            if as_whole_number(value) is None if wanted is int else not isinstance(value, wanted):
                raise MissingColumn(f"column {column} holds {value!r}, a {type(value).__name__}, not {wanted.__name__}")
            values.append(value)
        return PartitionKey(values[0] if len(values) == 1 else tuple(values))

    def require(self, row: Mapping[str, Any]) -> PartitionKey:
        """Return the row's key. Raises MissingColumn if a column is missing, None or of the wrong type."""
        if (key := self.extract(row)) is None:
            missing = [column for column in self.columns if row.get(column) is None]
            raise MissingColumn(f"the row has no value for {', '.join(missing)}, which its partition key requires")
        return key
