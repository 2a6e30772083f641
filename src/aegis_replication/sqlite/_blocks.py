"""The savepoints of handlers and of their `with self.db:` blocks.

A suspended generator can hold a block open beyond the block around it, or beyond its handler. So each depth has its own
name, and the end of a savepoint takes all deeper ones along.
"""

import gc
from collections import OrderedDict
from functools import cache
from typing import Final, NamedTuple


class Savepoint(NamedTuple):
    """The name of a savepoint, and its three statements."""

    name: str
    enter: str
    leave: str
    undo: str


class Block:
    """One `with self.db:`. Its `number` is 0 until it begins, and then higher than that of any earlier one."""

    number = 0


@cache
def savepoint_at(depth: int) -> Savepoint:
    """Return the savepoint of a block within `depth - 1` others. That of a handler has the depth 0."""
    name = f"aegis_block_{depth}" if depth else "aegis_block"
    return Savepoint(name, f"savepoint {name}", f"release {name}", f"rollback to {name}")


OF_HANDLER: Final = savepoint_at(0)

# The collector moves its latest phase to the end. A function in Python would run signal handlers within a collection,
# which discards their exceptions.
_phases: Final = OrderedDict.fromkeys(("start", "stop"))
gc.callbacks.append(_phases.move_to_end)  # type: ignore[arg-type]


def is_collecting() -> bool:
    """Return whether the garbage collector runs. It may close a generator in any thread, and within any statement."""
    return next(reversed(_phases)) == "start"
