"""The types that a user's state, arguments and results can have, and their values as bytes.

msgspec encodes and decodes all values by their annotation. Types that it would encode but not give back the same (a
bare `dict`, `Any`, a class that it doesn't know) are refused before anything is stored.
"""

from collections.abc import Callable
from operator import or_
from typing import Annotated, Any, Final, NamedTuple, get_args, get_origin

import msgspec
from msgspec import inspect

from aegis_replication._base.interruptions import raise_unless_own
from aegis_replication._classes.containers import (
    copy_defaults,
    in_order,
    instead_of,
    needs_copy,
    set_defaults,
)
from aegis_replication._classes.type_forms import form_of, form_with_records

INT64_RANGE = range(-(2**63), 2**63)

RESULT_BYTES_MAX = 8 * 1024 * 1024
"""How many bytes of a result one packet to a client can hold."""

_FIXED_SIZE_TYPES = frozenset((bool, int, float, type(None)))
_CONSTANT_FACTORIES: Final = (msgspec.NODEFAULT, list, dict, set, frozenset, tuple, bytearray)


class Shape(NamedTuple):
    """The properties of a type that determine how its values are stored."""

    mutable: bool = False  # whether values can be changed in place
    has_set: bool = False  # whether values hold sets, which are sorted so that equal ones have equal bytes
    has_text_set: bool = False  # whether values hold sets that Python orders anew in each process
    has_other_keys: bool = False  # whether values hold dicts whose keys aren't text, which msgspec can't sort
    has_post_init: bool = False  # whether a user's __post_init__ runs each time that a value is decoded
    has_parts: bool = False  # whether a value can hold others that can be changed in place
    has_defaults: bool = False  # whether values hold dataclasses with optional fields
    has_factories: bool = False  # whether values hold fields whose default may differ each time
    shared_default_ids: frozenset[int] = frozenset()  # of the mutable defaults, which msgspec doesn't copy

    def merged_with(self, other: "Shape") -> "Shape":
        """Return the shape of a type that holds, or is, either of the two."""
        return Shape(*map(or_, self, other))

    def as_container(self, *, mutable: bool = True, **own: Any) -> "Shape":
        """Return the shape of a container of values with this shape."""
        return self.merged_with(Shape(mutable, has_parts=self.mutable, **own))


class ChangedByLoading(TypeError):
    """A value's `__post_init__` changes it each time that it is decoded."""


class Unsupported(Exception):
    """The type can't be replicated. The text says why, and what to use instead."""


_ATOMIC_TYPES = (
    inspect.NoneType,
    inspect.BoolType,
    inspect.IntType,
    inspect.FloatType,
    inspect.StrType,
    inspect.BytesType,
    inspect.DateTimeType,
    inspect.TimeType,
    inspect.DateType,
    inspect.TimeDeltaType,
    inspect.UUIDType,
    inspect.DecimalType,
    inspect.EnumType,
    inspect.LiteralType,
)
_SORTABLE_TYPES = (
    inspect.BoolType,
    inspect.IntType,
    inspect.FloatType,
    inspect.StrType,
    inspect.BytesType,
    inspect.DateType,
    inspect.UUIDType,
)


def shape_of(hint: Any) -> Shape:
    """Return the shape of the annotation `hint`. Raises Unsupported if it can't be replicated."""
    shape = _ShapeVisitor().visit(_type_info(hint))
    if shape.has_set and shape.has_other_keys:
        raise Unsupported(
            "holds a set and a dict whose keys aren't text: use tuple keys joined into text, or two attributes"
        )
    return shape


def shape_of_call(arguments: type) -> Shape:
    """Return the joint shape of a method's parameters, which unlike one value may mix sets with any dicts."""
    return _ShapeVisitor().visit(_type_info(arguments))


def key_and_value(hint: Any) -> tuple[Any, Any] | None:
    """Return the types of keys and values of a plain dict[...]; None for any other type. Raises Unsupported."""
    info = _type_info(hint)
    plain = isinstance(info, inspect.DictType) and info.min_length is None and info.max_length is None
    arguments = get_args(hint)
    if not plain or len(arguments) != 2:
        return None
    return key_and_value(arguments[0]) if get_origin(hint) is Annotated else (arguments[0], arguments[1])


def without_aliases(hint: Any) -> Any:
    """Return the type that `hint` names, if it is a NewType, a `type` alias, Final, or Annotated without limits."""
    origin = get_origin(hint)
    if hasattr(hint, "__supertype__"):
        return without_aliases(hint.__supertype__)
    if origin is Final or (origin is Annotated and _is_unlimited_dict(_type_info(hint))):
        return without_aliases(get_args(hint)[0])
    if type(alias := origin or hint).__name__ == "TypeAliasType":
        given = dict(zip(alias.__type_params__, get_args(hint), strict=False))
        parameters = getattr(alias.__value__, "__parameters__", ())
        return without_aliases(
            alias.__value__[tuple(map(given.get, parameters))] if given and parameters else alias.__value__
        )
    return hint


def _is_unlimited_dict(info: inspect.Type) -> bool:
    """Return whether a type is a dict of any length."""
    if isinstance(info, inspect.Metadata):
        return _is_unlimited_dict(info.type)
    return isinstance(info, inspect.DictType) and info.min_length is None and info.max_length is None


def is_dict_only_as_container(hint: Any) -> bool:
    """Return whether a type admits a dict, but nothing that is encoded as an array, as `dict[str, int] | None` does."""
    form = form_of(_type_info(hint))
    members: list[Any] = list(form[1:]) if form[0] == "union" else [form]
    return [each[0] for each in members if not isinstance(each, str) and each[0] != "values"] == ["dict"]


def _type_info(hint: Any) -> inspect.Type:
    """Return what msgspec says of an annotation. Raises Unsupported if it can't decode it."""
    try:
        return inspect.type_info(hint)
    except TypeError as error:  # for instance of an ambiguous union
        raise Unsupported(f"can't be decoded: {error}") from None


class _ShapeVisitor:
    """Finds the shape of a type from the shapes of the types that it holds."""

    def __init__(self) -> None:
        # The classes around the type that is being visited.
        self._enclosing_classes: list[type] = []

    def visit(self, info: inspect.Type) -> Shape:
        """Return the shape of one type. Raises Unsupported."""
        match info:
            case inspect.Metadata(type=inner):
                return self.visit(inner)
            case inspect.AnyType():
                raise Unsupported("is not fully typed: specify the element types, such as dict[str, int] or list[str]")
            case _ if isinstance(info, _ATOMIC_TYPES):
                return Shape()
            case inspect.ByteArrayType():
                return Shape(mutable=True)
            case inspect.UnionType(types=types):
                return self._visit_all(types)
            case inspect.TupleType(item_types=types):
                return self._visit_all(types).as_container(mutable=False)
            case inspect.VarTupleType(item_type=item):
                return self.visit(item).as_container(mutable=False)
            case inspect.ListType(item_type=item):
                return self.visit(item).as_container()
            case inspect.SetType(item_type=item) | inspect.FrozenSetType(item_type=item):
                _require_sortable(item)
                is_text = _has_randomized_hash(item)
                return Shape(mutable=isinstance(info, inspect.SetType), has_set=True, has_text_set=is_text)
            case inspect.DictType(key_type=key, value_type=value):
                other_keys = not isinstance(key, inspect.StrType)
                return self._visit_all((key, value)).as_container(has_other_keys=other_keys)
            case inspect.StructType(cls=cls, fields=fields):
                return self._fields(cls, fields, (get_origin(cls) or cls).__struct_config__.frozen)
            case inspect.DataclassType(cls=cls, fields=fields):
                if (options := getattr(get_origin(cls) or cls, "__dataclass_params__", None)) is None:
                    raise Unsupported(f"uses {cls.__qualname__}, a class of attrs: use a dataclass or a msgspec.Struct")
                shape = self._fields(cls, fields, options.frozen)
                return shape.merged_with(Shape(has_defaults=not all(field.required for field in fields)))
            case inspect.NamedTupleType(cls=cls, fields=fields):
                return self._fields(cls, fields, True)
            case inspect.TypedDictType(cls=cls, fields=fields):
                return self._fields(cls, fields, False)
        name = getattr(getattr(info, "cls", None), "__qualname__", type(info).__name__)
        instead = instead_of(name, "use a dataclass, a msgspec.Struct or a builtin type")
        raise Unsupported(f"uses {name}, which has no encoding: {instead}")

    def _visit_all(self, infos: tuple[inspect.Type, ...]) -> Shape:
        """Return the shape of a type that can hold values of all these types."""
        shape = Shape()
        for info in infos:
            shape = shape.merged_with(self.visit(info))
        return shape

    def _fields(self, cls: type, fields: tuple[inspect.Field, ...], frozen: bool) -> Shape:
        """Return the shape of a class with these fields."""
        if cls in self._enclosing_classes:  # values could nest so deeply that only some nodes can decode them
            raise Unsupported(f"uses {cls.__qualname__}, which contains itself: keep such values in a dict by id")
        self._enclosing_classes.append(cls)
        shape = self._visit_all(tuple(field.type for field in fields)).as_container(
            mutable=not frozen,
            has_post_init=hasattr(get_origin(cls) or cls, "__post_init__"),
            has_factories=any(field.default_factory not in _CONSTANT_FACTORIES for field in fields),
            shared_default_ids=frozenset(
                id(field.default) for field in fields if needs_copy(field.default) and self.visit(field.type).mutable
            ),
        )
        self._enclosing_classes.pop()
        return shape


def _require_sortable(item: inspect.Type) -> None:
    """Raise Unsupported unless elements of a set can be sorted: the set's own order differs between processes."""
    match item:
        case inspect.TupleType(item_types=types):
            for each in types:
                _require_sortable(each)
        case inspect.VarTupleType(item_type=each) | inspect.Metadata(type=each):
            _require_sortable(each)
        case _ if not isinstance(item, _SORTABLE_TYPES):
            raise Unsupported(
                f"has a set of {type(item).__name__.removesuffix('Type')}, which can't be sorted: "
                "use a set of one of int, str, bytes, float, date, UUID or tuples of these"
            )


def _has_randomized_hash(item: inspect.Type) -> bool:
    """Whether Python hashes such elements differently in each process."""
    match item:
        case inspect.TupleType(item_types=types):
            return any(map(_has_randomized_hash, types))
        case inspect.VarTupleType(item_type=each) | inspect.Metadata(type=each):
            return _has_randomized_hash(each)
    return isinstance(item, (inspect.StrType, inspect.BytesType, inspect.DateType))


class Codec:
    """Encodes and decodes values of one annotated type. Raises TypeError for values that aren't of this type."""

    __slots__ = ("_decode", "_encode", "exact_type", "form", "shape")

    def __init__(self, hint: Any, *, beside_set: bool = False) -> None:
        """`beside_set` says that snapshots keep each value together with a set, which sorts the dicts in it too."""
        self.shape = shape_of(hint)
        order: Any = "deterministic" if self.shape.has_set or beside_set else None
        self._encode: Callable[[Any], bytes] = msgspec.msgpack.Encoder(order=order).encode
        self._decode: Callable[[bytes], Any] = msgspec.msgpack.Decoder(hint).decode
        if default_ids := self.shape.shared_default_ids:
            decode = self._decode
            self._decode = lambda data: copy_defaults(decode(data), default_ids)
        # The annotation if it is a builtin type whose values come back from a snapshot as they are, else None.
        self.exact_type: Any = hint if hint in (int, str, bytes, bool, float, type(None)) else None
        self.form = form_with_records(hint)

    def encode(self, value: Any) -> bytes:
        """Return a value as bytes. Equal values give equal bytes.

        For that, sets are sorted. If the type has any, dicts beside them are sorted by their keys too. Other dicts keep
        their order.
        """
        try:
            return self._encode(value)
        except (msgspec.MsgspecError, OverflowError, ValueError, TypeError) as error:
            raise_unless_own(error, self._encode, value)
            raise TypeError(str(error)) from None

    def decode(self, data: bytes) -> Any:
        """Return the value that `encode` wrote."""
        try:
            return self._decode(data)
        except (msgspec.MsgspecError, ValueError) as error:
            raise_unless_own(error, self._decode, data)
            raise TypeError(str(error)) from None

    def decode_for_state(self, data: bytes) -> Any:
        """Return the value that `encode` wrote, for use in a state: its sets have the same order on all replicas."""
        return self.in_order(self.decode(data))

    def in_order(self, value: Any) -> Any:
        """Return `value` with the same order on all replicas for its sets, as `decode_for_state` does."""
        return in_order(value) if self.shape.has_text_set else value

    def normalized(self, value: Any) -> Any:
        """Return `value` as it would come back from a snapshot. It shares nothing that can change with `value`."""
        exact = self.exact_type
        plain = type(value) is exact and (exact is not int or value in INT64_RANGE) and value == value
        if plain and (exact is not str or value.isascii()):  # other text may hold half a surrogate pair
            return value
        return self.decode_stable(self.encode(value))

    def decode_stable(self, data: bytes) -> Any:
        """Return the same as `decode_for_state`. Raises TypeError if each decoding would change the value."""
        value = self.decode_for_state(data)
        return self.require_stable(value) if self.shape.has_post_init else value

    def require_stable(self, value: Any) -> Any:
        """Return a decoded value. Raises ChangedByLoading if decoding it again would change it."""
        encoded = self.encode(value)
        if self.encode(self.decode(encoded)) != encoded:
            raise ChangedByLoading("__post_init__ runs whenever a value is loaded, and changes this one each time")
        return value

    def answer(self, value: Any) -> Any:
        """Return `value` as a result: checked and copied, with sorted lists for sets, whose bytes are always equal."""
        if type(value) in _FIXED_SIZE_TYPES or (type(value) in (str, bytes) and len(value) <= RESULT_BYTES_MAX // 8):
            return self.normalized(value)  # too short to exceed the limit
        encoded = self.encode(value)
        if len(encoded) > RESULT_BYTES_MAX:  # else the command would be applied, and its client never get the result
            raise TypeError(f"{len(encoded):,} bytes, {RESULT_BYTES_MAX:,} are the most: answer in parts")
        settled = self.decode(encoded)
        if self.shape.has_post_init:
            self.encode(settled)  # which the node will do, too
        return msgspec.msgpack.decode(self.encode(settled)) if self.shape.has_set else settled


class StateCodec(Codec):
    """A Codec for attributes. It sets the fields that a decoded dataclass leaves to the defaults on its class.

    Otherwise such a field would stay absent from the encoding, and a later default would change the stored value.
    """

    __slots__ = ()

    def decode_for_state(self, data: bytes) -> Any:
        """Return the value that `encode` wrote, with all fields set."""
        value = self.decode(data)
        if self.shape.has_text_set:
            value = in_order(value)
        return set_defaults(value) if self.shape.has_defaults else value

    def encode_checked(self, value: Any) -> bytes:
        """Return a decoded value as bytes. Raises TypeError if a default has given it a field of the wrong type."""
        data = self.encode(value)
        if self.form:
            self.decode(data)
        return data
