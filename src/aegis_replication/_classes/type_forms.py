"""The types of commands' parameters as plain data, which nodes send to each other, and types made of that data."""

from collections.abc import Sequence
from enum import Enum
from typing import Any, Final, Literal, Union, get_origin

import msgspec
from msgspec import inspect

from aegis_replication._base.typed_decoders import parts_in

TypeForm = str | list[Any]
"""A type as data: the name of the class by which msgspec describes it, or a list of a word and the type's parts."""

_ATOMIC_FORMS: Final[dict[str, Any]] = {
    "NoneType": None,
    "BoolType": bool,
    "IntType": int,
    "FloatType": float,
    "StrType": str,
    "BytesType": bytes,
    "ByteArrayType": bytearray,
}


def form_of(info: inspect.Type) -> TypeForm:
    """Return the form of a type that `msgspec.inspect.type_info` describes."""
    match info:
        case inspect.Metadata(type=inner):
            return form_of(inner)
        case inspect.UnionType(types=types):
            return ["union", *map(form_of, types)]
        case inspect.TupleType(item_types=types):
            return ["tuple", *map(form_of, types)]
        case (
            inspect.VarTupleType(item_type=item)
            | inspect.ListType(item_type=item)
            | inspect.SetType(item_type=item)
            | inspect.FrozenSetType(item_type=item)
        ):
            return ["list", form_of(item)]
        case inspect.DictType(key_type=key, value_type=value):
            return ["dict", form_of(key), form_of(value)]
        case inspect.EnumType(cls=cls):
            return ["values", *(member.value for member in cls)]
        case inspect.LiteralType(values=values):
            return ["values", *values]
        case inspect.StructType(fields=fields, array_like=is_array, forbid_unknown_fields=is_strict):
            removed = [] if is_array else _removed_field_forms(info.cls, fields)
            return ["fields", is_array, is_strict, info.tag, info.tag_field, *map(_field_form, fields), *removed]
        case inspect.NamedTupleType(fields=fields):
            return ["fields", True, True, None, None, *map(_field_form, fields)]
        case inspect.DataclassType(fields=fields) | inspect.TypedDictType(fields=fields):
            removed = _removed_field_forms(info.cls, fields)
            return ["fields", False, False, None, None, *map(_field_form, fields), *removed]
    return type(info).__name__


def is_recursive(info: inspect.Type) -> bool:
    """Return whether a type, or one within it, contains itself. Such a type has no form."""
    fields = [(part, field) for part in parts_in(info) for field in getattr(part, "fields", ())]
    return any(inner is record for record, field in fields for inner in parts_in(field.type))


def _field_form(field: inspect.Field) -> list[Any]:
    """Return the name and form of a field, and whether it is required."""
    return [field.encode_name, form_of(field.type), field.required]


def _removed_field_forms(cls: Any, fields: Sequence[inspect.Field]) -> list[list[Any]]:
    """Return the fields in a class's `__removed_fields__`. They count as known, so nothing protects their values."""
    removed = removed_fields(cls).difference(each.encode_name for each in fields)
    return [[name, "AnyType", False] for name in sorted(removed)]


def removed_fields(cls: Any) -> set[str]:
    """Return the names in a class's `__removed_fields__`."""
    names = getattr(get_origin(cls) or cls, "__removed_fields__", ())
    return {names} if isinstance(names, str) else set(names)  # one name may stand alone, as in `__slots__`


def record_forms_in(form: TypeForm) -> list[TypeForm]:
    """Return the forms of all classes with fields that a type holds, including itself."""
    if isinstance(form, str) or form[0] == "values":
        return []
    if form[0] != "fields":
        return [each for part in form[1:] for each in record_forms_in(part)]
    return [form, *(each for _, part, _ in form[5:] for each in record_forms_in(part))]


def form_with_records(hint: Any) -> TypeForm:
    """Return the form of an annotation, or "" if it holds no class with fields."""
    form = form_of(inspect.type_info(hint))
    return form if record_forms_in(form) else ""


def type_from_form(form: TypeForm) -> Any:
    """Return a type that reads the same bytes as the one that `form` was made of, as far as this program knows it."""
    if isinstance(form, str):
        return _ATOMIC_FORMS.get(form, Any)
    kind, *parts = form
    if kind == "union":
        return Union[tuple(map(type_from_form, parts))]  # noqa: UP007 - of types that are known only now
    if kind == "tuple":
        return tuple[tuple(map(type_from_form, parts))]  # type: ignore[misc]
    if kind == "list":
        return list[type_from_form(parts[0])]  # type: ignore[misc]
    if kind == "dict":
        return dict[type_from_form(parts[0]), type_from_form(parts[1])]  # type: ignore[misc]
    if kind == "values":
        return _literal_or_enum_type(parts)
    is_array, is_strict, tag, tag_field, *fields = parts
    absent = None if is_array else msgspec.UNSET  # which an array has no way to leave out
    return msgspec.defstruct(
        "Fields",
        [_field_from_form(field, absent) for field in fields],
        array_like=is_array,
        forbid_unknown_fields=is_strict,
        tag=tag,
        tag_field=tag_field,
    )


def _literal_or_enum_type(values: Sequence[Any]) -> Any:
    """Return a type for these values: a Literal for text and whole numbers, an Enum for others."""
    if all(type(value) in (str, int) for value in values):
        return Literal[tuple(values)]
    return Enum("Values", {f"value{number}": value for number, value in enumerate(values)})


def _field_from_form(field: list[Any], absent: Any) -> tuple[str, Any] | tuple[str, Any, Any]:
    """Return a field for msgspec.defstruct, made of what `_field_form` returned. `absent` is the default value."""
    name, form, is_required = field
    hint = type_from_form(form)
    return (name, hint) if is_required else (name, Union[(hint, type(absent))], absent)  # noqa: UP007
