"""The way to write a row of the survey.

A row is a generator. It prepares an input of the given size, yields the feature and its baseline as two functions, and
afterwards checks their effects. Both are called equally often, and must return equal results.

    @subject.row("Sort a list", beside="heapq", sizes=(100, 10_000), unit="numbers")
    def sort(setup: None, size: int, random: Random) -> Pair:
        numbers = random.sample(range(size), size)
        yield lambda: sorted(numbers), lambda: heapq.nsmallest(size, numbers)
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from random import Random
from typing import Any, Protocol, TypeAlias

Call: TypeAlias = Callable[[], object]


class Servers(Protocol):
    """Processes that do a part of a call's work."""

    @property
    def pids(self) -> list[int]:
        """Their ids."""


@dataclass(frozen=True)
class Served:
    """A call whose CPU time includes that of its servers, if any. Its times are divided by `operations`."""

    servers: Servers | None
    call: Call
    operations: int = 1


Side: TypeAlias = Call | Served
Pair: TypeAlias = Iterator[tuple[Side, Side]]
Prepare: TypeAlias = Callable[[Any, int, Random], Pair]


@dataclass(frozen=True)
class Row:
    """A feature and its baseline."""

    name: str
    title: str
    beside: str
    sizes: Sequence[int]
    unit: str
    is_repeatable: bool
    prepare: Callable[[Any, int, Random], AbstractContextManager[tuple[Side, Side]]]


@dataclass(frozen=True)
class Subject:
    """The rows that share a setup, such as a cluster. Each gets its value as the first argument."""

    name: str
    setup: Callable[[], AbstractContextManager[Any]] = nullcontext
    rows: list[Row] = field(default_factory=list)

    def row(
        self, title: str, *, beside: str, sizes: Sequence[int] = (1,), unit: str = "", is_repeatable: bool = True
    ) -> Callable[[Prepare], Prepare]:
        """Return a decorator that adds a row. Unless it `is_repeatable`, it is prepared anew for each call."""

        def add(prepare: Prepare) -> Prepare:
            name = f"{self.name}.{prepare.__name__.rstrip('_')}"
            self.rows.append(Row(name, title, beside, sizes, unit, is_repeatable, contextmanager(prepare)))
            return prepare

        return add


class WrongResult(Exception):
    """A feature has another result than its baseline."""


def require_equal(found: object, expected: object) -> None:
    """Raise WrongResult unless two values are equal."""
    if found != expected:
        raise WrongResult(f"{found!r:.200} instead of {expected!r:.200}")
