"""Names the place of a decoder's error. msgspec gives a position for an array's field, and `[...]` for a dict's key."""

import re
from collections.abc import Mapping
from contextlib import suppress
from types import ModuleType
from typing import Any, Final, get_args, get_origin

import msgspec

from aegis_replication._values.annotations import alternatives_of, field_types
from aegis_replication._values.models import unpack_model
from aegis_replication.errors import UNDECODABLE

_LAST_PATH: Final = re.compile(r"`\$([^`]*)`$")  # earlier paths lie within a model
_STEP: Final = re.compile(r"\[[^]]*]|.[^.[]*")

type _Encoded = bytes | str | msgspec.Raw
type _Place = tuple[str, Any, msgspec.Raw]  # the step that leads there, its type, and its value


def name_place(
    problem: str, kind: Any, encoded: _Encoded, root: str, *, within: str = "", codec: ModuleType = msgspec.msgpack
) -> str:
    """Return the `problem` of decoding `encoded` as `kind`, with names and keys in its path, as in `Load.urls['py']`.

    The path begins with `root`. If the decoder has read an envelope, `within` is the path to `encoded` in that.
    """
    if (found := _LAST_PATH.search(problem)) is None or not found[1].startswith(within):
        return problem
    steps = _STEP.findall(found[1].removeprefix(within))
    with suppress(Exception):  # of a hook, too. The remaining steps stay as they are
        for position, step in enumerate(steps):
            places = (_enter(member, encoded, step, codec) for member in alternatives_of(kind))
            steps[position], kind, encoded = next(filter(None, places))
    path = f"{root}{''.join(steps)}".removeprefix(".")
    return f"{problem[: found.start()]}`{path}`" if path else problem


def _enter(hint: Any, encoded: _Encoded, step: str, codec: ModuleType) -> _Place | None:
    """Return where a step leads in a value; None if the value has another member of a union than `hint`."""
    cls, arguments, fields = get_origin(hint) or hint, get_args(hint), field_types(hint)
    if not isinstance(cls, type):
        return None
    is_mapping = issubclass(cls, Mapping) and fields is None
    if step == "[...]":
        return _enter_bad_value(arguments[1], encoded, codec) if is_mapping else None
    config = getattr(cls, "__struct_config__", None)
    tag, is_array = getattr(config, "tag", None), issubclass(cls, tuple) or getattr(config, "array_like", False)
    if step.startswith("."):
        if fields is None or is_array:
            return None
        members = codec.decode(encoded, type=dict[str, msgspec.Raw])
        if config and config.tag_field in members and codec.decode(members[config.tag_field]) != tag:
            return None
        names = dict(zip(cls.__struct_encode_fields__, cls.__struct_fields__)) if config else {}  # type: ignore[attr-defined]
        return step, fields[names.get(step[1:], step[1:])], members[step[1:]]
    if is_mapping or (not arguments if fields is None else not is_array):
        return None
    position, items = int(step[1:-1]), codec.decode(encoded, type=list[msgspec.Raw])
    if fields is None:
        return step, arguments[position if cls is tuple and ... not in arguments else 0], items[position]
    if tag is not None and (position == 0 or codec.decode(items[0]) != tag):
        return None
    name = [*fields][position - (tag is not None)]
    return f".{name}", fields[name], items[position]


def _enter_bad_value(hint: Any, encoded: _Encoded, codec: ModuleType) -> _Place | None:
    """Return the place of a dict's first value that lacks the type `hint`."""
    decode = codec.Decoder(hint, dec_hook=unpack_model).decode
    for key, value in codec.decode(encoded, type=dict[Any, msgspec.Raw]).items():
        try:
            decode(value)
        except UNDECODABLE:
            return f"[{key!r:.60}]", hint, value
    return None
