"""The conversions that pydantic and attrs apply to one field, such as lowercasing, for lookups and updates.

Conversions of a whole object, such as a model validator or `__post_init__`, can't run without the other fields, which a
lookup doesn't have. They aren't found here.
"""

from collections.abc import Callable, Iterator
from functools import lru_cache
from importlib import import_module
from typing import Any, Final, TypeAlias, get_origin

from aegis_replication._base.interruptions import raise_unless_own
from aegis_replication._values.field_errors import FieldError

Normalizer: TypeAlias = Callable[[Any], Any]

_NONSENSE: Final = "\0?nonsense"


def normalizers_of(owner: Any, steps: tuple[str, ...]) -> tuple[Normalizer, ...]:
    """Return the functions that convert a value for the field at the path `steps` of the class `owner`."""
    cls = get_origin(owner) or owner
    if hasattr(cls, "__pydantic_validator__"):
        return _pydantic_validators(cls, steps)
    attributes = getattr(cls, "__attrs_attrs__", ())
    converters = (each.converter for each in attributes if (each.name,) == steps and each.converter)
    return tuple(each.converter if hasattr(each, "takes_self") else each for each in converters)  # `attrs.Converter`


def may_convert_default(owner: Any, name: str) -> bool:
    """Return whether the class `owner` runs code that can replace the default of its field `name`."""
    cls = get_origin(owner) or owner
    if any(getattr(cls, hook, None) for hook in ("__post_init__", "__attrs_post_init__", "__pydantic_post_init__")):
        return True
    if field := getattr(cls, "__pydantic_fields__", {}).get(name):
        config = getattr(cls, "model_config", None) or getattr(cls, "__pydantic_config__", {})
        is_validated = field.validate_default or config.get("validate_default")
        return bool(is_validated or cls.__pydantic_decorators__.model_validators)
    return bool(normalizers_of(owner, (name,)))


def normalized(normalize: Normalizer, value: object) -> object:
    """Return `normalize(value)` if that is another spelling of `value`, and otherwise `value`.

    A result that a second call changes again, such as a hash, is no spelling. Neither is a fallback for bad input,
    which nonsense gives too: with it, any wrong token would find the record that holds the fallback.
    """
    result = _converted(normalize, value)
    if result is None or result == value or _converted(normalize, result) != result:
        return value
    return value if _converted(normalize, _NONSENSE) == result else result


def assigned_form(convert: Normalizer, name: str, value: object) -> object:
    """Return the value that an update stores in the field `name`, which has an attrs converter.

    Raises FieldError if the result is no other spelling of `value`, since it is then unknown whether `value` is input
    or was converted already.
    """
    held = normalized(convert, value)
    if _converted(convert, value) not in (None, held):
        raise FieldError(
            name, "its converter would change a finished value again, as a hash does: use transact and put"
        )
    return held


def _converted(normalize: Normalizer, value: object) -> object:
    """Return `normalize(value)`, or None if the value is invalid or the validator needs other fields."""
    try:
        return normalize(value)
    except Exception as error:
        raise_unless_own(error, normalize, value)
        return None


@lru_cache(maxsize=256)
def _pydantic_validators(cls: type, steps: tuple[str, ...]) -> tuple[Normalizer, ...]:
    """Return validators for only one field. A TypeAdapter of its annotation would lack the class's field validators."""
    adapter = import_module("pydantic").TypeAdapter(cls)
    if hasattr(adapter, "rebuild"):
        adapter.rebuild(raise_errors=False)  # for models with defer_build
    core = import_module("pydantic_core")
    whole = adapter.core_schema
    shared = whole.get("definitions", [])
    return tuple(
        core.SchemaValidator(core.core_schema.definitions_schema(schema, shared), config).validate_python
        for schema, config in _field_schemas(whole, steps, None, {each["ref"]: each for each in shared})
    )


def _field_schemas(
    schema: Any, steps: tuple[str, ...], config: Any, definitions: dict[str, Any]
) -> Iterator[tuple[Any, Any]]:
    """Yield the core schema of each field at the path `steps`, with the configuration that applies to it."""
    if not steps:
        yield schema, config
        return
    if schema["type"] in ("model-fields", "typed-dict", "dataclass-args"):
        fields = schema["fields"]  # a mapping by name, but a list in a dataclass
        by_name = fields if isinstance(fields, dict) else {each["name"]: each for each in fields}
        inner = [by_name[steps[0]]["schema"]] if steps[0] in by_name else []
        steps = steps[1:]
    elif "choices" in schema:  # a mapping by tag, or a list whose members may have a label
        choices = schema["choices"].values() if isinstance(schema["choices"], dict) else schema["choices"]
        inner = [each[0] if isinstance(each, tuple) else each for each in choices]
    elif "schema_ref" in schema:
        inner = [definitions[schema["schema_ref"]]]
    else:
        inner = [schema["schema"]] if "schema" in schema else []
    for each in inner:
        yield from _field_schemas(each, steps, schema.get("config", config), definitions)
