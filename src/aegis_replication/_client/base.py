"""The base class of `Client` and its feature classes."""

from random import Random

from aegis_replication._client.dispatcher import Dispatcher
from aegis_replication._client.rpc.exchange import Exchange


class ClientBase:
    """Holds a client's dispatcher. The short names for its members are only for the client's own methods."""

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._write, self._deadline, self._topology = dispatcher.write, dispatcher.deadline, dispatcher.topology

    @property
    def timeout(self) -> float:
        """The default timeout of each call, in seconds."""
        return self._dispatcher.timeout

    @timeout.setter
    def timeout(self, seconds: float) -> None:
        """Change the default timeout, also for existing queues and collections."""
        self._dispatcher.timeout = seconds

    @timeout.deleter
    def timeout(self) -> None:
        """Delete the attribute, as `mock.patch.object` does before it restores it."""
        del self._dispatcher.timeout

    @property
    def _exchange(self) -> Exchange:
        """The connections and pending calls of this process."""
        return self._dispatcher.exchange

    @property
    def _random(self) -> Random:
        """The random numbers of this process."""
        return self._dispatcher.random
