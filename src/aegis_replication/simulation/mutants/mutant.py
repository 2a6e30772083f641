"""Temporary patches that inject a bug into production code, and the decorators that declare them."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from inspect import Parameter, signature
from typing import Any, NamedTuple, TypedDict, Unpack


class Patch(NamedTuple):
    """A replacement for an attribute or a dictionary item. `make` builds it from the original."""

    owner: Any
    name: Any
    make: Callable[[Any], Any]

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Apply the patch for the duration of the block."""
        is_table = isinstance(self.owner, dict)
        original = self.owner[self.name] if is_table else self.owner.__dict__[self.name]
        self._set_target(self.make(original))
        try:
            yield
        finally:
            self._set_target(original)

    def _set_target(self, value: Any) -> None:
        if isinstance(self.owner, dict):
            self.owner[self.name] = value
        else:
            setattr(self.owner, self.name, value)


class Mutant(NamedTuple):
    """A known bug and the patches that inject it. `leaves_out` describes it in one clause."""

    name: str
    leaves_out: str
    patches: tuple[Patch, ...]
    shards: int = 0  # the default number of shards in its runs, if it needs shards
    transactions: bool = False  # whether its runs need transactions over shards
    crdt: bool = False  # whether its runs need objects
    scenario: str | None = None  # the default scenario of runs with this mutant

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Inject the bug into the whole process for the duration of the block."""
        with ExitStack() as stack:
            for patch in self.patches:
                stack.enter_context(patch.applied())
            yield


class RunDefaults(TypedDict, total=False):
    """The fields of `Mutant` that select its runs."""

    shards: int
    transactions: bool
    crdt: bool
    scenario: str


class MutantGroup:
    """The mutants that one module declares. Each declaration can override the group's `defaults`.

    A decorated function gives the mutant its name, and its one-sentence docstring is the description. `also` is a
    second patch that the bug needs.
    """

    def __init__(self, **defaults: Unpack[RunDefaults]) -> None:
        self.mutants: list[Mutant] = []
        self._defaults = defaults

    def add(self, name: str, leaves_out: str, *patches: Patch, **overrides: Unpack[RunDefaults]) -> None:
        """Declare a mutant that needs no function of its own."""
        self.mutants.append(Mutant(name, leaves_out, patches, **self._defaults | overrides))

    def instead[Function: Callable[..., Any]](
        self, owner: Any, name: Any, *, also: Patch | None = None, **overrides: Unpack[RunDefaults]
    ) -> Callable[[Function], Function]:
        """Declare a mutant whose function replaces `name` in `owner`."""
        return self._decorator(partial(instead, owner, name), also, overrides)

    def around[Function: Callable[..., Any]](
        self, owner: Any, name: Any, *, also: Patch | None = None, **overrides: Unpack[RunDefaults]
    ) -> Callable[[Function], Function]:
        """Declare a mutant whose function wraps `name` in `owner`, and receives the original as its first argument."""
        return self._decorator(partial(around, owner, name), also, overrides)

    def _decorator[Function: Callable[..., Any]](
        self, make_patch: Callable[[Any], Patch], also: Patch | None, overrides: RunDefaults
    ) -> Callable[[Function], Function]:
        def declare(function: Function) -> Function:
            sentence = function.__doc__ or ""  # python -OO removes docstrings
            clause = sentence[:1].lower() + sentence[1:].removesuffix(".")
            self.add(function.__name__, clause, make_patch(function), *([also] if also else []), **overrides)
            return function

        return declare


def instead(owner: Any, name: Any, replacement: Any) -> Patch:
    """Return a patch that replaces a method or function with `replacement`."""

    def make(original: Any) -> Any:
        _check_signature_matches(name, original, replacement)
        return replacement

    return Patch(owner, name, make)


def around(owner: Any, name: Any, wrapper: Callable[..., Any]) -> Patch:
    """Return a patch that replaces a method or function with a call of `wrapper(original, ...)`."""

    def make(original: Any) -> Any:
        _check_signature_matches(name, original, wrapper, original)

        def wrapped(*arguments: Any, **options: Any) -> Any:
            return wrapper(original, *arguments, **options)

        return wrapped

    return Patch(owner, name, make)


@contextmanager
def replaced(target: Any, name: str, value: Any) -> Iterator[None]:
    """Give an attribute of one object another value for the duration of the block."""
    original = getattr(target, name)
    setattr(target, name, value)
    try:
        yield
    finally:
        setattr(target, name, original)


def _check_signature_matches(name: Any, original: Any, replacement: Any, *first: Any) -> None:
    """Check that `replacement` accepts the original's arguments. Otherwise a TypeError would pass as a detection."""
    if not callable(original) or not callable(replacement) or isinstance(original, type):
        return
    takes = signature(original).parameters.values()
    by_place = [each for each in takes if each.kind in (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)]
    by_name = {each.name: None for each in takes if each.kind is Parameter.KEYWORD_ONLY}
    try:
        signature(replacement).bind(*first, *by_place, **by_name)
    except TypeError as error:
        raise AssertionError(f"a mutant of {name} can't be called as that is: {error}") from None
