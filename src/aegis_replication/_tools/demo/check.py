"""The durability check: kill the leader under load, then all nodes, and verify every acknowledged write."""

import asyncio
import platform
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from aegis_replication._base.ids import DATA_GROUP, GroupId, NodeId
from aegis_replication._base.system.children import KILL_NAME
from aegis_replication._client.client import Client, connect
from aegis_replication._tools.demo.copies import compare_groups
from aegis_replication._tools.demo.leader_monitor import LeaderMonitor, Leadership
from aegis_replication._tools.demo.progress import Progress
from aegis_replication._tools.demo.records import Record, unicode_records
from aegis_replication._tools.demo.shard_check import NodeChanges, RebalanceCheck, ShardCounters, ShardMetrics
from aegis_replication._tools.harness.polling import wait_until
from aegis_replication._tools.harness.processes import STARTUP_SECONDS, LocalProcesses, wait_in_thread
from aegis_replication.errors import AegisError, Unavailable

_PUTS_IN_FLIGHT = 256  # puts under way at once, each one's answer awaited
_KEYS_PER_READ = 500  # keys per linearizable read
_READS_IN_FLIGHT = 4
_JOIN_AT, _KILL_AT, _START_AT = 0.2, 0.4, 0.6
_PUT_TIMEOUT_S = 30.0
_CATCH_UP_TIMEOUT_S = STARTUP_SECONDS  # it includes the node's restart


class CheckResult(msgspec.Struct):
    """The result of the check. The field names are the report's keys, a stable interface for scripts."""

    records: int = 0
    acknowledged: int = 0
    lost: int = 0
    lost_after_restart: int = 0
    replicas_equal: bool = False
    write_stall_ms: float = 0.0
    elections: int = 0
    writes_per_second: float = 0.0
    flushes: int = 0
    live_bytes: int = 0
    allocated_bytes: int = 0
    filesystem: str = ""
    loop: str = ""
    transport: str = "tcp"
    tls: bool = False
    nodes: int = 0
    leaders: tuple[Leadership, ...] = ()
    killed: NodeId = ""
    compared_index: int = 0
    python: str = platform.python_version()
    sharded: ShardMetrics | None = None

    def report(self) -> dict[str, Any]:
        """Return the fields, including those of `sharded`, as one flat dictionary."""
        fields: dict[str, Any] = msgspec.to_builtins(self)
        sharded = fields.pop("sharded") or {}
        return {**fields, **sharded}

    @property
    def holds(self) -> bool:
        """Whether all records were acknowledged and read back, and all replicas are present and equal."""
        return self.records > 0 and not any(self.failures())

    def failures(self) -> Iterator[str]:
        """Yield a description of each condition that has failed."""
        if self.acknowledged != self.records:
            yield f"{self.records - self.acknowledged:,} records were never acknowledged"
        if self.lost or self.lost_after_restart:
            yield f"{self.lost:,} acknowledged records were lost, {self.lost_after_restart:,} after the restart"
        if not self.replicas_equal:
            yield "the copies differ"
        if self.sharded and self.sharded.under_replicated:
            yield f"{self.sharded.under_replicated} shards are under-replicated"


async def run_check(cluster: LocalProcesses, progress: Progress, changes: NodeChanges | None = None) -> CheckResult:
    """Start `cluster`, run the check, and stop the cluster. Raises AegisError if the check can't run."""
    trial = RebalanceCheck(cluster, changes or NodeChanges(), progress) if cluster.sharding else None
    proof = CheckResult(
        transport=cluster.transport,
        tls=cluster.tls is not None,
        nodes=len(cluster.nodes),
        sharded=trial.metrics if trial else None,
    )
    led = " the catalog" if trial else ""
    watch = LeaderMonitor(cluster, lambda leader: progress.say(f"  {leader.node} leads{led} in term {leader.term}"))
    try:
        progress.say(f"starting {proof.nodes} nodes in {cluster.directory}")
        watch.start()
        await wait_in_thread(cluster.start_and_wait)
        await asyncio.to_thread(watch.wait_leader)
        records = list(unicode_records())
        load = _WriteLoad(cluster, records, progress)
        async with connect(cluster.url, timeout=_PUT_TIMEOUT_S, tls=cluster.tls) as database:
            await (load.run_with_node_changes(trial, database) if trial else load.run(database))
            proof.records, proof.acknowledged, proof.killed = len(records), len(load.acknowledged), load.killed_node
            proof.write_stall_ms = round(load.stall_seconds * 1000.0, 1)
            proof.writes_per_second = round(proof.acknowledged / load.elapsed_seconds, 1)
            await asyncio.to_thread(cluster.wait_caught_up)
            proof.lost = await load.count_lost(database, "reading back")
        await asyncio.to_thread(watch.wait_leader)
        progress.say(
            f"  killing all {len(cluster.nodes)} nodes at once ({KILL_NAME}), and starting them from their disks"
        )
        await asyncio.to_thread(cluster.kill_all)
        await wait_in_thread(cluster.start_and_wait)
        async with connect(cluster.url, timeout=_PUT_TIMEOUT_S, tls=cluster.tls) as database:
            proof.lost_after_restart = await load.count_lost(database, "reading again")
            holders = await trial.wait_final_placement(database) if trial else {DATA_GROUP: tuple(cluster.nodes)}
        await asyncio.to_thread(cluster.wait_caught_up)
        await asyncio.to_thread(watch.wait_leader)
    finally:
        await asyncio.to_thread(watch.stop)
    _collect_metrics(proof, watch, cluster.nodes)
    await _stop_and_compare(proof, cluster, holders, progress)
    return proof


async def _stop_and_compare(
    proof: CheckResult, cluster: LocalProcesses, holders: Mapping[GroupId, Collection[NodeId]], progress: Progress
) -> None:
    """Stop the nodes, and note in `proof` whether the copies of each group on their disks are equal."""
    exit_codes = await asyncio.to_thread(cluster.stop)
    progress.say("  stopped the nodes; comparing their copies on disk")
    for node, code in exit_codes.items():
        if code != 0:
            raise cluster.with_log_tails(AegisError(f"{node} ended with exit code {code}"), node)
    directories = {name: node.directory for name, node in cluster.nodes.items()}
    groups = await asyncio.to_thread(compare_groups, directories, holders)
    proof.replicas_equal = all(copies.equal for copies in groups.values())
    proof.compared_index = sum(copies.index for copies in groups.values())
    for group, copies in groups.items():
        if not copies.equal:
            found = ", ".join(f"{node} {digest} at {copies.reached[node]}" for node, digest in copies.digests.items())
            progress.say(f"  the copies of group {group} differ: up to entry {copies.index}: {found}")


class _WriteLoad:
    """Writes all records concurrently while the leader is killed and restarted."""

    def __init__(self, cluster: LocalProcesses, records: Sequence[Record], progress: Progress) -> None:
        self._cluster, self._records, self._progress = cluster, records, progress
        # The keys of all acknowledged writes.
        self.acknowledged: set[bytes] = set()
        self.killed_node: NodeId = ""
        self.elapsed_seconds = 0.0
        # The longest time between two acknowledged writes that followed one another.
        self.stall_seconds = 0.0
        self._last_ack_time = 0.0
        # The longest time that one write took. While one shard stalls, the others' writes are acknowledged.
        self._slowest_seconds = 0.0
        self._counters = ShardCounters()
        self._join_due, self._kill_due, self._restart_due = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def run_with_node_changes(self, trial: RebalanceCheck, database: Client) -> None:
        """Call `run` while the nodes of `trial` join. The counters keep running until the last replica has moved."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._counters.run(database))
            loading = tasks.create_task(self.run(database))
            await self._join_due.wait()
            await trial.start_joining_nodes()
            await loading
            await trial.finish_changes(database)
            self._counters.stop()
        trial.metrics.longest_stall_ms = round(max(self._slowest_seconds, self._counters.slowest_seconds) * 1000.0, 1)

    async def count_lost(self, database: Client, what: str) -> int:
        """Return how many acknowledged writes aren't found, or were applied twice."""
        lost = await _count_lost(database, self._records, self.acknowledged, self._progress, what)
        return lost + await self._counters.count_discrepancy(database)

    async def run(self, database: Client) -> None:
        """Write all records, and wait until the restarted node has caught up."""
        self._progress.begin("loading", len(self._records))
        pending = iter(self._records)
        began = self._last_ack_time = time.monotonic()
        async with asyncio.TaskGroup() as helpers:
            showing = helpers.create_task(self._progress.follow(lambda: len(self.acknowledged)))
            helpers.create_task(self._kill_and_restart_leader())
            async with asyncio.TaskGroup() as putting:
                for _ in range(min(_PUTS_IN_FLIGHT, len(self._records))):
                    putting.create_task(self._put_each(database, pending))
            self.elapsed_seconds = time.monotonic() - began
            showing.cancel()
            self._progress.update(len(self.acknowledged))
            self._progress.end()
            for event in (self._join_due, self._kill_due, self._restart_due):
                event.set()

    async def _put_each(self, database: Client, pending: Any) -> None:
        join_at, kill_at, start_at = (int(len(self._records) * share) for share in (_JOIN_AT, _KILL_AT, _START_AT))
        for key, value in pending:
            began = time.monotonic()
            await database.put(key, value)
            now = time.monotonic()
            self._slowest_seconds = max(self._slowest_seconds, now - began)
            self.stall_seconds = max(self.stall_seconds, now - self._last_ack_time)
            self._last_ack_time = now
            self.acknowledged.add(key)
            if len(self.acknowledged) == join_at:
                self._join_due.set()
            elif len(self.acknowledged) == kill_at:
                self._kill_due.set()
            elif len(self.acknowledged) == start_at:
                self._restart_due.set()

    async def _kill_and_restart_leader(self) -> None:
        """Kill the leader at 40 %, start it again at 60 %."""
        await self._kill_due.wait()
        leader = await asyncio.to_thread(self._cluster.wait_leader)
        await asyncio.to_thread(self._cluster.nodes[leader].kill)
        self.killed_node = leader
        self._progress.say(
            f"  killed {leader}, the leader ({KILL_NAME}), at {len(self.acknowledged):,} acknowledged writes"
        )
        await self._restart_due.wait()
        await asyncio.to_thread(self._cluster.nodes[leader].start)
        self._progress.say(f"  started {leader} again at {len(self.acknowledged):,}")
        await self._wait_caught_up(leader)
        self._progress.say(f"  {leader} has caught up, at {len(self.acknowledged):,}")

    async def _wait_caught_up(self, node: NodeId) -> None:
        """Wait until the replicas of `node` have applied what is committed by now; the load goes on meanwhile."""
        answers = (await asyncio.to_thread(self._cluster.reports)).values()
        known = [(group, each.committed_index) for answer in answers for group, each in answer.groups.items()]
        indexes = dict(sorted(known))

        async def has_caught_up() -> bool:
            answer = (await asyncio.to_thread(self._cluster.reports)).get(node)
            return answer is not None and all(
                each.applied_index >= indexes.get(group, 0) for group, each in answer.groups.items()
            )

        if not await wait_until(has_caught_up, seconds=_CATCH_UP_TIMEOUT_S):
            late = Unavailable(f"{node} did not catch up within {_CATCH_UP_TIMEOUT_S:.0f} s")
            raise self._cluster.with_log_tails(late, node)


async def _count_lost(
    database: Client, records: Sequence[Record], acknowledged: set[bytes], progress: Progress, what: str
) -> int:
    """Return the number of acknowledged records that a linearizable read finds missing or changed."""
    progress.begin(what, len(records))
    parts = iter(range(0, len(records), _KEYS_PER_READ))
    lost = done = 0

    async def read_parts() -> None:
        nonlocal lost, done
        for first in parts:
            part = records[first : first + _KEYS_PER_READ]
            found = await database.get_many([key for key, _ in part])
            for (key, value), item in zip(part, found, strict=True):
                lost += key in acknowledged and (item is None or item.value != value)
            done += len(part)
            progress.update(done)

    async with asyncio.TaskGroup() as reading:
        for _ in range(_READS_IN_FLIGHT):
            reading.create_task(read_parts())
    progress.end()
    return lost


def _collect_metrics(proof: CheckResult, watch: LeaderMonitor, nodes: Collection[NodeId]) -> None:
    """Copy the leader history and the nodes' final metrics into `proof`."""
    proof.leaders = tuple(watch.leaders)
    proof.elections = len(watch.leaders)
    proof.flushes = watch.flushes
    newest = {node: status for (node, _), status in watch.statuses.items() if node in nodes}
    proof.live_bytes = sum(status.disk.live_bytes for status in newest.values())
    proof.allocated_bytes = sum(status.disk.allocated_bytes for status in newest.values())
    if some := next(iter(newest.values()), None):
        proof.filesystem, proof.loop = some.disk.filesystem, some.loop or ""
