"""The conversion between a collection's keys and the stored keys."""

from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, date, datetime
from enum import Enum
from typing import Any, Final, get_args, get_origin
from uuid import UUID

from aegis_replication._base.arguments import as_whole_number
from aegis_replication._base.interruptions import raise_unless_own
from aegis_replication._client.collections.codecs import name_of
from aegis_replication._values.annotations import unaliased
from aegis_replication.errors import CorruptKey, InvalidArgument, InvalidValue, UnorderableKey
from aegis_replication.partition import encoding
from aegis_replication.state_machine.commands import prefix_end
from aegis_replication.state_machine.message import Span, intersection

_PART_TYPES: Final = (str, int, UUID, datetime, date)

type Bound[K] = K | tuple[str | int | UUID | date | Enum, ...] | None
"""A `prefix`, `start` or `end` in a collection: a key, or the leading parts of a tuple key."""


class KeyCodec[K = str]:
    """The prefix and key type of a collection. Text is stored as UTF-8, other types in the encoding of `partition`.

    That encoding has no dates and enums. A date is stored as its ISO text, which sorts as dates do, and a member as its
    value. New tags would be shorter, but earlier releases and `aegis kv` couldn't read them.
    """

    def __init__(self, prefix: bytes, kind: Any) -> None:
        self._prefix, self._type_name, kind = prefix, name_of(kind), unaliased(kind)
        self._is_text, self._is_tuple = kind is str, get_origin(kind) is tuple
        self._parts = [unaliased(part) for part in get_args(kind)] if self._is_tuple else [kind]
        if not self._parts or not all(part in _PART_TYPES or _is_plain_enum(part) for part in self._parts):
            raise InvalidArgument(
                f"key = {self._type_name}: give str, int, UUID, datetime, date, an enum whose values are str or int, "
                "or a tuple of them such as tuple[str, int]"
            )
        self._plain_type: object = kind if kind in (str, int, UUID) else None  # each of its values is a valid key
        self._is_converted = any(part is date or issubclass(part, Enum) for part in self._parts)

    def encode(self, key: Any, *, is_bound: bool = False) -> bytes:
        """Return the stored key for `key`. With `is_bound`, return where the keys that begin with a tuple start."""
        if self._is_text and isinstance(key, str):
            try:
                return self._prefix + key.encode(errors="surrogateescape")
            except UnicodeEncodeError:
                raise InvalidArgument(f"key {key!r:.60} can't be encoded as UTF-8: remove its surrogates") from None
        try:
            if (problem := self._mismatch(key, is_bound=is_bound)) is None:
                encode: Callable[[Any], bytes] = encoding.encode_all if is_bound and self._is_tuple else encoding.encode
                return self._prefix + encode(self._convert(key, _to_stored) if self._is_converted else key)
        except (UnorderableKey, OverflowError) as error:
            problem = f"can't be stored: {error}"
        raise InvalidArgument(f"key {key!r:.200} {problem}")

    def decode(self, stored: bytes) -> K:
        """Return the key for a stored key. Raises InvalidValue if it has another type.

        A datetime is returned in UTC. In text keys, bytes that aren't UTF-8 are escaped as in file names.
        """
        data = stored[len(self._prefix) :]
        if self._is_text:
            return data.decode(errors="surrogateescape")  # type: ignore[return-value]
        try:
            return self._decode_typed(data)
        except (CorruptKey, IndexError, OverflowError, TypeError, ValueError) as error:
            raise_unless_own(error, self._decode_typed, data)
        raise InvalidValue(
            f"key {stored!r:.200}: the stored key is not a valid {self._type_name}; delete it through the client, "
            "adapt key=, or give the collection a prefix of its own",
            stored.decode(errors="surrogateescape"),
            "",
        )

    def _decode_typed(self, data: bytes) -> K:
        """Return the key that `data` encodes. Errors aren't wrapped, because a signal handler may have raised them."""
        try:
            key: Any = encoding.decode(data)
        except CorruptKey as error:
            raise error.__cause__ or error from None
        if self._is_converted:
            key = self._convert(key, _from_stored)
        if type(key) is not self._plain_type and (problem := self._mismatch(key)) is not None:
            raise TypeError(problem)
        return key  # type: ignore[no-any-return]

    def may_have_unknown_member(self, stored: bytes) -> bool:
        """Return whether a key that `decode` refuses might be valid for a program whose enums have more members."""
        with suppress(CorruptKey):
            key = encoding.decode(stored[len(self._prefix) :])
            parts = key if isinstance(key, tuple) else (key,)
            return len(parts) == len(self._parts) and any(issubclass(kind, Enum) for kind in self._parts)
        return False

    def describe(self, stored: bytes) -> str:
        """Return a stored key for a message: a typed key as its value and the prefix, any other as text."""
        with suppress(InvalidValue):
            if not self._is_text:
                return f"{self.decode(stored)!r:.200} of {self._prefix.decode(errors='replace')!r}"
        return f"{stored.decode(errors='surrogateescape')!r:.200}"

    def span(self, prefix: Bound[K], start: Bound[K], end: Bound[K]) -> Span:
        """Return the stored range of the keys that begin with `prefix` and lie from `start` to `end`."""
        if prefix is not None and not (self._is_text or self._is_tuple):
            raise InvalidArgument(f"prefix= needs text or tuple keys, not {self._type_name}: give start= and end=")
        first = self._prefix if prefix is None else self.encode(prefix, is_bound=True)
        after = encoding.after_composite_prefix if self._is_tuple and prefix is not None else prefix_end
        low = first if start is None else self.encode(start, is_bound=True)
        high = None if end is None else self.encode(end, is_bound=True)
        return intersection((first, after(first)), (low, high)) or (first, first)

    def _convert(self, key: Any, convert: Callable[[Any, Any], Any]) -> Any:
        """Return `key` with `convert(part, kind)` in place of each part. Raises TypeError for a key of another form."""
        if not self._is_tuple:
            return convert(key, self._parts[0])
        if not isinstance(key, tuple) or len(key) > len(self._parts):
            raise TypeError(f"{key!r} is not a {self._type_name}")
        return tuple(map(convert, key, self._parts))

    def _mismatch(self, key: Any, *, is_bound: bool = False) -> str | None:
        """Return how `key` differs from the key type, or None if it doesn't."""
        advice = "give text, such as str(key)" if self._is_text else f"this collection's keys are {self._type_name}"
        if self._is_tuple and not isinstance(key, tuple):
            return f"has the type {type(key).__name__}: {advice}"
        parts = key if self._is_tuple else (key,)
        if len(parts) > len(self._parts) or (len(parts) < len(self._parts) and not is_bound):
            return f"has the length {len(parts)}: {advice}"
        for position, (part, kind) in enumerate(zip(parts, self._parts, strict=False)):
            if not _is_of_type(part, kind):
                return f"has the type {type(part).__name__}{f' at index {position}' * self._is_tuple}: {advice}"
            if kind is datetime and part.utcoffset() is not None:
                part.astimezone(UTC)  # raises OverflowError for a time that could be stored but not read
        return None


def _is_plain_enum(kind: Any) -> bool:
    """Return whether `kind` is an enum that has members, and whose values are text or integers."""
    members = kind.__members__.values() if isinstance(kind, type) and issubclass(kind, Enum) else ()
    return bool(members) and all(isinstance(each.value, str) or _is_of_type(each.value, int) for each in members)


def _is_of_type(part: object, kind: type) -> bool:
    """Return whether `part` is a value of `kind`. A datetime is not a date here, because its time would be lost."""
    if kind is int:
        return as_whole_number(part) is not None
    return isinstance(part, kind) and not (kind is date and isinstance(part, datetime))


def _to_stored(part: Any, kind: type) -> Any:
    """Return the value that is encoded for a part of a key."""
    if kind is date:
        return date.isoformat(part)
    return part.value if issubclass(kind, Enum) else part


def _from_stored(stored: Any, kind: type) -> Any:
    """Return the part of a key for a decoded value. Raises ValueError or TypeError if there is none."""
    part = date.fromisoformat(stored) if kind is date else kind(stored) if issubclass(kind, Enum) else stored
    # Another spelling of a date, or an enum's fallback member, would give a key that leads to another record.
    if _to_stored(part, kind) != stored:
        raise ValueError(f"{stored!r} is not the stored form of {part!r}")
    return part
