"""An instance as replicas hold it: the bytes of each attribute, which need no class to be changed or stored."""

from collections.abc import Generator, Iterable, Iterator
from itertools import chain
from typing import Any, Final, TypeAlias

import msgspec

from aegis_replication._keys.instances.messages import Change, Edit, EditItems, Effect
from aegis_replication._keys.instances.patches import apply_patch
from aegis_replication.state_machine.base import STEP_KEYS

ABSENT_TOKEN: Final = 0
"""The token of an instance that doesn't exist."""

CALLS_TOKEN: Final = 1
"""The token of an instance that only logged calls have written. Its bytes may differ between replicas."""

PART_BYTES: Final = 256 * 1024
"""The size of the parts of a large attribute. Replicated state depends on it: never change it."""

Items: TypeAlias = dict[bytes, bytes]
"""The encoded keys and values of a dict attribute, in its order."""

Value: TypeAlias = bytes | Items
"""An attribute. As bytes, a dict is an array of pairs. It is divided into items when one of them first changes."""

_PAIR: Final = b"\x92"  # msgpack's header of an array of two

_encode = msgspec.msgpack.Encoder().encode
_decode_pairs = msgspec.msgpack.Decoder(list[tuple[msgspec.Raw, msgspec.Raw]]).decode
_decode_raw = msgspec.msgpack.Decoder(msgspec.Raw).decode


class _Row(msgspec.Struct, array_like=True, gc=False):
    """The value of an instance's row. CALLS_TOKEN is left out, which gives the layout that earlier releases read."""

    clock_ms: int
    values: dict[str, bytes]
    token: int = CALLS_TOKEN


_decode_row = msgspec.msgpack.Decoder(_Row).decode


class EncodedInstance(msgspec.Struct):
    """The state of one instance."""

    token: int  # identifies this state. Each effect gives the instance a new one.
    clock_ms: int  # of its last command
    values: dict[str, Value]  # by attribute
    size_bytes: int = 0  # of all values, whether or not they are divided into items
    # Decoded copies, which only residents keep. They are not replicated.
    view: Any = None  # the Instance on which queries run
    draft: Any = None  # the Draft on which this node ran the last command

    @classmethod
    def from_row(cls, row: bytes) -> EncodedInstance:
        """Return the instance that `to_row` wrote."""
        found: Any = _decode_row(row)
        return cls(found.token, found.clock_ms, found.values, sum(map(len, found.values.values())))

    def to_row(self) -> bytes:
        """Return the instance as the value of a row. Attributes are sorted, because a restore may reorder them."""
        values = {name: each if type(each) is bytes else as_bytes(each) for name, each in sorted(self.values.items())}
        return _encode((self.clock_ms, values) if self.token == CALLS_TOKEN else (self.clock_ms, values, self.token))

    def copy(self) -> EncodedInstance:
        """Return a copy that later changes don't affect."""
        values = {name: each if isinstance(each, bytes) else each.copy() for name, each in self.values.items()}
        return EncodedInstance(self.token, self.clock_ms, values, self.size_bytes)

    def items_of(self, name: str) -> Items:
        """Return the items of a dict attribute."""
        value = self.values[name]
        if isinstance(value, bytes):
            self.set(name, value := split_items(value))
        return value

    def set(self, name: str, value: Value) -> None:
        """Replace or add an attribute."""
        self.size_bytes += _size_of(value) - _size_of(self.values.get(name, b""))
        self.values[name] = value

    def edit(self, change: Edit | EditItems) -> None:
        """Apply a change of an attribute that the instance has."""
        if isinstance(change, Edit):
            value = as_bytes(self.values[change.attribute])
            self.values[change.attribute] = patched = apply_patch(value, change.patch)
            self.size_bytes += len(patched) - len(value)
            return
        items = self.values[change.attribute]
        if isinstance(items, bytes):
            items = self.items_of(change.attribute)
        count, growth = len(items), 0
        for key in change.removed:
            growth -= len(key) + len(items.pop(key))
        for key, patch in change.written:
            old = items.get(key, b"")
            items[key] = new = patch if type(patch) is bytes else apply_patch(old, patch)
            growth += len(new) - len(old) if old else len(key) + len(new)
        if len(items) != count:
            growth += _framing_bytes(len(items)) - _framing_bytes(count)
        self.size_bytes += growth

    def growth_by(self, changes: Iterable[Edit | EditItems]) -> int:
        """Return by how many bytes `edit` would enlarge the instance with changes of different attributes."""
        growth = 0
        for change in changes:
            if isinstance(change, Edit):
                value = as_bytes(self.values[change.attribute])
                growth += len(apply_patch(value, change.patch)) - len(value)
                continue
            items = self.items_of(change.attribute)
            keys = {*change.removed, *(key for key, _ in change.written)}
            before = {key: items[key] for key in keys if key in items}
            after = {key: apply_patch(items.get(key, b""), patch) for key, patch in change.written}
            growth += sum(map(len, chain(after, after.values()))) - sum(map(len, chain(before, before.values())))
            growth += _framing_bytes(len(items) + len(after) - len(before)) - _framing_bytes(len(items))
        return growth

    def apply(self, changes: Iterable[Change]) -> Iterator[int]:
        """Apply changes in steps."""
        for change in changes:
            if isinstance(change, Edit | EditItems):
                self.edit(change)
            else:
                self.set(change.attribute, (yield from join_parts(change.parts)))


def edit_row(row: bytes, effect: Effect) -> bytes | None:
    """Return a row after an effect that is based on it and only sets short attributes; None after any other."""
    found = _decode_row(row)
    if found.token != effect.base:
        return None
    for change in effect.changes:
        if type(change) is not Edit or type(change.patch) is not bytes:
            return None
        found.values[change.attribute] = change.patch
    return _encode((effect.clock_ms, found.values, effect.token))


def _size_of(value: Value) -> int:
    """Return the length of `as_bytes(value)`."""
    if isinstance(value, bytes):
        return len(value)
    return _framing_bytes(len(value)) + sum(map(len, value)) + sum(map(len, value.values()))


def _framing_bytes(count: int) -> int:
    """Return the bytes of the headers in an array of `count` pairs."""
    return len(array_header(count)) + count


def split_items(pairs: bytes) -> Items:
    """Return the items of an array of pairs."""
    return {bytes(key): bytes(value) for key, value in _decode_pairs(pairs)}


def array_header(count: int) -> bytes:
    """Return the shortest header of a msgpack array, which is the one that an encoder writes."""
    if count < 16:
        return bytes((0x90 + count,))
    return b"\xdc" + count.to_bytes(2) if count < 2**16 else b"\xdd" + count.to_bytes(4)


def as_bytes(value: Value) -> bytes:
    """Return a whole attribute as bytes."""
    if isinstance(value, bytes):
        return value
    return b"".join([array_header(len(value)), *[_PAIR + key + each for key, each in value.items()]])


def parts_of(value: Value) -> Iterator[bytes]:
    """Yield an attribute in parts: slices of its bytes, or arrays of its items. An empty dict has none."""
    if isinstance(value, bytes):
        yield from (value[first : first + PART_BYTES] for first in range(0, len(value), PART_BYTES))
    else:
        yield from (b"".join((array_header(len(pairs)), *pairs)) for pairs in _runs_of_pairs(value))


def stream_of(value: Value) -> Iterator[bytes]:
    """Return the result of `as_bytes` in bounded slices."""
    if isinstance(value, bytes):
        return parts_of(value)
    return chain([array_header(len(value))], map(b"".join, _runs_of_pairs(value)))


def _runs_of_pairs(items: Items) -> Iterator[list[bytes]]:
    """Yield the encoded pairs of a dict in runs of about PART_BYTES."""
    pairs: list[bytes] = []
    size = 0
    for key, value in items.items():
        pairs.append(pair := _PAIR + key + value)
        if (size := size + len(pair)) >= PART_BYTES:
            yield pairs
            pairs, size = [], 0
    if pairs:
        yield pairs


def join_parts(parts: list[bytes]) -> Generator[int, None, Value]:
    """Return the attribute that `parts_of` has divided, in steps."""
    if len(parts) == 1 and len(parts[0]) <= PART_BYTES:
        return parts[0]
    if parts and not _is_whole_value(parts[0]):
        return b"".join(parts)
    items: Items = {}
    for part in parts:
        items |= split_items(part)
        yield STEP_KEYS
    return items


def _is_whole_value(data: bytes) -> bool:
    """Return whether `data` is a complete msgpack value, which the first of several slices never is."""
    try:
        _decode_raw(data)
    except msgspec.DecodeError:
        return False
    return True
