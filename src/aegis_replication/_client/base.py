"""The base class of `Client` and its feature classes."""

from copy import copy
from random import Random
from typing import Any, Self

from aegis_replication._client.dispatcher import Dispatcher
from aegis_replication._client.rpc.exchange import Exchange


class ClientBase:
    """Holds a client's dispatcher. The short names for its members are only for the client's own methods."""

    _early_timeout: float  # set by a subclass that calls `__init__` later, or never, as a fake does

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._write, self._deadline, self._topology = dispatcher.write, dispatcher.deadline, dispatcher.topology
        if not hasattr(type(self).timeout, "__get__"):  # a subclass's value would hide the one that calls use
            self.timeout = dispatcher.timeout

    def __init_subclass__(cls, **options: Any) -> None:
        """Make calls follow each assignment to `timeout`, even if the subclass replaces that property."""
        super().__init_subclass__(**options)
        inherited: Any = cls.__setattr__

        def set_attribute(client: ClientBase, name: str, value: object) -> None:
            """Set an attribute, and pass a timeout on to the dispatcher."""
            inherited(client, name, value)
            if name == "timeout" and hasattr(client, "_dispatcher"):
                client._dispatcher.timeout = client.timeout

        if cls.timeout is not ClientBase.timeout:
            cls.__setattr__ = set_attribute  # type: ignore[method-assign,assignment]

    def __copy__(self) -> Self:
        """Return a client with the same connections and its own `timeout`."""
        other = object.__new__(type(self))
        vars(other).update(vars(self), _original=self)  # whose collection would close the connections
        if hasattr(self, "_dispatcher"):
            ClientBase.__init__(other, copy(self._dispatcher))
            other._dispatcher.closes_when_collected = False
        return other

    @property
    def timeout(self) -> float:
        """The default timeout of each call, in seconds."""
        return self._dispatcher.timeout if hasattr(self, "_dispatcher") else self._early_timeout

    @timeout.setter
    def timeout(self, seconds: float) -> None:
        """Change the default timeout, also for existing queues and collections."""
        if hasattr(self, "_dispatcher"):
            self._dispatcher.timeout = seconds
        else:
            self._early_timeout = seconds

    @timeout.deleter
    def timeout(self) -> None:
        """Delete the attribute, as `mock.patch.object` does before it restores it."""
        if hasattr(self, "_dispatcher"):
            del self._dispatcher.timeout
        else:
            del self._early_timeout

    @property
    def _exchange(self) -> Exchange:
        """The connections and pending calls of this process."""
        return self._dispatcher.exchange

    @property
    def _random(self) -> Random:
        """The random numbers of this process."""
        return self._dispatcher.random
