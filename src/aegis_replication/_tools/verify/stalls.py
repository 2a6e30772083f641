"""Find the longest stall, the faults active during it, and whether a majority was available."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import combinations
from typing import Final

import msgspec

from aegis_replication._base.ids import NodeId
from aegis_replication._client.rpc.blocking import ask_status
from aegis_replication._tools.harness.processes import LocalProcesses, NodeProcess
from aegis_replication.errors import AegisError

_POLL_SECONDS: Final = 0.02
_STATUS_TIMEOUT_SECONDS: Final = 1.0


class ClusterCondition(msgspec.Struct, frozen=True):
    """The cluster's condition from `at_ns`, on the clients' clock, until the next moment."""

    at_ns: int
    has_majority: bool  # more than half of the nodes were alive and each could reach the others
    faults: tuple[str, ...] = ()  # in the order in which they began


class Stall(msgspec.Struct, frozen=True):
    """The longest time in which clients were active and none received a response."""

    ms: float = 0.0
    faults: tuple[str, ...] = ()  # that were in force at some time of it, in the order in which they began
    had_majority: bool = True  # all the time
    with_majority_ms: float = 0.0  # the longest part of any stall in which a majority was there without a break


def explain_longest_stall(stalls: Iterable[tuple[int, int]], moments: Sequence[ClusterCondition]) -> Stall:
    """Describe the longest of `stalls`, which are (start, end) pairs in nanoseconds, using `moments`."""
    stalls = sorted(stalls)
    if not stalls:
        return Stall()
    began, ended = max(stalls, key=lambda stall: stall[1] - stall[0])
    lasting = [
        (moment, until) for moment, until in _condition_intervals(moments) if moment.at_ns < ended and until > began
    ]
    return Stall(
        ms=(ended - began) / 1e6,
        faults=tuple(dict.fromkeys(fault for moment, _ in lasting for fault in moment.faults)),
        had_majority=all(moment.has_majority for moment, _ in lasting),
        with_majority_ms=_longest_overlap(stalls, _majority_intervals(moments)) / 1e6,
    )


def _condition_intervals(moments: Sequence[ClusterCondition]) -> list[tuple[ClusterCondition, int]]:
    """Return each moment with its end time."""
    return list(zip(moments, [*(moment.at_ns for moment in moments[1:]), 2**63]))


def _majority_intervals(moments: Sequence[ClusterCondition]) -> list[tuple[int, int]]:
    """Return the intervals in which a majority was continuously available."""
    found: list[tuple[int, int]] = []
    for moment, until in _condition_intervals(moments):
        if not moment.has_majority:
            continue
        if found and found[-1][1] == moment.at_ns:
            found[-1] = (found[-1][0], until)
        else:
            found.append((moment.at_ns, until))
    return found


def _longest_overlap(ones: Sequence[tuple[int, int]], others: Sequence[tuple[int, int]]) -> int:
    """Return the longest overlap between two sorted lists of disjoint intervals."""
    longest = at = 0
    for began, ended in ones:
        while at < len(others) and others[at][1] <= began:
            at += 1
        for first, last in others[at:]:
            if first >= ended:
                break
            longest = max(longest, min(ended, last) - max(began, first))
    return longest


def has_majority(
    nodes: Collection[NodeId], alive: Collection[NodeId], is_silent: Callable[[NodeId, NodeId], bool]
) -> bool:
    """Whether more than half of `nodes` are `alive` and no link between any two of those, either way, is silent."""
    return any(
        not any(is_silent(a, b) or is_silent(b, a) for a, b in combinations(group, 2))
        for group in combinations(sorted(alive), len(nodes) // 2 + 1)
    )


class StallMonitor:
    """Records the cluster's conditions. The nemesis updates `faults`, `paused_pids`, `silent` and `wiped_nodes`."""

    def __init__(self, cluster: LocalProcesses) -> None:
        self._cluster = cluster
        self.conditions: list[ClusterCondition] = []
        self.faults: list[str] = []  # in force now
        self.paused_pids: Counter[int] = Counter()  # processes, by how many faults pause each
        self.silent: Counter[tuple[NodeId, NodeId]] = Counter()  # links that carry nothing, by how many faults
        self.wiped_nodes: Counter[NodeId] = Counter()  # nodes that run, and are refused until they are added anew
        self._responsive_pids: dict[NodeId, int] = {}  # the process that has answered since its start
        self._probe_tasks: dict[NodeId, asyncio.Task[None]] = {}

    async def run(self) -> None:
        """Poll the cluster's condition until cancelled."""
        try:
            while True:
                self.record_condition(time.monotonic_ns())
                await asyncio.sleep(_POLL_SECONDS)
        finally:
            for asking in self.pending_probes:
                asking.cancel()

    @property
    def pending_probes(self) -> list[asyncio.Task[None]]:
        """The pending status requests to nodes that are starting."""
        return [*self._probe_tasks.values()]

    def record_condition(self, now_ns: int) -> None:
        """Note a moment if anything differs from the last one."""
        nodes = self._cluster.nodes
        alive = [name for name, node in nodes.items() if self._is_alive(name, node)]
        is_there = has_majority(nodes, alive, lambda source, target: self.silent[source, target] > 0)
        moment = ClusterCondition(now_ns, is_there, tuple(self.faults))
        last = self.conditions[-1] if self.conditions else None
        if last is None or (last.has_majority, last.faults) != (is_there, moment.faults):
            self.conditions.append(moment)

    def _is_alive(self, name: NodeId, node: NodeProcess) -> bool:
        """Return whether a node is running, has responded since its start, and is neither paused nor wiped."""
        if not node.is_running or self.paused_pids[node.pid] > 0 or self.wiped_nodes[name] > 0:
            return False
        if self._responsive_pids.get(name) == node.pid:
            return True
        if name not in self._probe_tasks:
            self._probe_tasks[name] = asyncio.get_running_loop().create_task(
                self._wait_first_response(name, node, node.pid)
            )
        return False

    async def _wait_first_response(self, name: NodeId, node: NodeProcess, pid: int) -> None:
        """Wait for the first answer of a node that has just been started."""
        try:
            await asyncio.to_thread(ask_status, self._cluster.url_of(node), timeout=_STATUS_TIMEOUT_SECONDS)
            self._responsive_pids[name] = pid
        except AegisError:
            await asyncio.sleep(_POLL_SECONDS)
        finally:
            del self._probe_tasks[name]
