"""The defaults that a dataclass takes from its class if its record lacks them, and that msgspec then doesn't encode."""

from dataclasses import fields, is_dataclass
from typing import Any, Final, get_origin

import msgspec

from aegis_replication._values.annotations import field_types, is_model, parts_of

_COLLECTIONS: Final = (list, tuple, set, frozenset)


class ClassDefaults:
    """Copies such defaults into the dataclasses within the values of one type."""

    def __init__(self, kind: Any) -> None:
        records = [each for each in parts_of(kind, in_models=False) if field_types(each) and not is_model(each)]
        self._defaults = {get_origin(each) or each: found for each in records if (found := _class_defaults(each))}
        self._holders: dict[type, set[str]] = {}  # by class, the fields that may hold such a dataclass
        for record in records if self._defaults else ():
            for name, hint in (field_types(record) or {}).items():
                classes = [get_origin(each) or each for each in parts_of(hint, in_models=False)]
                if any(isinstance(cls, type) and cls in self._defaults for cls in classes):
                    self._holders.setdefault(get_origin(record) or record, set()).add(name)

    def assign(self, value: Any) -> bool:
        """Assign the defaults within `value`, which must have no cycle. Return whether any was missing."""
        found, was_missing = [value] if self._defaults else [], False
        for each in found:
            if (defaults := self._defaults.get(cls := type(each))) and not defaults.keys() <= vars(each).keys():
                for name, default in defaults.items():
                    vars(each).setdefault(name, default)
                was_missing = True
            if cls in self._holders:
                found += [getattr(each, name, None) for name in self._holders[cls]]
            elif isinstance(each, dict):
                found += each.values()
            elif isinstance(each, _COLLECTIONS):
                found += each
        return was_missing


def _class_defaults(hint: Any) -> dict[str, Any]:
    """Return the defaults that a dataclass has as attributes, except those that couldn't be read back."""
    cls = get_origin(hint) or hint
    if not is_dataclass(cls) or not cls.__dictoffset__:  # type: ignore[union-attr]
        return {}
    hints = field_types(hint) or {}
    plain = [each for each in fields(cls) if getattr(cls, each.name, each) is each.default]
    stored = [each for each in plain if not _has_descriptor(cls, each.name)]
    return {each.name: each.default for each in stored if _is_readable(each.default, hints[each.name])}


def _has_descriptor(cls: Any, name: str) -> bool:
    """Return whether an attribute of the instances of `cls` is computed, or is kept elsewhere."""
    return any(hasattr(type(vars(base).get(name)), "__get__") for base in cls.__mro__)


def _is_readable(default: Any, hint: Any) -> bool:
    """Return whether readers would get `default` from its JSON. They wouldn't for `count: int = None`."""
    try:
        return bool(msgspec.json.decode(msgspec.json.encode(default), type=hint) == default)
    except TypeError, ValueError, msgspec.MsgspecError:
        return False
