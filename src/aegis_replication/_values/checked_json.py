"""JSON codecs that encode only the values that they can restore, and the one for pydantic's models."""

from abc import ABC, abstractmethod
from collections.abc import Iterator
from importlib import import_module
from inspect import signature
from typing import Any

import msgspec

from aegis_replication._values.annotations import is_typed_dict
from aegis_replication._values.field_errors import FieldError, from_pydantic
from aegis_replication._values.round_trip import RoundTrip


class CheckedJson(ABC):
    """A JSON codec that encodes only values that it can restore."""

    checks_class = True  # a record must be of its class, while a field may hold an equal value, as 0 for a Decimal
    may_narrow = False  # whether an instance of a subclass may lose the fields that its declared class lacks

    def __init__(self, kind: Any) -> None:
        self._kind, self._round_trip = kind, RoundTrip(kind, may_narrow=self.may_narrow)

    def encode(self, value: Any, /) -> bytes:
        """Return `value` as JSON. Raises FieldError if readers would get an error or another value."""
        if self.checks_class and type(value) is not self._kind:
            _check_class(self._kind, value)
        data = self.dump(value, by_alias=False)
        try:
            self._round_trip.check(value, self.decode(data))  # both libraries validate only when they decode
        except FieldError as error:
            try:  # a model with its own __init__ reads its fields only by alias
                data = self.dump(value, by_alias=True)
                self._round_trip.check(value, self.decode(data))
            except FieldError:
                raise error from None
        return data

    @abstractmethod
    def dump(self, value: Any, *, by_alias: bool) -> bytes:
        """Return `value` as unchecked JSON. `by_alias` selects the keys for the fields of pydantic's models."""

    @abstractmethod
    def decode(self, data: bytes, /) -> Any:
        """Return the validated value. Raises FieldError if it doesn't match the type."""


class PydanticJson(CheckedJson):
    """JSON for pydantic's models and for containers of them, with pydantic's own validation."""

    def __init__(self, kind: Any) -> None:
        pydantic = import_module("pydantic")
        self._adapter, self._error = pydantic.TypeAdapter(kind), pydantic.ValidationError
        # Fields are stored by name, because a field's aliases for reading and writing may differ. Before 2.11,
        # pydantic can read only by alias.
        self._by_name = {"by_name": True} if "by_name" in signature(self._adapter.validate_json).parameters else {}
        if self._by_name:
            self._adapter.rebuild(raise_errors=False)  # for models with defer_build
        keys = list(_field_keys(self._adapter.core_schema)) if self._by_name else []
        names, aliases = {name for name, _ in keys}, {key for name, key in keys if key != name}
        self._has_name_as_alias = not names.isdisjoint(aliases)
        self._alias_keys = [msgspec.json.encode(alias) + b":" for alias in aliases - names]
        super().__init__(kind)

    def dump(self, value: Any, *, by_alias: bool) -> bytes:
        """Return `value` as unchecked JSON."""
        by_alias = by_alias or not self._by_name
        data: bytes = self._adapter.dump_json(value, by_alias=by_alias, round_trip=True, warnings=False)
        return data

    def decode(self, data: bytes, /) -> Any:
        """Return the value, validated by pydantic."""
        try:
            # An alias takes precedence, even if it is the name of another field. Such a type is therefore read by
            # alias only if the value was stored that way.
            if self._has_name_as_alias and not any(key in data for key in self._alias_keys):
                return self._adapter.validate_json(data, by_name=True, by_alias=False)
            return self._adapter.validate_json(data, **self._by_name)
        except self._error as error:
            raise from_pydantic(error) from None

    def from_attributes(self, source: Any) -> Any:
        """Return the value that pydantic makes of an object's attributes, or of a dict. Raises FieldError."""
        try:
            return self._adapter.validate_python(source, from_attributes=True, **self._by_name)
        except self._error as error:
            raise from_pydantic(error) from None


def _field_keys(schema: Any, key: Any = None) -> Iterator[tuple[str, Any]]:
    """Yield the name of each field in a core schema of pydantic, with each key from which the field is read."""
    if isinstance(schema, dict):
        if str(schema.get("type")) in ("model-field", "dataclass-field", "typed-dict-field"):
            name = schema.get("name", key)
            alias = schema.get("validation_alias", name)  # a key, a path, or a list of paths
            paths = [[alias]] if isinstance(alias, str) else alias if isinstance(alias[0], list) else [alias]
            yield from ((name, path[0]) for path in paths)
        for inner_key, inner in schema.items():
            yield from _field_keys(inner, inner_key)
    elif isinstance(schema, list | tuple):
        for inner in schema:
            yield from _field_keys(inner)


def _check_class(kind: Any, value: object) -> None:
    """Raise FieldError if `kind` is a class and `value` belongs to another, even one with similar JSON."""
    if not isinstance(kind, type) or kind is Any or is_typed_dict(kind):
        return
    if not isinstance(value, int | float if kind is float else kind):
        raise FieldError("", f"its type is {type(value).__name__}")
