"""The results that `settle` returns for calls whose result differs from that of their write."""

from collections.abc import Awaitable, Callable
from contextlib import ContextDecorator
from inspect import isawaitable
from typing import Any

from aegis_replication.errors import OutcomeUnknown, Settled


class settled_as(ContextDecorator):
    """Makes an OutcomeUnknown from the block settle to `convert(result)`, in the async and in the blocking API.

    `contextlib.contextmanager` would set `__traceback__` on a signal handler's exception, which can be frozen.
    """

    def __init__(self, convert: Callable[[Any], Any]) -> None:
        self._convert = convert

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, OutcomeUnknown):
            convert_settled(error, self._convert)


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
