"""Inject scheduled faults, each in its own task, and heal the cluster afterwards."""

import asyncio
import os
import signal
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from aegis_replication._base.ids import NodeId
from aegis_replication._tools.harness.link_proxy import LinkProxy
from aegis_replication._tools.harness.link_proxy import NodePair as Link
from aegis_replication._tools.harness.processes import LocalProcesses, NodeProcess
from aegis_replication._tools.verify.changes import CLUSTER_NAME, MembershipChanges, fault_path
from aegis_replication._tools.verify.faulty_node import NodeFaults
from aegis_replication._tools.verify.flood import (
    MEMORY_GROWTH_BYTES_MAX,
    flood,
    track_memory_growth,
    write_large_values,
)
from aegis_replication._tools.verify.plan import Fault
from aegis_replication._tools.verify.stalls import StallMonitor
from aegis_replication.shard.catalog import Sharding

_EXIT_POLL_SECONDS: Final = 0.2  # between two checks for nodes that have exited
_RESTART_DELAY_SECONDS: Final = 0.5
_ASK_SECONDS: Final = 0.2  # status timeout; a paused node doesn't respond
_HUNG_SECONDS: Final = 90.0  # for all faults to end after the last has begun; membership changes queue

PrintLine = Callable[[str], None]


class Nemesis:
    """Injects faults into node processes whose peer connections pass through a proxy."""

    def __init__(
        self, cluster: LocalProcesses, proxy: LinkProxy, say: PrintLine = lambda _: None, shards: Sharding | None = None
    ) -> None:
        self._cluster, self._proxy, self._print_line = cluster, proxy, say
        self._sharding = shards or Sharding()  # the settings that ENABLE_SHARDS requests
        # The number of injected faults, by kind.
        self.done: Counter[str] = Counter()
        # The exit code and last log line of each node that exited by itself, as it may after a disk fault.
        self.ended: list[str] = []
        # Violations that no injected fault explains.
        self.violations: list[str] = []
        # Killed nodes. Only the task that killed a node restarts it.
        self._killed_nodes: set[NodeId] = set()
        self.watch = StallMonitor(cluster)
        # The number of active faults per link. A link heals when its count reaches zero.
        self._broken_links: Counter[Link] = Counter()
        self._is_writing_large_values = False
        self._faults: dict[NodeId, NodeFaults] = {}
        self._changes = MembershipChanges(cluster, proxy, self._killed_nodes)

    @property
    def _node_names(self) -> list[NodeId]:
        return sorted(self._cluster.nodes)

    async def run(self, faults: Sequence[Fault]) -> None:
        """Inject `faults` on schedule and wait until all have ended. Call `heal` afterwards, even if cancelled."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        async with asyncio.TaskGroup() as group:
            watching = group.create_task(self._restart_exited_nodes())
            injections = []
            for fault in faults:
                await asyncio.sleep(max(0.0, began + fault.at_s - loop.time()))
                injections.append(group.create_task(self._inject(fault), name=f"{fault.kind} {fault.how}".strip()))
            if injections:
                _, hanging = await asyncio.wait(injections, timeout=_HUNG_SECONDS)
                for injection in hanging:
                    self.violations.append(f"{injection.get_name()} is not over after {_HUNG_SECONDS:.0f} s")
                    injection.cancel()
            watching.cancel()

    async def heal(self) -> None:
        """Clear all faults, and resume or restart all nodes."""
        self._proxy.heal()
        self._broken_links.clear()
        self.watch.silent.clear()
        for name in self._node_names:
            fault_path(self._cluster, name).unlink(missing_ok=True)
            self._signal(name, signal.SIGCONT)
        self.watch.paused_pids.clear()
        self._killed_nodes.clear()
        await asyncio.to_thread(self._cluster.start)

    async def _inject(self, fault: Fault) -> None:
        names = self._node_names
        victim = names[fault.victim % len(names)]
        if fault.hits_leader:
            leader = await asyncio.to_thread(self._cluster.leader, timeout=_ASK_SECONDS)
            names = self._node_names
            victim = leader if leader in names else names[fault.victim % len(names)]
        other = names[fault.other % len(names)]
        if other == victim:
            other = names[(names.index(victim) + 1) % len(names)]
        if fault.kind in ("wiped-disk", "members") and self._changes.is_moving_shards:
            return
        self.done[fault.kind] += 1
        words = " ".join(filter(None, (fault.kind, fault.how)))
        self._print_line(f"  {fault.at_s:6.1f} s  {words} {victim} for {fault.lasts_s:.2f} s")
        told = f"{words} {victim} at {fault.at_s:.1f} s"
        self.watch.faults.append(told)
        try:
            await getattr(self, f"_inject_{fault.kind.replace('-', '_')}", self._set_node_fault)(fault, victim, other)
        finally:
            self.watch.faults.remove(told)

    # --- processes ---

    async def _inject_kill(self, fault: Fault, victim: NodeId, _: NodeId) -> None:
        victims = self._node_names if fault.how == "all" else [victim]
        mine = [name for name in victims if name not in self._killed_nodes]
        self._killed_nodes.update(mine)
        if mine and self._changes.is_enabling_shards:
            self.done["kill-while-enabling"] += 1
        for name in mine:
            self._signal(name, signal.SIGKILL)
        for name in mine:
            await asyncio.to_thread(self._cluster.nodes[name].kill)
        await asyncio.sleep(fault.lasts_s)
        for name in mine:
            await asyncio.to_thread(_start_if_stopped, self._cluster.nodes[name])
            self._killed_nodes.discard(name)

    _inject_absence = _inject_kill

    async def _inject_pause(self, fault: Fault, victim: NodeId, _: NodeId) -> None:
        node, paused = self._cluster.nodes[victim], self.watch.paused_pids
        process = node.pid if node.is_running else 0
        self._signal(victim, signal.SIGSTOP)
        paused[process] += 1
        await asyncio.sleep(fault.lasts_s)
        paused[process] -= 1
        if not paused[process] and process and node.pid == process:  # else it was killed meanwhile
            self._signal(victim, signal.SIGCONT)

    def _signal(self, name: NodeId, number: signal.Signals) -> None:
        """Send a signal to a node if it is running."""
        node = self._cluster.nodes.get(name)
        if node is not None and node.is_running:
            os.kill(node.pid, number)

    async def _restart_exited_nodes(self) -> None:
        """Restart each node that exits by itself after a short delay, as a supervisor would."""
        while True:
            await asyncio.sleep(_EXIT_POLL_SECONDS)
            for name, node in self._cluster.nodes.items():
                if node.is_running or name in self._killed_nodes or node.process is None:
                    continue
                words = f"{name} ended with exit code {node.process.poll()}: {node.log_tail(1)}"
                self.ended.append(words)
                if "internal error" in words:
                    self.violations.append(words)
                await asyncio.sleep(_RESTART_DELAY_SECONDS)
                if name not in self._killed_nodes and self._cluster.nodes.get(name) is node:
                    await asyncio.to_thread(_start_if_stopped, node)

    # --- links ---

    async def _inject_partition(self, fault: Fault, victim: NodeId, other: NodeId) -> None:
        links = self._links(fault.how, victim, other)
        break_one = self._proxy.cut if fault.how == "reset" else self._proxy.hold
        if fault.how != "flapping":
            await self._broken_for(links, break_one, fault.lasts_s)
            return
        loop = asyncio.get_running_loop()
        until = loop.time() + fault.lasts_s
        while loop.time() < until:
            await self._broken_for(links, break_one, fault.amount)
            await asyncio.sleep(fault.amount)

    def _links(self, how: str, victim: NodeId, other: NodeId) -> list[Link]:
        names = self._node_names
        paths = [(a, b) for a, b in self._proxy.paths if a in names and b in names]
        match how:
            case "one-way":
                return [(victim, other)]
            case "one-way-to-all":
                return [(source, target) for source, target in paths if target == victim]
            case "one-link":
                return [(victim, other), (other, victim)]
            case "halves":
                half = names[: len(names) // 2]
                return [(a, b) for a, b in paths if (a in half) != (b in half)]
            case "ring" if len(names) > 3:  # everybody reaches two others; below five nodes that is no majority
                steps = {(a, b): abs(names.index(a) - names.index(b)) for a, b in paths}
                return [path for path in paths if 1 < steps[path] < len(names) - 1]
            case _:
                return [path for path in paths if victim in path]

    async def _broken_for(self, links: Sequence[Link], break_one: Callable[[NodeId, NodeId], None], s: float) -> None:
        for link in links:
            self._broken_links[link] += 1
            self.watch.silent[link] += 1
            break_one(*link)
        await asyncio.sleep(s)
        self.watch.silent.subtract(links)
        self._heal_links(links)

    def _heal_links(self, links: Sequence[Link]) -> None:
        for link in links:
            if self._broken_links[link] > 0:
                self._broken_links[link] -= 1
        self._proxy.heal(link for link in links if not self._broken_links[link])

    async def _inject_slow_link(self, fault: Fault, victim: NodeId, other: NodeId) -> None:
        links = [(victim, other), (other, victim)]
        for link in links:
            self._broken_links[link] += 1
            if fault.how == "delay":
                self._proxy.slow(*link, delay_ms=fault.amount)
            else:
                self._proxy.slow(*link, bytes_per_second=fault.amount)
        await asyncio.sleep(fault.lasts_s)
        self._heal_links(links)

    async def _inject_bandwidth(self, fault: Fault, victim: NodeId, other: NodeId) -> None:
        """Limit all links of `victim`, and fill them: the workloads' own values are too small for that."""
        links = self._links("isolated", victim, other)
        for link in links:
            self._broken_links[link] += 1
            self._proxy.slow(*link, bytes_per_second=fault.amount)
        if self._is_writing_large_values:  # for a fault that overlaps this one
            await asyncio.sleep(fault.lasts_s)
        else:
            self._is_writing_large_values = True
            await write_large_values(self._cluster.url, CLUSTER_NAME, fault.lasts_s, fault.amount)
            self._is_writing_large_values = False
        self._heal_links(links)

    # --- disks, files and clocks ---

    async def _set_node_fault(self, fault: Fault, victim: NodeId, _: NodeId) -> None:
        """Inject a fault that is one field of the victim's `NodeFaults`."""
        fields: dict[str, dict[str, float | str]] = {
            "slow-disk": {"flush_seconds": fault.amount},
            "stalled-disk": {"flush_seconds": fault.amount},
            "full-disk": {"full": fault.how},
            "few-files": {"few_files": True},
            "drift": {"drift": fault.amount},
            "clock": {"clock_seconds" if fault.how == "jump" else "clock_rate": fault.amount},
        }
        await self._inject_temporarily(victim, fault.lasts_s, **fields[fault.kind])

    async def _inject_unreadable_disk(self, fault: Fault, victim: NodeId, _: NodeId) -> None:
        faults = [self._inject_temporarily(victim, fault.lasts_s, unreadable=True)]
        if fault.how == "starting":  # only then does a node read much
            faults.append(self._inject_kill(msgspec.structs.replace(fault, lasts_s=0.0), victim, victim))
        await asyncio.gather(*faults)

    async def _inject_temporarily(self, victim: NodeId, seconds: float, **what: float | str) -> None:
        self._set_faults(victim, **what)
        await asyncio.sleep(seconds)
        well = msgspec.structs.asdict(NodeFaults())
        self._set_faults(victim, **{name: well[name] for name in what})

    def _set_faults(self, victim: NodeId, **what: float | str) -> None:
        faults = msgspec.structs.replace(self._faults.get(victim, NodeFaults()), **what)
        self._faults[victim] = faults
        path = fault_path(self._cluster, victim)
        unfinished = path.with_name(path.name + ".unfinished")
        unfinished.write_bytes(msgspec.json.encode(faults))
        unfinished.replace(path)

    # --- members and load ---

    async def _inject_wiped_disk(self, fault: Fault, victim: NodeId, _: NodeId) -> None:
        self.watch.wiped_nodes[victim] += 1
        try:
            await self._changes.wipe(victim)
        finally:
            self.watch.wiped_nodes[victim] -= 1

    async def _inject_members(self, fault: Fault, victim: NodeId, _: NodeId) -> None:
        await self._changes.change_members(fault.how, victim, fault.lasts_s)

    async def _inject_enable_shards(self, fault: Fault, victim: NodeId, other: NodeId) -> None:
        """Shard the cluster. With `fault.how`, kill `victim` just after the request, and `other` during the splits."""
        victims = [other, victim]

        async def kill_soon() -> None:
            if fault.how:
                await asyncio.sleep(fault.amount)
                await self._inject_kill(fault, victims.pop(), other)

        async with asyncio.TaskGroup() as group:
            await self._changes.enable_shards(self._sharding, lambda: group.create_task(kill_soon()))

    async def _inject_flood(self, fault: Fault, victim: NodeId, _: NodeId) -> None:
        grown: Counter[str] = Counter()
        watching = asyncio.create_task(track_memory_growth([*self._cluster.nodes.values()], grown))
        try:
            outcomes = await flood(self._cluster.url, CLUSTER_NAME, fault.lasts_s)
        finally:
            watching.cancel()
        most = max(grown.values(), default=0)
        answers = ", ".join(f"{count} {how}" for how, count in outcomes.items())
        self._print_line(f"  flood: {answers}; a node grew by {most / 2**20:.0f} MiB")
        if most > MEMORY_GROWTH_BYTES_MAX:
            self.violations.append(f"a node grew by {most:,} bytes under a flood")


def _start_if_stopped(node: NodeProcess) -> None:
    if not node.is_running:
        node.start()
