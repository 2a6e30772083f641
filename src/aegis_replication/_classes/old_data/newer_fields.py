"""Keeping the stored fields that this version of a class lacks, when a logged call rewrites a value.

The rule is that of an SQL UPDATE: such a field stays with its place, which is an attribute, a dict key or a field. An
element of a list has no place of its own. It keeps its fields if it is unchanged, or the only one that has changed.

An object that a command removes takes its fields with it. But if the command also stores one of the same class, that
may be a copy, which would lack them. Such a command fails. So does one that removes some of several elements which
differ only in such fields.
"""

from collections import defaultdict, deque
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from aegis_replication._classes.fields import (
    field_forms,
    format_field_paths,
    join_container,
    matching_form,
    split_container,
    unknown_fields,
)
from aegis_replication._classes.shapes import StateCodec
from aegis_replication._classes.type_forms import TypeForm, record_forms_in

_EMPTY_CONTAINERS: Final = (b"\x80", b"\x90")  # a map and an array

_encode = msgspec.msgpack.Encoder().encode


class FieldsByPlace:
    """The unknown fields in the values that one command changes.

    A value has three versions: as `stored`, as `known` to this class (decoded and encoded again), and the `new` one.
    """

    __slots__ = ("_removed", "_stored_classes")

    def __init__(self) -> None:
        # By the form of a class, as text: the unknown fields of the removed values that hold its objects.
        self._removed: dict[str, set[str]] = {}
        self._stored_classes: set[str] = set()  # of the objects that the command has added or changed

    def require_kept(self) -> None:
        """Raise TypeError if the command may have copied an object without its unknown fields."""
        if self._removed and (lost := [path for each in self._stored_classes for path in self._removed.get(each, ())]):
            raise TypeError(
                f"this command would move or replace objects without their field {format_field_paths(set(lost))}, "
                "which another version of the class has stored: declare the field, or name it in `__removed_fields__` "
                "to discard it"
            )

    def edit(self, codec: StateCodec, stored: bytes | None, new: bytes, path: str, *, is_moved: bool = False) -> bytes:
        """Return the bytes to store for a value that a call has used. `stored` is None for a new place."""
        if stored is None:
            self.note_added(codec.form)
            return new
        known = codec.encode(codec.decode_for_state(stored))
        if new != known or is_moved:
            return self.merge(codec.form, stored, known, new, path)
        return stored if unknown_fields(codec.form, stored, path) else new

    def note_added(self, form: TypeForm) -> None:
        """Note that the command stores a value in a new place."""
        self._stored_classes.update(map(repr, record_forms_in(form)))

    def note_removed(self, form: TypeForm, stored: bytes, path: str) -> None:
        """Note that the command removes a value."""
        if lost := unknown_fields(form, stored, path):
            for each in record_forms_in(form):
                self._removed.setdefault(repr(each), set()).update(lost)

    def merge(self, form: TypeForm, stored: bytes, known: bytes, new: bytes, path: str) -> bytes:
        """Return `new` with the unknown fields of `stored`."""
        if stored == known or not record_forms_in(form):
            if new != known:
                self.note_added(form)
            return new
        (is_map, olds), (_, knowns), (is_new_map, news) = map(_parts_of, (stored, known, new))
        member = matching_form(form, is_map, olds)
        is_container = bool(news) or new in _EMPTY_CONTAINERS
        if member is None or not is_container or member is not matching_form(form, is_new_map, news):
            self.note_removed(form, stored, path)
            if is_container:
                self.note_added(form)
            return new
        if member[0] == "fields" and new != known:
            self._stored_classes.add(repr(member))  # another object may have taken its place
        if member[0] == "list":
            merged = self._merge_elements(member[1], olds, knowns, news, f"{path}[*]")
        elif is_map:
            merged = self._merge_map(member, _as_dict(olds), _as_dict(knowns), _as_dict(news), path)
        else:
            forms = member[1:] if member[0] == "tuple" else list(field_forms(member).values())
            merged = [self.merge(*each, f"{path}[*]") for each in zip(forms, olds, knowns, news, strict=False)]
            merged += news[len(merged) :] + olds[len(forms) :]
        return new if merged == news else join_container(is_map, merged)

    def _merge_map(
        self, form: Any, olds: dict[bytes, bytes], knowns: dict[bytes, bytes], news: dict[bytes, bytes], path: str
    ) -> list[bytes]:
        """Return the keys and values of a merged dict or object."""
        fields = {} if form[0] == "dict" else {_encode(name): (name, each) for name, each in field_forms(form).items()}
        merged: list[bytes] = []
        for key in dict.fromkeys((*news, *olds)):
            name, own = ("*", form[2]) if form[0] == "dict" else fields.get(key, ("", None))
            where = f"{path}[*]" if form[0] == "dict" else f"{path}.{name}"
            if key not in news and own is None:
                merged += key, olds[key]
            elif key not in news:
                self.note_removed(own or "", olds[key], where)
                if form[0] == "dict":
                    self.note_removed(form[1], key, f"{path}[key]")
            elif own is not None and key in olds and key in knowns:
                merged += key, self.merge(own, olds[key], knowns[key], news[key], where)
            else:
                if news[key] != knowns.get(key) or (key not in olds and form[0] == "dict"):
                    self.note_added(form if form[0] == "dict" else own or "")
                merged += key, news[key]
        return merged

    def _merge_elements(
        self, form: TypeForm, olds: list[bytes], knowns: list[bytes], news: list[bytes], path: str
    ) -> list[bytes]:
        """Return the elements of a merged list."""
        if len(olds) != len(knowns):  # a `__post_init__` has changed the list, so no element can be matched
            for old in olds:
                self.note_removed(form, old, path)
            self.note_added(form)
            return news
        unmatched: defaultdict[bytes, deque[int]] = defaultdict(deque)
        for position, known in enumerate(knowns):
            unmatched[known].append(position)
        sources = [unmatched[new].popleft() if unmatched[new] else None for new in news]
        left = [position for positions in unmatched.values() for position in positions]
        if len(left) == sources.count(None) == 1 and sources.index(None) == left[0] and _is_in_place(sources):
            sources[left.pop()] = sources.index(None)
        for position in left:
            self.note_removed(form, olds[position], path)
        # Of elements that differ only in unknown fields, nothing tells which one the command has removed.
        kept = set(news)
        gone = {knowns[position]: olds[position] for position in left if knowns[position] in kept}
        doubtful = [old for known, old in zip(knowns, olds, strict=True) if gone.get(known, old) != old]
        for old in doubtful:
            self.note_removed(form, old, path)
        if None in sources or doubtful:
            self.note_added(form)
        return [
            new if at is None else self.merge(form, olds[at], knowns[at], new, path)
            for at, new in zip(sources, news, strict=True)
        ]


def _is_in_place(sources: Sequence[int | None]) -> bool:
    """Return whether all unchanged elements of a list have kept their positions."""
    return all(source in (None, position) for position, source in enumerate(sources))


def _parts_of(data: bytes) -> tuple[bool, list[bytes]]:
    """Return whether `data` is a map, and its keys and values or its elements."""
    is_map, parts = split_container(data)
    return is_map, list(map(bytes, parts))


def _as_dict(parts: list[bytes]) -> dict[bytes, bytes]:
    """Return alternating keys and values as a dict."""
    return dict(zip(parts[::2], parts[1::2], strict=True))
