"""The encodings of a collection's values: JSON through msgspec or pydantic, or a codec of the user's."""

import re
from functools import lru_cache
from importlib import import_module
from inspect import signature
from typing import Any, Final, Protocol, TypeVar, get_args

import msgspec

from aegis_replication.errors import InvalidArgument

T = TypeVar("T")

_MASKED_SECRET: Final = b'"**********"'  # what pydantic writes for a SecretStr
_LOCATION: Final = re.compile(r" - at (?:`key` in )?`\$\.?([^`]*)`")
_NAMED_FIELD: Final = re.compile(r"Object (?:missing required|contains unknown) field `(.*)`")


class Codec(Protocol[T]):
    """Converts the values of a collection to bytes and back. An exception of either method becomes InvalidValue."""

    def encode(self, value: T, /) -> bytes:
        """Return the bytes to store for `value`."""
        ...

    def decode(self, data: bytes, /) -> T:
        """Return the value that `data` encodes."""
        ...


class FieldError(ValueError):
    """A value doesn't match its type. `field` is a path such as "lines[0].price", or "" for the whole value."""

    def __init__(self, field: str, reason: str) -> None:
        super().__init__(f"{reason} - at `$.{field}`" if field else reason)  # msgspec appends the outer path
        self.field, self.reason = field, reason


def json_codec(kind: Any) -> Codec[Any]:
    """Return the JSON codec of the type `kind`. Raises InvalidArgument if JSON can't hold that type."""
    if kind is None or isinstance(kind, str) or not (callable(kind) or get_args(kind) or hasattr(kind, "__value__")):
        raise InvalidArgument(f"{kind!r:.60} is not a type: give one such as a dataclass, int or list[str]")
    try:
        return _cached_codec(kind)
    except (TypeError, NameError, RuntimeError) as error:
        reason = str(error).partition("\n")[0]
        raise InvalidArgument(
            f"{name_of(kind)} can't be stored as JSON ({reason}): change it, or give codec="
        ) from None


def name_of(kind: Any) -> str:
    """Return the name of a type, for messages."""
    return kind.__name__ if isinstance(kind, type) else str(kind)


@lru_cache(maxsize=256)
def _cached_codec(kind: Any) -> Codec[Any]:
    """Return a codec that is built once, because programs may create a collection for each request."""
    return _PydanticJson(kind) if _needs_pydantic(kind) else _MsgspecJson(kind)


class _MsgspecJson:
    """JSON for dataclasses, structs and plain types."""

    def __init__(self, kind: Any) -> None:
        self._kind = kind
        self._encoder = msgspec.json.Encoder(enc_hook=_encode_nested)
        self._decoder = msgspec.json.Decoder(kind, dec_hook=_decode_nested)

    def encode(self, value: Any, /) -> bytes:
        """Return `value` as JSON. Raises FieldError if readers could not decode the result."""
        _check_class(self._kind, value)
        data = self._encoder.encode(value)
        self.decode(data)  # msgspec validates only when it decodes
        return data

    def decode(self, data: bytes, /) -> Any:
        """Return the validated value. Raises FieldError if it doesn't match the type."""
        try:
            return self._decoder.decode(data)
        except msgspec.ValidationError as error:
            reason, *paths = _LOCATION.split(str(error))  # the innermost path comes first
            field = ".".join(filter(None, [*reversed(paths), *_NAMED_FIELD.findall(reason)]))
            raise FieldError(field.replace(".[", "["), reason) from None


class _PydanticJson:
    """JSON for pydantic's models and for containers of them, with pydantic's own validation."""

    def __init__(self, kind: Any) -> None:
        pydantic = import_module("pydantic")
        self._kind, self._adapter, self._error = kind, pydantic.TypeAdapter(kind), pydantic.ValidationError
        # Fields are stored by name, because a field's aliases for reading and writing may differ. Before 2.11,
        # pydantic can read only by alias.
        self._by_name = {"by_name": True} if "by_name" in signature(self._adapter.validate_json).parameters else {}

    def encode(self, value: Any, /) -> bytes:
        """Return `value` as JSON. Raises FieldError if readers could not decode the result."""
        _check_class(self._kind, value)
        data: bytes = self._adapter.dump_json(value, by_alias=not self._by_name, round_trip=True, warnings=False)
        decoded = self.decode(data)  # pydantic doesn't validate assignments by default
        if _MASKED_SECRET in data and decoded != value:
            raise FieldError("", "pydantic masks a secret in it, which would be lost; give that field a serializer")
        return data

    def decode(self, data: bytes, /) -> Any:
        """Return the validated value. Raises FieldError, without the rejected input, if it doesn't match the type."""
        try:
            return self._adapter.validate_json(data, **self._by_name)
        except self._error as error:
            first = error.errors()[0]
            path = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in first["loc"])
            raise FieldError(path.removeprefix("."), first["msg"]) from None


def _needs_pydantic(kind: Any, outer: tuple[Any, ...] = ()) -> bool:
    """Return whether `kind` is or contains a model of pydantic 2, or one of pydantic's types or constraints."""
    is_own = hasattr(kind, "__pydantic_validator__") or hasattr(kind, "__get_pydantic_core_schema__")
    is_constraint = type(kind).__module__.startswith(("pydantic.", "annotated_types"))
    parts = (kind.__value__,) if hasattr(kind, "__value__") else get_args(kind)  # a type alias may be recursive
    return is_own or is_constraint or any(_needs_pydantic(each, (*outer, kind)) for each in parts if each not in outer)


def _check_class(kind: Any, value: object) -> None:
    """Raise FieldError if `kind` is a class and `value` belongs to another, even one with similar JSON."""
    is_typed_dict = hasattr(kind, "__total__")  # typing.is_typeddict misses those of typing_extensions
    if not isinstance(kind, type) or kind is Any or is_typed_dict:
        return
    if not isinstance(value, int | float if kind is float else kind):
        raise FieldError("", f"its type is {type(value).__name__}")


def _encode_nested(value: Any) -> msgspec.Raw:
    """Encode a pydantic model that is a field of a dataclass or struct."""
    kind: type = type(value)
    if not _needs_pydantic(kind):
        raise FieldError("", f"JSON can't hold a {kind.__name__}, so the collection needs codec=")
    return msgspec.Raw(_cached_codec(kind).encode(value))


def _decode_nested(kind: type, plain: Any) -> Any:
    """Decode a pydantic model that is a field of a dataclass or struct. msgspec rejects other unknown types."""
    return _cached_codec(kind).decode(msgspec.json.encode(plain)) if _needs_pydantic(kind) else plain
