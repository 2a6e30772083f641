"""Call the methods of a replicated StateMachine class from a blocking program, as if it were a local object."""

from collections.abc import Callable
from typing import Any, Self

from aegis_replication._base.loop_thread import LoopThread
from aegis_replication._client import machines


class MachineProxy:
    """The commands and queries of a replicated class as blocking methods. `Client.machine` makes one.

    Each takes the arguments of the original and `timeout=`; queries take the options of `Client.get`, too.
    """

    def __init__(self, inner: machines.MachineProxy, thread: LoopThread) -> None:
        self._inner, self._thread = inner, thread

    @classmethod
    def around(cls, inner: machines.MachineProxy, thread: LoopThread) -> Self:
        """Return the blocking form of `inner`, which lives on the event loop of `thread`."""
        return cls(inner, thread)

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self._inner, name)

        def asked(*args: Any, timeout: float | None = None, **kwargs: Any) -> Any:
            return self._thread.call(method(*args, timeout=timeout, **kwargs))

        asked.__name__, asked.__doc__ = name, method.__doc__
        return asked

    def __dir__(self) -> list[str]:
        return dir(self._inner)
