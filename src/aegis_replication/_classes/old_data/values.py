"""The values of a user's class as logged calls need them: equal in bytes and in order on all replicas.

Sets iterate in sorted order, dicts beside sets are sorted, `__post_init__` may change a stored value, and a key must
have its annotated type. The results of logged calls depend on each of these rules.
"""

from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from aegis_replication._classes.attributes import DictAttribute, ValueAttribute
from aegis_replication._classes.containers import SCALAR_TYPES, field_names, set_field
from aegis_replication._classes.journal import TrackedDict, TrackedDictOfObjects
from aegis_replication._classes.old_data.newer_fields import FieldsByPlace
from aegis_replication._classes.old_data.ordered_sets import OrderedKeys
from aegis_replication._classes.ordered_sets import as_ordered_set
from aegis_replication._classes.shapes import Codec, Shape, StateCodec
from aegis_replication._keys.instances.encoded import EncodedInstance, as_bytes
from aegis_replication._keys.instances.messages import Edit, EditItems
from aegis_replication._keys.instances.patches import Patch, apply_patch


def is_sortable(shape: Shape) -> bool:
    """Return whether the releases without effects accept a value of this shape. Equal ones then have equal bytes."""
    return not (shape.has_unsortable_set or (shape.has_set and shape.has_other_keys))


def in_order(value: Any) -> Any:
    """Return `value` with the same order in every process for each set within it. Lists and objects change in place."""
    kind: Any = type(value)
    if kind in SCALAR_TYPES:
        return value
    if kind is set or kind is frozenset:
        return as_ordered_set(value)
    if kind is dict:
        items = [(in_order(key), in_order(each)) for key, each in value.items()]
        value.clear()
        value.update(items)
    elif kind is list:
        value[:] = map(in_order, value)
    elif isinstance(value, tuple):
        return tuple(map(in_order, value)) if kind is tuple else kind(*map(in_order, value))
    else:
        for name in field_names(kind):
            before = getattr(value, name)
            after = in_order(before)
            if after is not before:
                set_field(value, name, after)
    return value


class SortingCodec(Codec):
    """The Codec of a logged call's result."""

    __slots__ = ()

    def _make_encoder(self) -> Callable[[Any], bytes]:
        """Return an encoder that sorts sets, and the dicts beside them."""
        if self.shape.has_set and is_sortable(self.shape):
            return msgspec.msgpack.Encoder(order="deterministic").encode
        return super()._make_encoder()

    def _is_complete(self, value: Any, data: bytes) -> bool:
        """Return True: a value is whatever msgspec and `__post_init__` have made of it."""
        return True

    def require_zones_kept(self, value: Any) -> None:
        """Accept any time of day, because a logged call was acknowledged."""

    def answer(self, value: Any) -> Any:
        """Return `value` as a result, with sorted lists for sets."""
        settled = super().answer(value)
        if self.shape.has_post_init:
            self.encode(settled)  # which the node will do, too
        return msgspec.msgpack.decode(self.encode(settled)) if self.shape.has_set else settled


class SortingStateCodec(SortingCodec, StateCodec):
    """The Codec of an attribute during logged calls."""

    __slots__ = ()

    def _make_replacer(self) -> None:
        """Return None: `in_order` replaces the sets, and dicts stay builtin."""

    def sort_dicts(self) -> None:
        """Sort the dicts in each value, because snapshots keep it together with a key that has a set."""
        if is_sortable(self.shape):
            self._encode = msgspec.msgpack.Encoder(order="deterministic").encode

    def decode_for_state(self, data: bytes) -> Any:
        """Return the value that `encode` wrote. Its sets have the same order on all replicas."""
        return self._in_order(super().decode_for_state(data))

    def with_newer_fields(self, value: Any, stored: bytes) -> Any:
        """Return `value`. Unknown fields stay with their places, and not with objects."""
        return value

    def completed(self, value: Any, stored: bytes) -> tuple[Any, bytes]:
        """Return the decoded `value` of `stored`, and its bytes with both its defaults and the unknown fields."""
        known = self.encode_checked(value)
        return value, FieldsByPlace().merge(self.form, stored, known, known, "")

    def _in_order(self, value: Any) -> Any:
        """Return `value` with the same order on all replicas for its sets."""
        return in_order(value) if self.shape.has_text_set else value

    def settled(self, value: Any, data: bytes, *, is_changed: bool = True) -> Any:
        """Return the decoded `data`. Raises TypeError if each decoding would change the value."""
        decoded = self.decode_for_state(data)
        return self.require_stable(decoded) if self.shape.has_post_init else decoded

    def require_builtin(self, value: Any, *, has_parts: bool) -> None:
        """Accept any container, because a logged call was acknowledged."""

    def require_attributes_kept(self, value: Any, copy: Any, before: bytes | None, found: Any) -> None:
        """Accept any loss, likewise."""

    def as_key(self, key: Any) -> Any:
        """Return a new key as it is stored. Raises TypeError if that one is only equal to `key`, as 1.0 is to 1."""
        settled = self.normalized(key)
        if settled is not key and (
            type(settled) is not type(self._in_order(key)) or self.encode(settled) != self.encode(key)
        ):
            raise TypeError(f"this key would come back as {settled!r}")
        if settled != key and not settled == self.normalized(settled):
            raise TypeError("a key must be equal to its copy, and a NaN isn't")
        return settled

    def require_keys_kept(self, keys: Any, converted: Any) -> None:
        """Raise TypeError for a converted key that isn't equal to its copy."""
        for key in converted:
            if not key == self.normalized(key):
                raise TypeError("a key must be equal to its copy, and a NaN isn't")


class _OrderedDict(TrackedDict):
    """A dict attribute of immutable values during logged calls."""

    __slots__ = ()

    def keys(self) -> Any:
        """Return the keys. Sets made of them have the same order on all replicas."""
        return OrderedKeys(self)


class _OrderedDictOfObjects(_OrderedDict, TrackedDictOfObjects):
    """A dict attribute of objects during logged calls. Queries share it with commands, and must leave no trace."""

    __slots__ = ()

    def _watch(self, key: Any, value: Any) -> None:
        """Have the value replaced by a copy after the query."""
        self.keep(key)

    def _scan(self, members: Iterator[Any], each_of: Callable[[Any], Any]) -> Iterator[Any]:
        """Iterate over the values or items one by one."""
        return map(each_of, self)


class LoggedValueAttribute(ValueAttribute):
    """An attribute other than a plain dict during logged calls."""

    codec_class = SortingStateCodec

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.is_watched = self.is_mutable

    def keep_fields(self, change: Edit, encoded: EncodedInstance, fields: FieldsByPlace) -> Edit:
        """Return a change that keeps the unknown fields of the stored value."""
        if not self._codec.form:
            return change
        stored = as_bytes(encoded.values[self.name])
        return Edit(self.name, fields.edit(self._codec, stored, apply_patch(stored, change.patch), self.where))

    def _watch(self, state: dict[str, Any]) -> None:
        """Have the value replaced by a copy after the query, which shares it with commands."""
        self._keep(state)


class LoggedDictAttribute(DictAttribute):
    """A dict attribute during logged calls."""

    codec_class = SortingStateCodec

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        if self._keys.shape.has_set and isinstance(self._values, SortingStateCodec):
            self._values.sort_dicts()

    def _dict_class(self) -> type[TrackedDict]:
        """Return the class of the attribute's dicts."""
        return _OrderedDictOfObjects if self.is_mutable else _OrderedDict

    def keep_fields(self, change: EditItems, encoded: EncodedInstance, fields: FieldsByPlace) -> EditItems:
        """Return a change that keeps the unknown fields of the stored values."""
        if not (codec := self._values).form:
            return change
        stored, removed, path = encoded.items_of(self.name), set(change.removed), f"{self.where}[*]"
        written: list[tuple[bytes, Patch]] = []
        for key, patch in change.written:
            new = apply_patch(stored.get(key, b""), patch)
            written.append((key, fields.edit(codec, stored.get(key), new, path, is_moved=key in removed)))
        for key in removed.difference(key for key, _ in written):
            fields.note_removed(codec.form, stored[key], path)
        return EditItems(self.name, change.removed, written)
