"""The rules of pydantic within dataclasses, structs and other types that msgspec decodes."""

from functools import partial
from importlib import import_module
from importlib.util import find_spec
from inspect import signature
from types import UnionType
from typing import Annotated, Any, Final, Literal, Union, get_args, get_origin

from aegis_replication._values.annotations import (
    field_types,
    has_pydantic_rules,
    is_field_info,
    is_model,
    is_pydantic_rule,
    is_typed_dict,
    unaliased,
)
from aegis_replication._values.field_errors import FieldError, from_pydantic

QUALIFIERS: Final = ("Final", "Required", "NotRequired", "ReadOnly")


def has_nested_rules(hint: Any) -> bool:
    """Return whether `hint` contains constraints or dataclasses of pydantic outside of its models."""
    return has_pydantic_rules(hint) and find_spec("pydantic") is not None


class NestedRules:
    """Validates decoded values of one type with pydantic. The results of validators are discarded.

    Decoding such types with pydantic instead would misread stored values: it encodes bytes differently, for example.
    """

    def __init__(self, kind: Any) -> None:
        self._pydantic, self._core = import_module("pydantic"), import_module("pydantic_core")
        self._has_by_name = "by_name" in signature(self._pydantic.TypeAdapter.validate_python).parameters
        self._fields: dict[Any, dict[str, Any]] = {}  # by class, the validators of the fields that have rules
        self._whole = self._validator(kind)

    def check(self, value: Any) -> None:
        """Fill in the defaults that `Field()` declares, and raise FieldError if `value` breaks a rule."""
        self._run(self._whole, value)

    def _run(self, validate: Any, value: Any, *path: str) -> None:
        """Call a validator of pydantic, and convert its error."""
        try:
            validate(value)
        except self._pydantic.ValidationError as error:
            raise from_pydantic(error).within(*path) from None

    def _validator(self, hint: Any) -> Any:
        """Return the function that validates values of `hint`."""
        config = {"arbitrary_types_allowed": True}
        return self._pydantic.TypeAdapter(self._translate(hint), config=config).validate_python

    def _translate(self, hint: Any) -> Any:
        """Return `hint` with each class that has fields replaced by a call of `_check_fields`."""
        origin, arguments = get_origin(hint) or hint, get_args(hint)
        if unaliased(hint) is not hint:
            return self._translate(unaliased(hint))
        if (types := field_types(hint)) is not None:
            if hint not in self._fields:
                fields = self._fields[hint] = {}  # registered first, because a class may contain itself
                if not is_model(hint):
                    fields |= {name: self._validator(each) for name, each in types.items() if has_nested_rules(each)}
            schema = self._core.core_schema.is_instance_schema(dict if is_typed_dict(hint) else origin)
            check = self._pydantic.AfterValidator(partial(self._check_fields, self._fields[hint]))
            return Annotated[Any, self._pydantic.GetPydanticSchema(lambda *_: schema), check]
        if origin is Annotated:
            rules = (rule for each in arguments[1:] for rule in (each.metadata if is_field_info(each) else [each]))
            return Annotated[(self._translate(arguments[0]), None, *rules)]
        if not arguments or origin is Literal:
            return hint
        if getattr(origin, "_name", "") in QUALIFIERS:
            return self._translate(arguments[0])
        return (Union if origin is UnionType else origin)[tuple(map(self._translate, arguments))]

    def _check_fields(self, validators: dict[str, Any], owner: Any, /) -> Any:
        """Validate the fields of `owner`, and return it."""
        values = owner if isinstance(owner, dict) else {name: getattr(owner, name) for name in validators}
        for name, value in values.items():
            if is_field_info(value):  # msgspec takes it for the default of a field that wasn't stored
                if value.is_required():
                    raise FieldError(name, "Field required")
                object.__setattr__(owner, name, value.get_default(call_default_factory=True))
            elif name in validators:
                self._run(validators[name], value, name)
        if is_pydantic_rule(
            cls := type(owner)
        ):  # a dataclass of pydantic, which may have validators and a configuration
            options = {"by_name": True, "by_alias": False} if self._has_by_name else {}
            arguments = {
                name if options else field.alias or name: getattr(owner, name)
                for name, field in cls.__pydantic_fields__.items()
                if field.init is not False
            }
            validate = partial(cls.__pydantic_validator__.validate_python, strict=False, **options)
            self._run(validate, self._core.ArgsKwargs((), arguments))
        return owner
