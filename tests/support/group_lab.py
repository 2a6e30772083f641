"""The cores of three nodes, with instant networks, and disks that a test can hold back."""

from collections.abc import Iterable
from random import Random
from typing import Any

import msgspec

from aegis_replication._core.assembly.machines import services_for
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.configuration import make_configuration
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.groups.groups import Groups
from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.effects import Effects, ReadChunk, RoleChanged, SaveSnapshot, StoreChunk
from aegis_replication._core.replica.events import (
    ChunkRead,
    ChunkStored,
    Event,
    PeerConnected,
    Persisted,
    Received,
    Requested,
    SnapshotSaved,
    Ticked,
)
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.replica.spec import GroupSpec, ReplicaLimits
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.log import NOTHING, HardState, LogWrite, RecoveredGroup
from aegis_replication.state_machine import commands
from aegis_replication.state_machine.sessions import SessionMachine

GROUP = 1
NAMES = ("n1", "n2", "n3")


class GroupLab:
    """A cluster of cores; `run` lets everything happen that can."""

    def __init__(self, names: Iterable[str] = NAMES, *, limits: ReplicaLimits | None = None, **config: Any) -> None:
        self.now_ms = 1000.0
        self.names = tuple(names)
        self.cores: dict[str, Groups] = {}
        for name in self.names:
            spec = GroupSpec(
                RaftConfig(node_id=name, peers=list(self.names), **config),
                SessionMachine(KeyValueMachine()),
                RecoveredGroup(HardState(), NOTHING, []),
                services_for,
                bootstrap=make_configuration(self.names),
                limits=limits or ReplicaLimits(),
            )
            self.cores[name] = Groups(
                node=name, specs={GROUP: spec}, random=Random(name), now_ms=self.now_ms, remember=100
            )
            for peer in self.names:
                if peer != name:
                    self.cores[name].handle(PeerConnected(peer, PeerInfo(client_address=f"{peer}:7480")))
        self.cut: set[str] = set()  # who can't be reached
        self.ahead_ms: dict[str, float] = {}  # by how much a node's wall clock is wrong
        self.held: dict[str, list[LogWrite]] = {}  # disks that don't finish: name -> what they have not finished
        self.held_snapshots = False
        self.replies: list[tuple[str, int, int, Any]] = []  # node, request, status, decoded body
        self.changes: list[tuple[str, RoleChanged]] = []
        self.snapshots: dict[str, tuple[Any, list[bytes]]] = {}
        self.messages: list[tuple[str, str, Any]] = []  # all that were sent
        self.writes: list[tuple[str, LogWrite]] = []
        self._arriving: dict[tuple[str, str], bytearray] = {}
        self._next_request = 0

    def replica(self, name: str) -> Replica:
        return self.cores[name].replicas[GROUP]

    @property
    def leader(self) -> str:
        leaders = [name for name in self.names if self.replica(name).raft.is_leader and name not in self.cut]
        assert len(leaders) == 1, f"leaders: {leaders}"
        return leaders[0]

    def elect(self) -> str:
        """Advance time until a leader is elected and all nodes know it."""
        for _ in range(40):
            self.pass_time(50)
            if any(self.replica(name).raft.is_leader for name in self.names if name not in self.cut):
                self.pass_time(100)
                return self.leader
        raise AssertionError("nobody leads after 2 s")

    def pass_time(self, ms: float) -> None:
        until = self.now_ms + ms
        while self.now_ms < until:
            self.now_ms += 10
            for name in self.names:
                self.tell(name, Ticked(self.now_ms, int(self.now_ms + self.ahead_ms.get(name, 0.0))))
            self.run()

    def tell(self, name: str, event: Event) -> None:
        self.cores[name].handle(event)

    def ask(self, name: str, body: bytes, *, kind: int = wire.COMMAND, connection: int = 7) -> int:
        """Submit one request without running the nodes, and return its number."""
        self._next_request += 1
        self.tell(name, Requested(connection, self._next_request, kind, GROUP, body))
        return self._next_request

    def put(self, name: str, key: bytes, value: bytes) -> int:
        return self.ask(name, commands.encode_command(b"", 1, 1, commands.Put(key, value)))

    def get(self, name: str, key: bytes) -> int:
        return self.ask(name, commands.encode_query(commands.Get(key)), kind=wire.QUERY)

    def answer(self, request: int) -> tuple[int, Any]:
        """Status and body of the only reply to `request`."""
        found = [(status, body) for _, number, status, body in self.replies if number == request]
        assert len(found) == 1, f"replies to {request}: {found}"
        return found[0]

    def is_answered(self, request: int) -> bool:
        return any(number == request for _, number, _, _ in self.replies)

    def run(self) -> None:
        """Carry out effects until there are none."""
        for _ in range(1000):
            busy = False
            for name in self.names:
                effects = self.cores[name].take_effects()
                if effects.leased:
                    self.cores[name].release_leased(effects, self.now_ms)
                busy = busy or bool(effects) or self.cores[name].has_more
                if effects:
                    self._carry_out(name, effects)
            if not busy:
                return
        raise AssertionError("the nodes never come to rest")

    def finish_writes(self, name: str) -> None:
        """Complete the pending writes of a held disk, and stop holding it."""
        for write in self.held.pop(name):
            self.tell(name, Persisted(write.group, write.number))
        self.run()

    def _carry_out(self, name: str, effects: Effects) -> None:
        self.changes.extend((name, change) for change in effects.changes)
        for _, packet in effects.replies:
            request, status, body = wire.decode_reply(packet[4:])
            self.replies.append((name, request, status, msgspec.msgpack.decode(body)))
        for target, group, message in effects.messages:
            self.messages.append((name, target, message))
            if name not in self.cut and target not in self.cut and target in self.cores:
                packet = wire.encode_message(group, message)
                self.tell(target, Received(name, *wire.decode_message(packet[4], packet[5:])))
        for write in effects.writes:
            self.writes.append((name, write))
            if name in self.held:
                self.held[name].append(write)
            else:
                self.tell(name, Persisted(write.group, write.number))
        for request in effects.snapshot_requests:
            self._carry_out_request(name, request)

    def _carry_out_request(self, name: str, request: Any) -> None:
        if isinstance(request, SaveSnapshot):
            pieces = list(request.pieces)
            self.snapshots[name] = (request.meta, pieces)
            self.tell(name, SnapshotSaved(GROUP, request.meta, sum(map(len, pieces))))
        elif isinstance(request, ReadChunk):
            meta, pieces = self.snapshots[name]
            data = msgspec.msgpack.encode(pieces)
            part = data[request.offset : request.offset + 1000] if meta == request.meta else b""
            self.tell(name, ChunkRead(GROUP, request.target, request.meta, request.offset, len(data), part))
        elif isinstance(request, StoreChunk):
            buffer = self._arriving.setdefault((name, request.source), bytearray())
            if request.offset == 0:
                buffer.clear()
            if len(buffer) == request.offset:
                buffer += request.data
            complete = len(buffer) == request.total_bytes
            pieces = msgspec.msgpack.decode(bytes(buffer)) if complete else []
            if complete:
                self.snapshots[name] = (request.meta, pieces)
            self.tell(
                name,
                ChunkStored(
                    GROUP,
                    request.source,
                    request.meta.id,
                    len(buffer),
                    complete=complete,
                    meta=request.meta,
                    pieces=pieces,
                    size_bytes=len(buffer),
                ),
            )
