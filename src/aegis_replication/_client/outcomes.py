"""The results that `settle` returns for calls whose result differs from that of their write."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from inspect import isawaitable
from typing import Any

from aegis_replication.errors import OutcomeUnknown, Settled


@contextmanager
def settled_as(convert: Callable[[Any], Any]) -> Iterator[None]:
    """Make an OutcomeUnknown from the block settle to `convert(result)`, in the async and in the blocking API."""
    try:
        yield
    except OutcomeUnknown as error:
        convert_settled(error, convert)
        raise


def convert_settled(error: OutcomeUnknown, convert: Callable[[Any], Any]) -> None:
    """Make `error` settle to `convert(result)`. Hot paths call this in an `except` clause, which costs nothing."""

    def _converted(outcome: Any) -> Any:
        if isawaitable(outcome):
            return _awaited(outcome)
        return outcome if outcome.result is None else outcome._replace(result=convert(outcome.result))

    async def _awaited(outcome: Awaitable[Settled]) -> Any:
        with settled_as(convert):  # `settle` can raise OutcomeUnknown in turn
            return _converted(await outcome)

    if (settler := error.settler) is not None:
        error.settler = settled_as(convert)(lambda timeout: _converted(settler(timeout)))
