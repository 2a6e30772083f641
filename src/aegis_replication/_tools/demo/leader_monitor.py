"""Record leader changes by polling the nodes' status in a background thread."""

import threading
import time
from collections.abc import Callable

import msgspec

from aegis_replication._base.ids import NodeId
from aegis_replication._core.protocol.status import StatusReport
from aegis_replication._tools.harness.processes import LocalProcesses

POLL_SECONDS = 0.04


class Leadership(msgspec.Struct, frozen=True):
    """A leader as it was first seen."""

    node: NodeId
    term: int
    at_s: float  # since the watch began
    silent_ms: float | None  # since the leader before it was last heard; None for the first


class LeaderMonitor:
    """Keeps the list of leaders, and the last status that each process gave."""

    def __init__(
        self,
        cluster: LocalProcesses,
        on_leader: Callable[[Leadership], None] = lambda _: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._cluster = cluster
        self._on_leader = on_leader
        self._clock = clock
        self._start_time = clock()
        self._leader_seen_time = self._start_time  # when a leader last said that it leads
        self._lock = threading.Lock()  # callers look too, beside the thread
        self._stop_event = threading.Event()
        self._thread = threading.Thread(target=self._poll_until_stopped, name="watch", daemon=True)
        # Each new (term, node), in the order seen.
        self.leaders: list[Leadership] = []
        # The last status of each process that ever ran, by (node, process id).
        self.statuses: dict[tuple[NodeId, int], StatusReport] = {}

    def start(self) -> None:
        """Start polling."""
        self._thread.start()

    def stop(self) -> None:
        """Stop polling and join the thread."""
        self._stop_event.set()
        if self._thread.is_alive():
            self._thread.join(timeout=10.0)

    def wait_leader(self) -> Leadership:
        """Wait until a node leads and is in `leaders`, and return its entry. Raises Unavailable if none leads."""
        while not self.poll_once():
            self._cluster.wait_leader()
        return self.leaders[-1]

    @property
    def flushes(self) -> int:
        """The total number of flushes, as of the last status of each process."""
        return sum(status.disk.flushes for status in self.statuses.values())

    def _poll_until_stopped(self) -> None:
        while not self._stop_event.is_set():
            self.poll_once()
            self._stop_event.wait(POLL_SECONDS)

    def poll_once(self) -> bool:
        """Ask every node once, and return whether one leads."""
        processes = {name: node.process for name, node in self._cluster.nodes.items()}
        answers = self._cluster.reports()
        leading: list[tuple[int, NodeId]] = []
        for name, answer in answers.items():
            if process := processes.get(name):  # a node may have been added meanwhile
                self.statuses[name, process.pid] = answer
                if answer.home.is_leader:
                    leading.append((answer.home.term, name))
        if leading:
            with self._lock:
                self._record_leader(*max(leading))
        return bool(leading)

    def _record_leader(self, term: int, node: NodeId) -> None:
        now = self._clock()
        last = self.leaders[-1] if self.leaders else None
        if last is None or term > last.term:
            silent_ms = None if last is None else (now - self._leader_seen_time) * 1000.0
            leadership = Leadership(node, term, now - self._start_time, silent_ms)
            self.leaders.append(leadership)
            self._on_leader(leadership)
        self._leader_seen_time = now
