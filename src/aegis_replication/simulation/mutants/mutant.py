"""Temporary patches that inject a bug into production code."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from inspect import Parameter, signature
from typing import Any, NamedTuple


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
