"""Cluster settings reach joining nodes, connected clients and restored clusters. The nodes run in virtual time."""

import asyncio
from contextlib import AsyncExitStack
from functools import wraps

import pytest

import aegis_replication as aegis
from aegis_replication._server.observability.diagnosis import setting_differences
from aegis_replication.errors import (
    ConfigError,
    LimitExceeded,
    NotEverywhere,
    PermissionDenied,
)
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

MIB = 2**20


def virtual(test):
    return wraps(test)(lambda **arguments: run(test(**arguments)))


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 1])
@virtual
async def test_joining_node_inherits_the_cluster_settings(shards):
    async with aegis.LocalCluster(3, shards=shards, consistency_level="all", value_bytes=2000, seed=1) as cluster:
        joiner = await cluster.add_node()
        await cluster.client().transfer_leader(joiner)

        await cluster.kill("n3")

        assert cluster.nodes[joiner].status()["consistency_level"] == "all"
        with pytest.raises(NotEverywhere):
            await cluster.client().put("k", "v", timeout=2)
        with pytest.raises(LimitExceeded):
            await cluster.client().put("k", bytes(2001))


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 1])
@virtual
async def test_settings_change_reaches_connected_clients_and_offline_nodes(shards):
    async with aegis.LocalCluster(3, shards=shards, seed=1) as cluster:
        db, operator = cluster.client(), cluster.client()
        await db.put("k", "v")
        await asyncio.sleep(0.5)
        await cluster.kill("n3")

        await operator.cluster_settings(value_bytes=8 * MIB)
        await db.put("k", bytes(8 * MIB))
        await operator.cluster_settings(consistency_level="all", value_bytes=1024)

        with pytest.raises(NotEverywhere):
            await db.put("other", "v", timeout=1)
        with pytest.raises(LimitExceeded):
            await db.put("k", bytes(1025))
        await cluster.start("n3")
        assert len((await db.get("k")).value) == 8 * MIB


@pytest.mark.long
@virtual
async def test_lagging_node_does_not_weaken_a_clients_consistency_level():
    async with aegis.LocalCluster(3, seed=1) as cluster:
        db = cluster.client()
        await db.cluster_settings(consistency_level="quorum")
        await db.transfer_leader("n1")
        cluster.partition(["n3"])
        await db.cluster_settings(consistency_level="all")

        await db.status()

        with pytest.raises(NotEverywhere):
            await db.put("k", "v", timeout=1)


@virtual
async def test_per_node_settings_that_differ_from_the_cluster_are_reported():
    own = {
        "n1": {"consistency_level": "one", "heartbeat_interval": 100, "election_timeout_min": 300},
        "n2": {},
        "n3": {},
    }
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(aegis.open(node_id=name, peers=[*own], **own[name])) for name in own]
        await nodes[0].transfer_leader("n1")
        await asyncio.sleep(0.5)

        found = "\n".join(setting_differences([each.node.status_report() for each in nodes], "n1"))

    assert (
        found.count("consistency_level")
        == found.count("n1 uses consistency_level = one, but the cluster uses quorum")
        == 1
    )
    assert "election_timeout_min differs: 300 ms on n1; 150 ms on n2, n3" in found
    assert "n2 may start needless elections" in found


@virtual
async def test_settings_change_requires_valid_values_and_the_admin_role():
    async with aegis.LocalCluster(1, value_bytes=2000) as cluster:
        db = cluster.client()
        await db.add_user("root", "admin")
        user = cluster.client(token=await db.add_user("shop", "write"))

        for bad in ({"value_bytes": 0}, {"value_bytes": "4096"}, {"consistency_level": "qourum"}):
            with pytest.raises(ConfigError, match=next(iter(bad))):
                await db.cluster_settings(**bad)
        with pytest.raises(PermissionDenied):
            await user.cluster_settings(consistency_level="one")
        assert (await db.members()).settings.consistency_level != "one"
