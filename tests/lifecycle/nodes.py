"""The nodes under their service manager, which runs `aegis node start` and restarts it after each exit."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

from aegis_replication._core.consensus.raft import Raft
from aegis_replication.cli import node as cli
from aegis_replication.config.arguments import config_from_arguments
from aegis_replication.config.remembered import load_node_config
from aegis_replication.errors import AegisError
from tests.lifecycle.disks import Disk
from tests.lifecycle.plan import Plan
from tests.lifecycle.processes import Process, after, now, spawn
from tests.lifecycle.record import Invariant, Record

NO_NODE_FAILS = Invariant("no node fails")

TOKEN = "0123456789abcdef" * 4  # of the admin. Every client has it from the start: a cluster without users ignores it
STOP_SECONDS = 5.0  # after which the service manager kills a node that it has asked to stop


@dataclass(eq=False)
class Node:
    """A name on one machine. A replacement under the same name is another Node."""

    name: str
    disk: Disk
    store: str
    raft: dict[str, Any]
    host: str = ""
    zone: str = ""
    listen: str = ""
    peer_listen: str = ""
    peers: list["Node"] = field(default_factory=list)  # for --peers
    join: list["Node"] = field(default_factory=list)  # for --join
    flags: dict[str, Any] = field(default_factory=dict)  # further flags, and settings by their keys
    process: Process | None = None
    is_enabled: bool = False  # whether the service manager keeps it running
    may_refuse_to_start: bool = False  # as it may on an emptied directory
    is_stray: bool = False  # whether it runs in a second cluster, which the invariants and the workloads ignore

    @property
    def is_up(self) -> bool:
        return self.process is not None and not self.process.is_dead

    @property
    def running(self) -> Any:
        """The product's node; None unless it has started, and hasn't begun to stop."""
        member = self.process.member if self.is_up else None
        return member.node if member and member.is_running else None

    @property
    def rafts(self) -> dict[int, Raft]:
        """Its replicas, by group."""
        return {group: each.raft for group, each in self.running.groups.replicas.items()} if self.running else {}

    @property
    def home(self) -> Raft | None:
        """Its replica of the catalog, or of the only group."""
        return self.running and self.running.groups.home.raft


class Nodes:
    """All nodes that a run has had, including the removed and the lost ones."""

    def __init__(self, plan: Plan, record: Record, random: Random) -> None:
        self.all: list[Node] = []
        self.flags: dict[str, Any] = {"state_machine": plan.state_machine, "machine": plan.machine}  # of every node
        self.on_event: Callable[[str, Process], None] = lambda kind, process: None
        self.changed_at = 0.0  # when a node has last been started or stopped
        self._plan, self._record, self._random = plan, record, random
        self._ports, self._disks = count(7480, 10), count(1)

    @property
    def up(self) -> list[Node]:
        return [node for node in self.all if node.is_up]

    @property
    def leading(self) -> list[Node]:
        """The nodes that believe that they lead a group, except for strays."""
        return [node for node in self.all if not node.is_stray and any(raft.is_leader for raft in node.rafts.values())]

    def new(self, name: str = "") -> Node:
        """Return a node with new addresses and an empty directory, by default under a new name."""
        plan, names = self._plan, {node.name for node in self.all}
        name = name or f"n{len(names) + 1}"
        node = Node(name, self.new_disk(), self._random.choice(plan.stores), dict(plan.raft))
        self.relocate(node)
        self.all.append(node)
        return node

    def new_disk(self) -> Disk:
        return Disk(Path(f"disk{next(self._disks)}"), self._random)

    def relocate(self, node: Node) -> None:
        """Give a node a host, and new addresses."""
        port, sites = next(self._ports), self._plan.sites
        node.host, node.zone = self._random.choice(sites) if sites else (f"host-{node.name}", "")
        node.listen, node.peer_listen = f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}"

    def new_process(self, name: str, disks: list[Disk]) -> Process:
        return Process(name, disks, self.on_event)

    def start(self, node: Node) -> None:
        """Start a stopped node, and keep it running."""
        flags = {"name": node.name, "data": node.disk.path, "listen": node.listen, "peer_listen": node.peer_listen}
        flags["peers"] = ",".join(f"{each.name}={each.peer_listen}" for each in node.peers)
        flags["join"] = ",".join(each.listen for each in node.join)
        flags |= {"host": node.host, "zone": node.zone, "store": node.store, **self.flags, **node.flags}
        flags = {name: value if value is True else str(value) for name, value in flags.items() if value}
        self._record.command(_command_line(flags))
        node.is_enabled = True
        self._run(node, flags)

    def _run(self, node: Node, flags: dict[str, Any]) -> None:
        self.changed_at = now()
        node.process = process = self.new_process(node.name, [node.disk])
        process.is_stray = node.is_stray
        spawn(self._serve(node, flags, process), process)
        spawn(self._restart_after_exit(node, flags, process))

    async def _serve(self, node: Node, flags: dict[str, Any], process: Process) -> None:
        lines: list[str] = []
        keys = {name: name if "." in name else cli._SETTING_KEYS.get(name, f"node.{name}") for name in flags}
        try:
            config = load_node_config(None, {keys[name]: value for name, value in flags.items()})
            config = config_from_arguments(config, {}, options=node.raft)
            error = lines[-1] if await cli._serve(config, SimpleNamespace(put=lines.append)) else ""
        except AegisError as raised:
            error = f"{type(raised).__name__}: {raised}"
        if not (error or process.stop.is_set()):
            error = "it has ended by itself"
        if error and node.may_refuse_to_start and not process.is_dead:
            self._record.log(f"{node.name} has ended: {error}")
        elif error and not process.is_dead:
            self._record.violate(NO_NODE_FAILS, f"{node.name}: {error}")
        process.kill()

    async def _restart_after_exit(self, node: Node, flags: dict[str, Any], process: Process) -> None:
        await process.exited.wait()
        await asyncio.sleep(process.restart_seconds)
        if node.is_enabled and node.process is process:
            self._run(node, flags)

    async def stop(self, node: Node, *, is_killed: bool = False) -> None:
        """Stop a node, by SIGTERM unless it `is_killed`, and wait until it has exited."""
        if node.is_enabled:
            self._record.command(f"kill {'-9 ' * is_killed}${node.name}")
        node.is_enabled = False
        if process := node.process:
            process.stop.set()
            after(0 if is_killed else STOP_SECONDS, process.kill)
            await process.exited.wait()
            self.changed_at = now()


def _command_line(flags: dict[str, Any]) -> str:
    """Return the command that starts a node with these flags and settings."""
    variables = [f"AEGIS_{key.upper().replace('.', '__')}={value}" for key, value in flags.items() if "." in key]
    words = [
        f"--{name.replace('_', '-')}" + ("" if value is True else f" {value}")
        for name, value in flags.items()
        if "." not in name
    ]
    return " ".join([*variables, "aegis node start", *words, f"& {flags['name']}=$!"])
