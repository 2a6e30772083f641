"""The durability check for shards: nodes join and fail while every shard accepts writes."""

import asyncio
import time
from collections.abc import Callable
from itertools import count
from statistics import mean

import msgspec

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._client.client import Client
from aegis_replication._core.protocol.management import Describe, SetPolicy, ShardOverview
from aegis_replication._tools.demo.progress import Progress
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.errors import ConfigError, Unavailable
from aegis_replication.shard.catalog import Sharding

_ADDED_NODES_MAX = 6
_REPLACE_AFTER_MS = 3000
_INCREMENTS_PER_SECOND = 200  # of all counters together, at most
_POLL_SECONDS = 0.1
_MOVE_TIMEOUT_S = 120.0


class NodeChanges(msgspec.Struct, frozen=True):
    """The number of nodes that join during the check, and the node that is killed permanently."""

    add: int = 0
    lose: NodeId | None = None

    def check(self, nodes: int) -> None:
        """Raise ConfigError if these changes are impossible in a cluster that starts with `nodes` nodes."""
        if not 0 <= self.add <= _ADDED_NODES_MAX:
            raise ConfigError(f"--add {self.add}: give 0 to {_ADDED_NODES_MAX} nodes")
        if self.lose is None:
            return
        total, factor = nodes + self.add, Sharding().replication_factor
        if not any(self.lose == f"n{number + 1}" for number in range(total)):
            raise ConfigError(f"--lose {self.lose}: there is no such node: name one of n1 to n{total}")
        if total <= factor:
            raise ConfigError(f"--lose {self.lose}: {factor} replicas need as many nodes afterwards: give --nodes 5")


class ShardMetrics(msgspec.Struct):
    """The metrics of a sharded check. The names are the report's keys; docs/reference/commands.md defines them."""

    shards: int = 0
    replicas_per_node: tuple[int, ...] = ()
    leaders_per_node: tuple[int, ...] = ()
    spread: float = 0.0
    moves: int = 0
    splits: int = 0
    under_replicated: int = 0
    longest_stall_ms: float = 0.0
    repaired_s: float | None = None  # None: no node was lost
    bytes_moved_ratio: float | None = None


class ShardCounters:
    """Increments one counter per shard continuously, to detect lost, duplicated and stalled writes."""

    def __init__(self) -> None:
        self._acknowledged_counts: dict[str, int] = {}
        self._is_stopping = False
        self.slowest_seconds = 0.0

    async def run(self, database: Client) -> None:
        """Count until `stop`."""
        shards = await database.shard_map()
        assert shards is not None, "counters for a cluster without shards"
        async with asyncio.TaskGroup() as counting:
            for shard in shards:
                key = next(key for number in count() if shards.shard_for_key(key := f"count/{number}") == shard)
                counting.create_task(self._keep_incrementing(database, key, len(shards) / _INCREMENTS_PER_SECOND))

    async def _keep_incrementing(self, database: Client, key: str, pause_seconds: float) -> None:
        """Increment one key until `stop` is called."""
        while not self._is_stopping:
            began = time.monotonic()
            await database.increment(key)
            self._acknowledged_counts[key] = self._acknowledged_counts.get(key, 0) + 1
            self.slowest_seconds = max(self.slowest_seconds, time.monotonic() - began)
            await asyncio.sleep(pause_seconds)

    def stop(self) -> None:
        """Let `run` return once the writes under way are answered."""
        self._is_stopping = True

    async def count_discrepancy(self, database: Client) -> int:
        """Return by how much the counters differ from the number of their acknowledged writes."""
        wrong = 0
        for key, expected in self._acknowledged_counts.items():
            item = await database.get(key)
            wrong += abs(expected - (0 if item is None else int(item.value)))
        return wrong


class RebalanceCheck:
    """Adds and kills the nodes of `changes`, and measures rebalancing and repair."""

    def __init__(self, cluster: LocalProcesses, changes: NodeChanges, progress: Progress) -> None:
        self._cluster, self._changes, self._progress = cluster, changes, progress
        self.metrics = ShardMetrics()

    async def start_joining_nodes(self) -> None:
        """Start the new nodes with --join."""
        for _ in range(self._changes.add):
            node = self._cluster.add(f"n{len(self._cluster.nodes) + 1}")
            await asyncio.to_thread(node.start)
            self._progress.say(f"  started {node.node} with --join")

    async def finish_changes(self, database: Client) -> None:
        """Wait until the new nodes have their share. Then kill the node to be lost, and wait for the repair."""
        before, node = await self._wait_for_overview(database, self._is_settled), self._changes.lose
        if node is None:
            return
        await database.manage(SetPolicy(replace_after_ms=_REPLACE_AFTER_MS))
        sizes = [row.size_bytes for row in before.shards if node in row.voters]
        began = time.monotonic()
        await asyncio.to_thread(self._cluster.forget, node)
        self._progress.say(
            f"  killed {node} permanently, with {len(sizes)} replicas; it will be declared lost in "
            f"{_REPLACE_AFTER_MS / 1000:g} s"
        )
        await self._wait_for_overview(
            database,
            lambda now: not (now.under_replicated or any(row.replicas for row in now.nodes if row.node == node)),
        )
        self.metrics.repaired_s = round(time.monotonic() - began, 1)
        await self._wait_for_overview(database, self._is_settled)
        after = await database.manage(SetPolicy(replace_after_ms=before.sharding.replace_after_ms))
        if sizes:
            self.metrics.bytes_moved_ratio = round((after.moved_bytes - before.moved_bytes) / sum(sizes), 3)

    async def wait_final_placement(self, database: Client) -> dict[GroupId, tuple[NodeId, ...]]:
        """Wait until nothing moves, note how replicas are spread, and return the nodes that should hold each shard."""
        overview, metrics = await self._wait_for_overview(database, self._is_settled), self.metrics
        held = tuple(sum(node in row.copies for row in overview.shards) for node in self._cluster.nodes)
        metrics.shards, metrics.moves, metrics.replicas_per_node = len(overview.shards), overview.moves, held
        metrics.leaders_per_node = tuple(
            sum(node == row.leader for row in overview.shards) for node in self._cluster.nodes
        )
        metrics.spread = round((max(held) - min(held)) / mean(held), 3)
        metrics.splits, metrics.under_replicated = overview.splits, len(overview.under_replicated)
        return {row.id: row.voters for row in overview.shards}

    def _is_settled(self, overview: ShardOverview) -> bool:
        """Whether nothing moves, and exactly the nodes that should run are up."""
        up = {row.node for row in overview.nodes if row.state == "up"}
        answering = {row.node for row in overview.nodes if row.is_answering}
        return overview.is_at_rest and up == answering == set(self._cluster.nodes)

    async def _wait_for_overview(self, database: Client, is_reached: Callable[[ShardOverview], bool]) -> ShardOverview:
        """Return the first overview that satisfies `is_reached`. Raises Unavailable if a node exits or moves stall."""
        moves, deadline = -1, 0.0
        while not is_reached(overview := await database.manage(Describe())):
            if overview.moves > moves:
                if moves >= 0:
                    self._progress.say(f"  replicas moved: {overview.moves}")
                moves, deadline = overview.moves, time.monotonic() + _MOVE_TIMEOUT_S
            if ended := [name for name, node in self._cluster.nodes.items() if not node.is_running]:
                raise self._cluster.with_log_tails(Unavailable(f"{', '.join(ended)} ended"), *ended)
            if time.monotonic() > deadline:
                stuck = Unavailable(
                    f"the shards haven't converged, and no replica has moved for {_MOVE_TIMEOUT_S:.0f} s"
                )
                raise self._cluster.with_log_tails(stuck, *self._cluster.nodes)
            await asyncio.sleep(_POLL_SECONDS)
        return overview
