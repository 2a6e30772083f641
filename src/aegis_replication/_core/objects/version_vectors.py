"""Version vectors: the number of each actor's latest change known to a node, an object or a client."""

from typing import Annotated, TypeAlias

import msgspec

Number: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
Versions: TypeAlias = dict[str, Number]


def covers(marks: Versions, other: Versions) -> bool:
    """Return whether the version vector `marks` is at least `other` for every actor."""
    return all(marks.get(actor, 0) >= number for actor, number in other.items())


def advance(marks: Versions, other: Versions) -> None:
    """Merge `other` into the version vector `marks`."""
    for actor, number in other.items():
        if number > marks.get(actor, 0):
            marks[actor] = number
