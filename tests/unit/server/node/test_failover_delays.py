"""Neither a stuck disk nor local queries delay calls beyond a failover. The tests run in virtual time."""

import asyncio
from contextlib import AsyncExitStack

import pytest

import aegis_replication as aegis
from aegis_replication._core.consensus.raft import Raft
from aegis_replication._server.runtime.log_work import LogWork
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


class Account(aegis.StateMachine):
    balance: int = 0

    @aegis.command
    def deposit(self) -> None:
        self.balance += 1

    @aegis.query
    def total(self) -> int:
        return self.balance


@pytest.mark.parametrize(("shards", "has_lease"), [(None, False), (None, True), (2, False)])
def test_read_leaves_a_deposed_leader_whose_disk_is_stuck(shards, has_lease, monkeypatch):
    stuck, write = set(), LogWork.write
    # False means that the flush continues in the background.
    monkeypatch.setattr(
        LogWork, "write", lambda log, each: log._storage.identity.node not in stuck and write(log, each)
    )

    async def main():
        async with aegis.LocalCluster(3, shards=shards, seed=1) as cluster:
            await (db := cluster.client()).put("k", "old")
            await db.set_lease(has_lease)
            await asyncio.sleep(3)
            group = await db.shard_of("k")
            stuck.update(name for name, node in cluster.nodes.items() if node.groups.replicas[group].raft.is_leader)
            put = asyncio.create_task(db.put("k", "new"))
            await asyncio.sleep(0.2)
            try:
                return (await db.get("k", timeout=4)).value
            finally:
                await put
                await cluster.kill(*stuck)

    assert run(main()) == b"new"


@pytest.mark.parametrize("is_slow", [False, True])
def test_only_a_slow_local_query_delays_the_elections_of_a_quiescent_shard(is_slow, monkeypatch):
    delayed = set()
    monkeypatch.setattr(Raft, "on_blocked", lambda raft, *_: delayed.add(raft.node))

    async def main():
        async with AsyncExitStack() as stack:
            options = {"peers": ["a", "b", "c"], "machines": [Account], "shards": 2}
            nodes = {name: await stack.enter_async_context(aegis.open(node_id=name, **options)) for name in "abc"}
            await nodes["a"].instance(Account, "ada").deposit()
            await nodes["a"].set_lease(True)
            await asyncio.sleep(3)
            shard = await nodes["a"].shard_of("ada")
            db = nodes[nodes["a"].node.groups.replicas[shard].raft.leader]
            for _ in range(6):
                assert await db.instance(Account, "ada").total() == 1
                if is_slow:
                    db.node.groups.replicas[shard].machine_services._turn_ms -= 1_000
                await asyncio.sleep(0.4)

    run(main())

    assert delayed == (set("abc") if is_slow else set())
