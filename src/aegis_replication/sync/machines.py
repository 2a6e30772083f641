"""Call the methods of a replicated StateMachine class from a blocking program, as if it were a local object."""

from collections.abc import Callable
from typing import Any, Generic

from aegis_replication._client.machines import M
from aegis_replication.sync._twin import Twin


class MachineProxy(Twin[Any], Generic[M]):
    """The commands and queries of a replicated class as blocking methods. `Client.machine` makes one.

    Each takes the arguments of the original and `timeout=`; queries take the options of `Client.get`, too.
    """

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self._inner, name)

        def asked(*args: Any, **kwargs: Any) -> Any:
            return self._thread.call_short(method(*args, **kwargs))

        asked.__name__, asked.__doc__ = name, method.__doc__
        return asked

    def __dir__(self) -> list[str]:
        return dir(self._inner)


class InstanceProxy(MachineProxy[M]):
    """The commands and queries of one instance as blocking methods. `Client.instance` makes one."""
