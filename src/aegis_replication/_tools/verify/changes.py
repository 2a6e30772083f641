"""An operator's changes during fault injection: of members, of disks and of shards."""

import asyncio
import shutil
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

from aegis_replication._base.ids import NodeId
from aegis_replication._client.client import Client, connect
from aegis_replication._tools.harness.link_proxy import LinkProxy
from aegis_replication._tools.harness.polling import wait_until
from aegis_replication._tools.harness.processes import LocalProcesses, NodeProcess
from aegis_replication._tools.verify.faulty_node import FAULT_FILE_VARIABLE
from aegis_replication.cluster import Cluster
from aegis_replication.errors import (
    AegisError,
    ChangeRefused,
    DeadlineExceeded,
    LearnerLags,
    OutcomeUnknown,
    Retryable,
    UnknownMember,
    WouldLoseQuorum,
)
from aegis_replication.shard.catalog import Sharding

CLUSTER_NAME: Final = "verify"

_ASK_SECONDS: Final = 5.0
_RETRY_PAUSE_SECONDS: Final = 0.1
_GAP_SECONDS: Final = 1.0
_PAGE_KEYS: Final = 100


def fault_path(cluster: LocalProcesses, name: NodeId) -> Path:
    """Return the path of the file that holds a node's injected faults."""
    return cluster.directory / f"trouble-{name}.json"


class MembershipChanges:
    """Acts as an operator. Each change is retried until it succeeds, because leaders may fail meanwhile."""

    def __init__(self, cluster: LocalProcesses, proxy: LinkProxy, down: set[NodeId]) -> None:
        self._cluster, self._proxy = cluster, proxy
        self._killed_nodes = down  # only the task that killed a node may restart it
        self._created_node_count = len(cluster.nodes)
        self._options = next(iter(cluster.nodes.values())).options
        # Serializes the changes, so that lost replicas are rebuilt before the next disk is wiped.
        self._change_lock = asyncio.Lock()
        self.is_enabling_shards = False

    @property
    def is_moving_shards(self) -> bool:
        """Whether a change of a sharded cluster is under way. These take too long for others to queue behind them."""
        return self._cluster.sharding is not None and self._change_lock.locked()

    async def wipe(self, victim: NodeId) -> None:
        """Restart `victim` with an empty disk, wait until it logs its rejection, then remove and re-add it."""
        async with self._change_lock:
            victim = self._member_or_substitute(victim)
            await self._ask(lambda operator: _wait_incarnation_known(operator, victim))
            await self._wait_replicated()
            node = await self._take_down(victim)
            await asyncio.to_thread(shutil.rmtree, node.directory)
            said = node.log_path.stat().st_size
            node.start()
            self._killed_nodes.discard(victim)
            await _wait(lambda: b"aegis node remove %b" % victim.encode() in node.log_path.read_bytes()[said:])
            await self._ask(lambda operator: operator.remove_node(victim))
            await self._ask(lambda operator: operator.add_node(victim, self._proxy.addresses[victim]))

    async def change_members(self, how: str, victim: NodeId, lasts_s: float) -> None:
        """Replace a voter, add and remove a new one, or remove one and add another, depending on `how`."""
        async with self._change_lock:
            victim = self._member_or_substitute(victim)
            await self._wait_replicated()
            is_sharded = self._cluster.sharding is not None
            if how == "replaced" and not is_sharded:
                new = await self._start_new_node("--learner")
                await self._ask(lambda operator: operator.replace_node(victim, new, self._proxy.addresses[new]))
                await self._discard_node(victim)
                return
            if how == "removed":
                await self._remove(victim)
            new = await self._start_new_node()
            await self._ask(lambda operator: operator.add_node(new, self._proxy.addresses[new]))
            if how != "removed":
                await asyncio.sleep(lasts_s)
                await (self._decommission if is_sharded else self._remove)(victim if how == "replaced" else new)

    async def enable_shards(self, sharding: Sharding, on_step: Callable[[], object]) -> None:
        """Shard the cluster, and wait for the splits. Call `on_step` before the request, and once it has succeeded."""

        async def ask(*, dry_run: bool = False, wait: bool = True) -> None:
            call = partial(Cluster.enable_shards, shards=sharding, dry_run=dry_run, wait=wait, timeout=_ASK_SECONDS)
            await self._ask(lambda operator: call(Cluster(operator)), also=ChangeRefused)  # a new member may be down

        async with self._change_lock:
            await ask(dry_run=True)
            self.is_enabling_shards = True
            on_step()
            await ask(wait=False)
            on_step()
            await ask()
            self._cluster.sharding, self.is_enabling_shards = sharding, False

    def _member_or_substitute(self, name: NodeId) -> NodeId:
        """Return `name`, or another member if `name` was removed while the change was queued."""
        return name if name in self._cluster.nodes else min(self._cluster.nodes)

    async def _start_new_node(self, *options: str) -> NodeId:
        self._created_node_count += 1
        name = f"n{self._created_node_count}"
        node = self._cluster.add(name)
        address = await self._proxy.add(name, node.peer_address)
        node.options = [*self._options, *options, "--peer-advertise", address]
        node.environment[FAULT_FILE_VARIABLE] = str(fault_path(self._cluster, name))
        node.start()
        return name

    async def _remove(self, name: NodeId) -> None:
        await self._ask(lambda operator: operator.remove_node(name))
        await self._discard_node(name)

    async def _decommission(self, name: NodeId) -> None:
        """Move all shards away from a node, and remove it."""
        with suppress(UnknownMember):  # an earlier attempt has removed it
            await self._ask(lambda operator: Cluster(operator).decommission(name, timeout=_ASK_SECONDS))
        await self._discard_node(name)

    async def _wait_replicated(self) -> None:
        """Wait until all shards are fully replicated and none is moving, so that any node may be lost."""

        async def is_replicated() -> bool:
            overview = await asyncio.to_thread(self._cluster.overview)
            return overview is not None and not (overview.under_replicated or overview.moving or overview.planned)

        if self._cluster.sharding is not None:
            await wait_until(is_replicated)

    async def _discard_node(self, name: NodeId) -> None:
        await self._take_down(name)
        self._cluster.forget(name)
        self._killed_nodes.discard(name)

    async def _take_down(self, name: NodeId) -> NodeProcess:
        """Kill a node, and prevent other tasks from restarting it."""
        await _wait(lambda: name not in self._killed_nodes)
        self._killed_nodes.add(name)
        node = self._cluster.nodes[name]
        await asyncio.to_thread(node.kill)
        return node

    async def _ask(self, change: Callable[[Client], Awaitable[object]], also: type[Exception] = Retryable) -> None:
        while True:
            try:
                async with connect(self._cluster.url, cluster=CLUSTER_NAME, timeout=_ASK_SECONDS) as operator:
                    await change(operator)
                return
            except Retryable, WouldLoseQuorum, LearnerLags, OutcomeUnknown, DeadlineExceeded, also:
                await asyncio.sleep(_RETRY_PAUSE_SECONDS)


async def _wait(is_so: Callable[[], bool]) -> None:
    for _ in iter(is_so, True):
        await asyncio.sleep(_RETRY_PAUSE_SECONDS)


async def _wait_incarnation_known(operator: Client, node: NodeId) -> None:
    """Wait until all members know the incarnation of `node`. Only then can they detect a wiped disk."""

    async def is_known() -> bool:
        members = await operator.members()
        row = members.find(node)
        is_told = all(each.match_index >= members.configuration_index for each in members.members)
        return bool(row and row.incarnation and is_told)

    await wait_until(is_known)


async def keep_resharding(database: Client, random: Random) -> None:
    """Split or merge the shard of a random key, again and again. The number of shards stays near its minimum.

    A request that is refused, or interrupted by a fault, is not repeated.
    """
    cluster = Cluster(database)
    while True:
        await asyncio.sleep(random.uniform(0.0, 2 * _GAP_SECONDS))
        with suppress(AegisError):
            overview, page = (
                await cluster.shards(),
                await database.list(limit=_PAGE_KEYS, reverse=random.random() < 0.5),
            )
            key = random.choice([item.key for item in page.items] or [b"key"])
            shard = await database.shard_of(key)
            if len(overview.shards) > overview.sharding.shards_min + random.randrange(2):
                await cluster.merge(shard, wait=False)
            else:
                await cluster.split(shard, at=key, wait=False)
