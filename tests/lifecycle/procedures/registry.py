"""The decorator that offers a procedure to the random operator."""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from tests.lifecycle.operator import Operator

Steps = Callable[[Operator], Awaitable[None]]


class Procedure(NamedTuple):
    run: Steps
    applies: Callable[[Operator], object]  # whether the manual allows it in the cluster as it is
    weight: float  # in the draw among those that apply; 0: it runs only if a plan names it


PROCEDURES: dict[str, Procedure] = {}


def procedure(when: Callable[[Operator], object] = lambda op: True, *, weight: float = 1) -> Callable[[Steps], Steps]:
    """Register a procedure under the name of its function."""

    def register(run: Steps) -> Steps:
        PROCEDURES[run.__name__] = Procedure(run, when, weight)
        return run

    return register
