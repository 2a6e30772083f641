"""The clusters and embedded databases on which operations are repeated, and the measurement of their state."""

import asyncio
import shutil
from collections import Counter
from pathlib import Path
from typing import Any

import aegis_replication as aegis
from aegis_replication._base.ids import CATALOG_GROUP, OWN_GROUP
from aegis_replication._server.node import Node
from aegis_replication.state_machine.coordination import LimitHistory
from aegis_replication.state_machine.sessions import IDLE_MS
from tests.aging.measuring import count_references, measure_garbage

KEYS = [b"key/%02d" % number for number in range(20)]
HISTORY_ROWS = 2
RUN_INTERVAL_SECONDS = 900  # between the runs of an embedded database, each of which leaves a session for an hour
SHORT_LOG: dict[str, Any] = {"snapshot_threshold": 20, "snapshot_log_bytes": 64 * 1024, "trailing_entries": 4}


class Account(aegis.StateMachine):
    balance: int = 0

    @aegis.command
    def deposit(self, amount: int) -> int:
        self.balance += amount
        return self.balance

    @aegis.command
    def reject(self, note: bytes) -> None:
        raise ValueError(len(note))

    @aegis.query
    def find(self, note: bytes) -> None:
        raise KeyError(len(note))


class Deployment:
    """Nodes on real directories, with a client `db` that lives as long as they do."""

    db: aegis.Client

    def __init__(self, directory: Path, store: str, shards: aegis.Sharding | None) -> None:
        self.directory, self.store, self.shards = directory, store, shards

    @property
    def nodes(self) -> list[Node]:
        raise NotImplementedError

    async def fill(self) -> None:
        """Write the data, and turn on what a ttl turns on: the history, and versions that are tracked across shards."""
        for key in KEYS:
            await self.db.put(key, "0", ttl=10**9)
        topology = await self.db._topology("history")
        await topology.each(lambda shard: topology.write(shard, LimitHistory(HISTORY_ROWS, 2**20)))

    async def end_unused_sessions(self) -> None:
        """Let an idle hour pass. Until then, each client leaves a session in each shard that it has written to."""
        await asyncio.sleep(0.5)
        asyncio.get_running_loop().now += IDLE_MS / 1000 + 1
        await asyncio.sleep(2.5)

    async def settle(self) -> None:
        """Bring the sessions, the history and the logs into the same state for each measurement."""
        await self.end_unused_sessions()
        await self.db.batch().put(KEYS[0], "0").put(KEYS[1], "0").put(KEYS[-1], "0").commit()
        for key in KEYS * 2:  # these replace the history, also one that merges have enlarged
            await self.db.put(key, "0", ttl=10**9)
        for _ in range(2):  # the first request takes a snapshot, and the second discards the log
            await self._wait_for_snapshots()
            for node in self.nodes:
                for replica in node.groups.replicas.values():
                    replica.snapshots.discard_log(replica.raft.log.committed)
                node._driver.on_store_changed()
        await self._wait_for_snapshots()

    async def _wait_for_snapshots(self) -> None:
        """Let the followers catch up, and wait until no replica saves a snapshot."""
        flows = [replica.snapshot_flow for node in self.nodes for replica in node.groups.replicas.values()]
        await asyncio.sleep(0.2)
        while any(flow.is_saving_or_requested for flow in flows):  # noqa: ASYNC110
            await asyncio.sleep(0.1)

    async def measure(self) -> dict[str, int]:
        """Return the counters and sizes of the state, after checking that the data is intact."""
        files = [file for file in (self.directory / "n1").rglob("*") if file.is_file()]
        sizes = [_size_of(file) for file in files]
        await self.settle()
        items = [item async for item in self.db.scan()]
        assert {item.key for item in items} >= set(KEYS)
        replicas = [replica for node in self.nodes for replica in node.groups.replicas.values()]
        states = {each.group: sum(map(len, each.machine.freeze())) for each in replicas}
        if objects := self.nodes[0].groups.objects:
            states[OWN_GROUP] = sum(piece.size_bytes for piece in objects.store.freeze({}))
        layout = await self.db.shard_map()
        return {
            "version": max(item.version for item in items),
            "term": max(replica.raft.term for replica in replicas),
            "group id": max(replica.group for replica in replicas),
            "generation": max(shard.generation for shard in layout.shards) if layout else 0,
            "keys": len(items),
            "catalog": states.pop(CATALOG_GROUP, 0) + len(self.nodes[0].replica().raft.configuration.encode()),
            "snapshots": sum(states.values()),
            "files": len(files),
            "directory": sum(sizes),
        }

    def references(self) -> Counter[str]:
        """Count the references that the nodes, the client and the event loop hold."""
        return count_references([self, asyncio.get_running_loop()])

    def garbage(self) -> Counter[str]:
        """Return the bytes that only a garbage collection frees, by type."""
        return measure_garbage([self, asyncio.get_running_loop()])


def _size_of(file: Path) -> int:
    """Return the size of a file that RocksDB may delete at any time. Its own logs, which it limits, don't count."""
    try:
        return 0 if file.name.startswith(("LOG", "MANIFEST")) else file.stat().st_size
    except FileNotFoundError:
        return 0


class _Members(dict):
    """The nodes of a LocalCluster. The length includes the discarded ones, so that each new node gets a new name."""

    discarded = 0

    def __len__(self) -> int:
        return super().__len__() + self.discarded


class Servers(Deployment):
    """A LocalCluster of `size` nodes."""

    async def start(self, size: int) -> None:
        self.cluster = aegis.LocalCluster(
            size,
            directory=self.directory,
            store=self.store,
            shards=self.shards,
            machines=[Account],
            seed=1,
            **SHORT_LOG,
        )
        self.cluster._members = _Members(self.cluster._members)
        await self.cluster.__aenter__()
        self.db = self.cluster.client(timeout=60)
        self.operator = aegis.Cluster(self.db)

    async def close(self) -> None:
        await self.cluster.close()

    @property
    def nodes(self) -> list[Node]:
        return [*self.cluster.nodes.values()]

    async def discard(self, node: str) -> None:
        """Stop a node for good, and drop what a LocalCluster keeps to restart it."""
        await self.cluster.stop(node)
        shutil.rmtree(self.directory / node)
        del self.cluster._local_ports[node], self.cluster._members[node]
        self.cluster._members.discarded += 1


class Embedded(Deployment):
    """An embedded database with the default settings."""

    db: aegis.Database

    async def start(self, size: int = 1) -> None:
        asyncio.get_running_loop().now += RUN_INTERVAL_SECONDS
        path = self.directory / "n1"
        self.db = await aegis.open(path, store=self.store, shards=self.shards).start()

    async def close(self) -> None:
        await self.db.close()

    @property
    def nodes(self) -> list[Node]:
        return [self.db.node]
