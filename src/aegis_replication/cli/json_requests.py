"""A storage engine's requests and results as JSON. A request is an object here, and an array in the log."""

import dataclasses
import json
import math
from collections.abc import Sequence
from types import UnionType
from typing import Any, Final, NoReturn, Union, get_args, get_origin

import msgspec

from aegis_replication._core.sharding.engine_batches import batch_field
from aegis_replication.errors import UNDECODABLE, InvalidArgument
from aegis_replication.state_machine._requests import Command, Query, checked_decoder

_ARRAYS: Final = (list, tuple, set, frozenset)


def decode_request(kind: type, text: str) -> Any:
    """Return the request of the class `kind` that a JSON object describes. Raises InvalidArgument."""
    name = kind.__name__
    checked_decoder(kind, name)
    try:
        given = json.loads(text, parse_constant=_refuse_constant, object_pairs_hook=_without_duplicates)
    except (ValueError, RecursionError) as error:
        raise InvalidArgument(f"{name}: {text!r:.60} is not JSON: {error}") from None
    try:
        twin = msgspec.json.decode(text, type=_with_twins(kind, {}))
        _check_fields(given, twin, "$")
    except (*UNDECODABLE, ValueError) as error:
        names = ", ".join(field.encode_name for field in msgspec.structs.fields(kind))
        raise InvalidArgument(f"{name}({names}): {error}") from None
    try:
        return msgspec.convert(twin, kind, from_attributes=True)
    except Exception as error:  # whatever the user's `__post_init__` raises
        raise InvalidArgument(f"{name}: {str(error) or type(error).__name__}") from error


def json_value(value: Any) -> Any:
    """Return `value` in JSON's types. Raises TypeError if it has no such form, like a dict whose keys are tuples."""
    return _spell_out_floats(msgspec.to_builtins(value, str_keys=True))


def joined_batch(parts: Sequence[Any]) -> Any:
    """Return the JSON object of one request with the items of all `parts` of a batch."""
    kind = type(parts[0])
    name = kind.__struct_encode_fields__[kind.__struct_fields__.index(batch_field(kind))]
    joined, *others = map(_fields_of, parts)
    for fields in others:
        if isinstance(joined[name], dict):
            joined[name] |= fields[name]
        else:
            joined[name] += fields[name]
    return json_value(joined)


def _refuse_constant(word: str) -> NoReturn:
    """Raise ValueError for NaN and Infinity, which Python's parser would accept."""
    raise ValueError(f"JSON has no {word}: give a finite number")


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return an object's members. Raises ValueError for a repeated name, whose first value a parser would drop."""
    members: dict[str, Any] = {}
    for name, value in pairs:
        if name in members:
            raise ValueError(f"an object has the name {name!r:.60} twice: keep one")
        members[name] = value
    return members


def _with_twins(hint: Any, twins: dict[type, type]) -> Any:
    """Return the type `hint` with a twin in place of each request. `twins` holds those that are already made."""
    if isinstance(hint, type) and issubclass(hint, Command | Query):
        return twins.get(hint) or _make_twin(hint, twins)
    origin: Any = Union if get_origin(hint) is UnionType else get_origin(hint)
    arguments = tuple(_with_twins(each, twins) for each in get_args(hint))
    return hint if arguments == get_args(hint) else origin[arguments]


def _make_twin(kind: Any, twins: dict[type, type]) -> type:
    """Return a struct with the fields of `kind`, but read from an object. A subclass would repeat `__post_init__`."""
    fields, config = msgspec.structs.fields(kind), kind.__struct_config__
    declare: Any = msgspec.field
    twin = twins[kind] = msgspec.defstruct(
        kind.__name__,
        [
            (each.name, Any, declare(default=each.default, default_factory=each.default_factory, name=each.encode_name))
            for each in fields
        ],
        namespace={config.tag_field: config.tag},  # `convert` reads the request's own tag as an attribute
        tag=kind.__name__,
        tag_field=config.tag_field,
        frozen=True,
        kw_only=True,
        forbid_unknown_fields=True,
    )
    # The types come last, because a request may contain itself.
    twin.__annotations__ = {each.name: _with_twins(each.type, twins) for each in fields}
    return twin


def _check_fields(given: Any, decoded: Any, path: str) -> None:
    """Raise ValueError if decoding has dropped a field of `given`, as plain structs and dataclasses do by default."""
    if isinstance(decoded, msgspec.Raw):
        raise ValueError(f"`Raw` holds msgpack, and can't be given as JSON - at `{path}`")
    if isinstance(given, list) and isinstance(decoded, list | tuple):
        for position, (item, value) in enumerate(zip(given, decoded)):
            _check_fields(item, value, f"{path}[{position}]")
    elif isinstance(given, dict):
        known = _values_by_name(given, decoded)
        for name, item in given.items():
            if name not in known:
                raise ValueError(f"Object contains unknown field `{name}` - at `{path}`")
            _check_fields(item, known[name], f"{path}.{name}")


def _values_by_name(given: dict[str, Any], decoded: Any) -> dict[Any, Any]:
    """Return the values of what was decoded from the object `given`, by their names in JSON."""
    if isinstance(decoded, msgspec.Struct):
        values = dict(zip(decoded.__struct_encode_fields__, msgspec.structs.astuple(decoded)))
        return {decoded.__struct_config__.tag_field: None, **values}
    if dataclasses.is_dataclass(decoded):
        return {field.name: getattr(decoded, field.name) for field in dataclasses.fields(decoded)}
    if isinstance(decoded, dict):  # its keys may have been converted; only a TypedDict drops some
        return dict(zip(given, decoded.values())) if len(given) == len(decoded) else decoded
    return given


def _fields_of(request: Any) -> dict[str, Any]:
    """Return the fields of a request by their names in JSON, except for defaults that JSON has no number for."""
    return {
        name: _with_objects(value)
        for name, value in zip(request.__struct_encode_fields__, msgspec.structs.astuple(request))
        if value is not msgspec.UNSET and (not isinstance(value, float) or math.isfinite(value))
    }


def _with_objects(value: Any) -> Any:
    """Return `value` with each request as the dict from which its twin is read."""
    if isinstance(value, Command | Query):
        return {value.__struct_config__.tag_field: type(value).__name__, **_fields_of(value)}
    if isinstance(value, dict):
        return {key: _with_objects(item) for key, item in value.items()}
    return [*map(_with_objects, value)] if isinstance(value, _ARRAYS) else value


def _spell_out_floats(value: Any) -> Any:
    """Return `value` with the strings "NaN", "Infinity" and "-Infinity", for which msgspec would write null."""
    if isinstance(value, float) and not math.isfinite(value):
        return json.dumps(value)
    if isinstance(value, dict):
        return {key: _spell_out_floats(item) for key, item in value.items()}
    return [*map(_spell_out_floats, value)] if isinstance(value, _ARRAYS) else value
