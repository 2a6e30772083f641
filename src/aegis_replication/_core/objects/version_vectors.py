"""Marks: for each actor, the number of one of its changes. They say how far a node, an object or a client has come."""

from typing import Annotated, TypeAlias

import msgspec

Number: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
Versions: TypeAlias = dict[str, Number]


def covers(marks: Versions, other: Versions) -> bool:
    """Return whether `marks` reach at least as far as `other` for every actor."""
    return all(marks.get(actor, 0) >= number for actor, number in other.items())


def advance(marks: Versions, other: Versions) -> None:
    """Raise `marks` so that they cover `other`."""
    for actor, number in other.items():
        if number > marks.get(actor, 0):
            marks[actor] = number
