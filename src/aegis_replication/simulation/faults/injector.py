"""The base class of the fault injectors."""

from collections.abc import Callable
from random import Random
from typing import Any

from aegis_replication._base.ids import NodeId
from aegis_replication.simulation.cluster import Cluster
from aegis_replication.simulation.host import Host
from aegis_replication.simulation.operator import Operator, OperatorRequest, Task


class Injector:
    """A source of faults with its own random stream. A method `inject_KIND` injects the fault that plans call KIND."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        self._cluster, self._random = cluster, random
        self._operator: Operator | None = None
        self._is_stopped = False

    def stop(self) -> None:
        """Cancel the scheduled faults and the optional requests. The caller restarts nodes and heals links."""
        self._is_stopped = True
        if self._operator is not None:
            self._operator.cancel_optional()

    def _later(self, delay_ms: float, action: Callable[..., None], *arguments: Any) -> None:
        """Call `action(*arguments)` in `delay_ms`, unless the injector has stopped by then."""
        self._cluster.clock.after(delay_ms, lambda: None if self._is_stopped else action(*arguments))

    @property
    def _is_operator_idle(self) -> bool:
        return self._operator is None or self._operator.is_idle

    def _request(
        self, request: OperatorRequest, on_done: Callable[[Any, bool], None] = lambda *_: None, *, must: bool = False
    ) -> None:
        """Have the injector's operator send `request`. The arguments are those of a Task."""
        self._operator = self._operator or self._cluster.add_operator()
        self._operator.do(Task([request], on_done, must=must))

    def _send_request_burst(self, host: Host, most: int = 3) -> None:
        """Have each client send `host` up to `most` requests."""
        for client in self._cluster.workload_clients:
            client.press(host.node, self._random.randint(1, most))

    def _start_if_down(self, node: NodeId) -> None:
        if self._cluster.hosts[node].state == "down":
            self._cluster.start(node)
