"""The refusal of a union that crashes msgspec, which takes a bound for the length of a tuple beside it."""

from types import UnionType
from typing import Any, Final, Union, get_args, get_origin

from msgspec import Meta

from aegis_replication._values.annotations import parts_of, unaliased
from aegis_replication.errors import InvalidArgument

_BOUNDS: Final = ("gt", "ge", "lt", "le", "multiple_of", "min_length", "max_length")


def refuse_crashing_union(hint: Any) -> None:
    """Raise InvalidArgument if a union within `hint` has both a tuple of a fixed length and a type with bounds.

    Call this before msgspec sees the type: even describing it builds a decoder, whose release corrupts the memory.
    """
    try:
        unions = [each for each in parts_of(hint, in_models=False) if get_origin(each) in (Union, UnionType)]
    except Exception:  # evaluating an annotation can raise anything, which msgspec then reports
        return
    for union in unions:
        members = _flattened(union)
        has_bound = any(getattr(each, name) is not None for each in members if type(each) is Meta for name in _BOUNDS)
        if has_bound and any(map(_is_fixed_tuple, members)):
            raise InvalidArgument(
                f"{union}: msgspec crashes on a union of a fixed-length tuple and a type with bounds: use a NamedTuple "
                "instead of the tuple"
            )


def _is_fixed_tuple(hint: Any) -> bool:
    """Return whether `hint` is a tuple that lists the type of each item."""
    return get_origin(hint) is tuple and bool(items := get_args(hint)) and ... not in items


def _flattened(union: Any) -> list[Any]:
    """Return the members of a union with their metadata, through aliases and nested unions."""
    found = [union]
    for each in found:
        is_wrapper = get_origin(each) in (Union, UnionType) or hasattr(each, "__metadata__")
        found += [part for part in (get_args(each) if is_wrapper else [unaliased(each)]) if part not in found]
    return found
