"""Windows has no forks."""

from collections.abc import Callable


def call_in_forked_child(action: Callable[[], None]) -> None:
    """Do nothing: a child process starts a new interpreter, and inherits no state."""


def call_before_fork(action: Callable[[], None]) -> None:
    """Do nothing."""
