"""The results that `settle` returns for a collection's writes."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from inspect import isawaitable
from typing import Any

from aegis_replication.errors import OutcomeUnknown, Settled


@contextmanager
def settled_as(convert: Callable[[Any], Any]) -> Iterator[None]:
    """Make an OutcomeUnknown from the block settle to `convert(result)`, in the async and in the blocking API."""

    def _converted(outcome: Any) -> Any:
        return _awaited(outcome) if isawaitable(outcome) else outcome._replace(result=convert(outcome.result))

    async def _awaited(outcome: Awaitable[Settled]) -> Any:
        return _converted(await outcome)

    try:
        yield
    except OutcomeUnknown as error:
        if (settler := error.settler) is not None:
            error.settler = lambda timeout: _converted(settler(timeout))
        raise
