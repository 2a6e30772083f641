"""The comparison of a value with the one that readers would get from its encoding."""

import math
import sys
from collections import deque
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import is_dataclass
from datetime import UTC, datetime, time
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from inspect import isfunction
from operator import attrgetter
from types import UnionType
from typing import Any, Final, Union, get_origin

from aegis_replication._base.interruptions import raise_unless_own
from aegis_replication._values.annotations import field_types, is_model, is_typed_dict, parts_of
from aegis_replication._values.field_errors import FieldError

_ATOMS: Final = frozenset((type(None), bool, int, float, str, bytes))
_ABSENT: Final = object()

_OR_LOSSY: Final = ", or annotate the field with aegis.Lossy"
_CHANGED: Final = (
    "it would be read back as another value: make its validators, serializers and __post_init__ preserve it" + _OR_LOSSY
)
_MASKED: Final = "pydantic masks this secret, so it would be lost: give the field a serializer that reveals it"
_EXCLUDED: Final = "the field is excluded from serialization, so it would be lost: remove the exclusion" + _OR_LOSSY


class Lossy:
    """Marks a field of a stored type that need not be read back as it was written.

        class User(BaseModel):
            repeated_password: Annotated[str, aegis.Lossy] = Field(default="", exclude=True)

    Without the mark, a collection's write or a class's command fails if the field would be dropped or changed.
    """


class ValueChanged(FieldError):
    """A valid value would be read back as another one. The reason names types, but never values."""


class SubclassFieldLost(ValueChanged):
    """A value holds an instance of a subclass, with a field that the declared class lacks."""


class RoundTrip:
    """Compares the values of one type field by field, whatever `__eq__` their classes have.

    If it `may_narrow`, an instance of a subclass may lose the fields that the declared class lacks.
    """

    def __init__(self, kind: Any, *, may_narrow: bool = False) -> None:
        parts = parts_of(kind)
        self._kind, self._is_lossy, self._may_narrow = kind, _is_lossy(kind), may_narrow
        self._has_times = any(each is time for each in parts)
        keys = [item for each in parts if is_typed_dict(each) for item in (field_types(each) or {}).items()]
        self._keys, self._lossy_keys = {name for name, _ in keys}, {name for name, hint in keys if _is_lossy(hint)}
        unions = (parts_of(each, in_fields=False) for each in parts if get_origin(each) in (Union, UnionType))
        self._unions = [{cls for cls in map(_class_of, union) if isinstance(cls, type)} for union in unions]
        # Enums and named tuples of different classes may be equal.
        is_ambiguous = any(sum(issubclass(cls, Enum | tuple) for cls in union) > 1 for union in self._unions)
        self._trusts_equality = not is_ambiguous and not any(map(_has_own_equality, parts))
        # A generated `__eq__` can't be told from one that a dataclass defines, so theirs is never used. For those whose
        # fields can be compared with `==`, these functions return the fields, which is as fast.
        hints = [each for each in parts if isinstance(_class_of(each), type)]  # metadata may be unhashable
        classes = {_class_of(each) for each in hints if is_dataclass(_class_of(each))}
        nested = {_class_of(each) for each in hints if _class_of(each) in classes and _nests_own_equality(each)}
        flat = () if is_ambiguous else classes - nested
        self._field_getters = {cls: attrgetter(*names) for cls in flat if (names := compared_fields(cls))}

    def check(self, written: Any, read: Any) -> None:
        """Raise ValueChanged unless `read` is equivalent to `written`."""
        if self._has_times and not self._is_lossy:  # `==` ignores the zone that they lose
            require_zones_kept(written)
        is_equal = _equal(written, read) if self._trusts_equality else self._has_equal_fields(written, read)
        if not is_equal and not self._is_lossy:
            self._compare(written, read, self._kind)

    def _has_equal_fields(self, written: Any, read: Any) -> bool:
        """Return whether the values are of one class in `_field_getters`, and their fields are equal."""
        fields_of = self._field_getters.get(type(read))
        if fields_of is None or type(written) is not type(read):
            return False
        try:
            return bool(fields_of(written) == fields_of(read))
        except Exception as error:  # a field is unset, or its comparison has no truth value
            raise_unless_own(error, lambda: bool(fields_of(written) == fields_of(read)))
            return False

    def _compare(self, written: Any, read: Any, hint: Any) -> None:
        """Raise ValueChanged for the first difference. `hint` is the annotation of the enclosing field."""
        if (
            type(written) is tuple
            and type(read) is list
            and Sequence in map(_class_of, parts_of(hint, in_fields=False))
        ):
            written = list(written)
        hints = _field_hints(read.__class__)
        for step, before, after in self._pairs(written, read):
            if type(before) in _ATOMS and type(after) in _ATOMS and before == after:
                continue
            if self._has_equal_fields(before, after):
                continue
            try:
                self._compare(before, after, hints.get(step, hint))
            except ValueChanged as error:
                if self._is_converted_default(written, step, before, after):
                    continue
                cause = ValueChanged("", _EXCLUDED) if _is_excluded(type(written), step, before) else error
                raise cause.within(step) from None

    def _pairs(self, written: Any, read: Any) -> Iterable[tuple[str | int, Any, Any]]:
        """Return the corresponding parts of two values, with their names. Raises ValueChanged if there are none."""
        given: Any = type(written)
        found: Any = type(read)
        if (names := compared_fields(found)) is not None and self._is_compatible_class(given, found):
            must_keep = given is not found and not self._may_narrow
            if must_keep and (lost := {*(compared_fields(given) or ())}.difference(names)):
                why = f"{found.__name__} lacks this field of {given.__name__}: declare that class, or convert it"
                raise SubclassFieldLost(min(lost), why)
            before, after = _values(written, names), _values(read, names)
            if given is found and (extras := (before.keys() ^ after.keys()) - {*names}):
                raise ValueChanged(min(extras), _CHANGED)
            return [(name, each, after.get(name)) for name, each in before.items() if name in after or name in names]
        if isinstance(written, Mapping) and isinstance(read, Mapping) and len(written) == len(read):
            if written.keys() != read.keys():
                if any(key != key for key in written):
                    raise ValueChanged("", "a key must be equal to its copy, and a NaN isn't")
                return [("[...]", *pair) for pair in zip(written.items(), read.items(), strict=True)]
            # Only declared keys are named, because others may be secrets.
            keys = (key for key in written if key not in self._lossy_keys)
            return [(key if key in self._keys else "[...]", written[key], read[key]) for key in keys]
        if isinstance(written, Set) and isinstance(read, Set) and len(written) == len(read):
            written, read = set(written), set(read)  # the operators of a stored set would match local times
            if any(isinstance(each, datetime) for each in written - read):
                raise ValueChanged("", "a set wouldn't find a local time of a clock change: give the datetime in UTC")
            pairs = zip(sorted(written - read, key=repr), sorted(read - written, key=repr), strict=True)
            return [("[...]", *pair) for pair in pairs]
        is_other_class = (names is not None and compared_fields(given) is not None) or (
            isinstance(written, Enum) and isinstance(read, Enum) and written is not read
        )
        if not is_other_class:
            for sequence in (list, tuple, deque):
                if isinstance(written, sequence) and isinstance(read, sequence) and len(written) == len(read):
                    return zip(range(len(read)), written, read, strict=True)
            if (is_equal := _equal(written, read)) or _is_documented_change(written, read):
                return ()
            if given is found and (is_equal is None or found.__eq__ is object.__eq__):
                return [("", _state(written), _state(read))]
        raise ValueChanged("", self._reason(written, read))

    def _is_converted_default(self, owner: Any, name: str | int, written: Any, read: Any) -> bool:
        """Return whether a model's field has a default of another type, which pydantic converts only when reading."""
        field = type(owner).model_fields.get(name) if is_model(type(owner)) else None
        if field is None or name in owner.model_fields_set or not _equal(written, field.default):
            return False
        is_declared = any({type(written), type(read)} <= union for union in self._unions)
        is_simple = isinstance(written, str | int | float | Enum) or bool(_equal(written, ()))  # no part can be lost
        return is_simple and type(written) is not type(read) and not is_declared

    def _is_compatible_class(self, written: type, read: type) -> bool:
        """Return whether `written` is the class `read`, or a subclass that no union declares as its alternative."""
        if written is read:
            return True
        read = _class_of(read)
        closer = {_class_of(cls) for cls in written.__mro__ if issubclass(cls, read)} - {read}
        return issubclass(written, read) and not any(read in union and closer & union for union in self._unions)

    def _reason(self, written: Any, read: Any) -> str:
        """Return why `written` differs from `read`, and what to do."""
        if isinstance(written, float) and not math.isfinite(written):
            return "JSON has no NaN or infinity, so it would be lost: store None or a finite number"
        if isinstance(written, Mapping | Set) and isinstance(read, Mapping | Set) and len(written) != len(read):
            return "several keys would be stored as one, or an undeclared one dropped: give the declared keys and type"
        if type(written) is type(read):
            return _MASKED if hasattr(written, "get_secret_value") else _CHANGED
        change = f"{type(written).__name__} would be read back as {type(read).__name__}"
        if any({_class_of(type(written)), _class_of(type(read))} <= union for union in self._unions):
            return f"{change}: give the union's members a distinguishing tag, such as a Literal field"
        return f"{change}: declare the exact type and give a value of that type{_OR_LOSSY}"


def require_zones_kept(value: Any) -> None:
    """Raise ValueChanged for a time of day within `value` whose zone has no fixed offset. No encoding keeps that."""
    parts: Iterable[Any] = ()
    if isinstance(value, time) and value.tzinfo and value.utcoffset() is None:
        raise ValueChanged("", "a time would lose its zone: store the zone's name beside it")
    if isinstance(value, Mapping):
        parts = (*value, *value.values())
    elif isinstance(value, list | tuple | deque | Set):
        parts = value
    elif type(value) not in _ATOMS and (names := compared_fields(value.__class__)):
        parts = _values(value, names).values()
    for part in parts:
        require_zones_kept(part)


def _class_of(hint: Any) -> Any:
    """Return `hint` without its type arguments."""
    return (hint.__pydantic_generic_metadata__["origin"] if is_model(hint) else get_origin(hint)) or hint


def _is_lossy(hint: Any) -> bool:
    """Return whether `hint` has the mark Lossy."""
    return any(each is Lossy or isinstance(each, Lossy) for each in parts_of(hint, in_fields=False))


def _is_excluded(cls: type, name: str | int, value: Any) -> bool:
    """Return whether serialization omits the field `name` of a class if it has this value."""
    if hasattr(cls, "__attrs_attrs__"):
        return str(name).startswith("_")
    field = getattr(cls, "__pydantic_fields__", {}).get(name)
    condition = getattr(field, "exclude_if", None)
    return bool(field and (field.exclude or (condition and condition(value))))


def _has_own_equality(hint: Any) -> bool:
    """Return whether `hint` is a class with fields whose `==` may ignore some of them."""
    cls = get_origin(hint) or hint
    if field_types(cls) is None or not isfunction(cls.__eq__):  # built in, as for tuples and msgspec's structs
        return False
    return not is_model(cls) or cls.__eq__ is not sys.modules["pydantic"].BaseModel.__eq__


def _nests_own_equality(hint: Any) -> bool:
    """Return whether a field of the class `hint` holds, at any depth, a class for which `_has_own_equality` is true."""
    return any(_has_own_equality(part) for each in (field_types(hint) or {}).values() for part in parts_of(each))


@lru_cache(maxsize=1024)
def _field_hints(cls: Any) -> dict[Any, Any]:
    """Return the annotations of the fields of a class, if it has any."""
    return field_types(cls) or {}


@lru_cache(maxsize=1024)
def compared_fields(cls: Any) -> tuple[str, ...] | None:
    """Return the names of the fields that must be preserved; None for a class without fields."""
    if (types := field_types(cls)) is None:
        return None
    return tuple(name for name, hint in types.items() if not _is_lossy(hint))


def _values(owner: Any, names: tuple[str, ...]) -> dict[str, Any]:
    """Return the values of those fields that are set, and a model's extra fields."""
    if is_model(owner):  # getattr would warn of deprecated fields
        return {name: vars(owner)[name] for name in names if name in vars(owner)} | (owner.model_extra or {})
    return {name: value for name in names if (value := getattr(owner, name, _ABSENT)) is not _ABSENT}


def _equal(written: Any, read: Any) -> bool | None:
    """Return `written == read`, or None if that has no truth value, as for arrays."""
    try:
        return bool(written == read)
    except Exception as error:
        raise_unless_own(error, lambda: bool(written == read))
        return None


def _is_documented_change(written: Any, read: Any) -> bool:
    """Return whether the values are the same, although `==` says otherwise, as for a NaN or a converted zone."""
    if isinstance(written, float) and not math.isfinite(written):
        return repr(read) == repr(float(written))
    if isinstance(written, datetime) and isinstance(read, datetime) and written.tzinfo and read.tzinfo:
        return written.astimezone(UTC) == read.astimezone(UTC)
    if isinstance(written, datetime | time) and isinstance(read, datetime | time):
        return written.isoformat() == read.isoformat()
    return isinstance(written, Decimal | complex) and repr(written) == repr(read)


def _state(value: Any) -> Any:
    """Return the data that `copy` would take from an object; None if it has none."""
    try:
        return value.__reduce_ex__(4)[1:3]
    except TypeError:
        return None
