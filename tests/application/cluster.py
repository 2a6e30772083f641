"""A LocalCluster on simulated disks and slow links."""

from collections.abc import Mapping
from random import Random
from typing import Any

from msgspec.structs import replace

import aegis_replication as aegis
from aegis_replication._client.rpc.local_ports import LocalDialer
from aegis_replication._server.node import Node
from aegis_replication.simulation.disk import ROOT, Losing, SimulatedDisk
from aegis_replication.simulation.store_engine import SimulatedEngine
from aegis_replication.storage._disk_store.node_state import DiskState
from aegis_replication.storage.base import Identity, StoreKind
from aegis_replication.storage.directory import DirectoryStorage
from tests.application.network import Network, NetworkDialer

SEGMENT_BYTES = 128 * 1024
BATCH_BYTES = 2048  # of the disk store; the default would keep all rows of a run in memory


class _Storage(DirectoryStorage):
    """A data directory on a SimulatedDisk. The disk store uses the simulator's engine, because RocksDB has threads."""

    def open_store(self, store: StoreKind) -> DiskState | None:
        disk = self._files
        if disk.store is not None:
            disk.store.reopen()
            self.state = DiskState(disk.store, self.snapshots, disk.random, BATCH_BYTES)
        return self.state


class SimulatedCluster(aegis.LocalCluster):
    """The nodes n1, n2 and so on, each with its store in `stores`. `options` are those of LocalCluster."""

    def __init__(self, seed: int, stores: Mapping[str, StoreKind], **options: Any) -> None:
        self.network = Network(Random(f"network {seed}"))
        self.disks = {name: SimulatedDisk(Random(f"disk {name} {seed}")) for name in stores}
        for name, disk in self.disks.items():
            disk.store = SimulatedEngine() if stores[name] == "disk" else None
        super().__init__(len(stores), seed=seed, **options)

    async def start(self, node: str) -> Node:
        member, identity = self._member(node), Identity("local", node, self._random.getrandbits(64))
        storage = _Storage.open(f"{ROOT}/data", identity, files=self.disks[node], segment_bytes=SEGMENT_BYTES)
        storage.flushes.can_change = False  # a flush helper is a real process
        member.parts = replace(member.parts, storage=storage, transport=self.network)
        return await super().start(node)

    async def crash(self, node: str, losing: Losing) -> None:
        """Kill a node, and discard the unflushed data that `losing` selects."""
        await self.kill(node)
        self.disks[node].cut_power(losing)

    def connect(self, name: str, timeout: float) -> aegis.Client:
        """Return a client that has this name on the network. The caller closes it."""
        dialer = NetworkDialer(self.network, name, LocalDialer(self._local_ports))
        return aegis.Client(dialer, self._random.sample([*self.disks], len(self.disks)), timeout=timeout)
