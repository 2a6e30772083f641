"""A Shard from a newer map isn't mistaken for one that a restore has lost."""

import asyncio

import pytest

from aegis_replication._client.rpc.groups import Group
from aegis_replication._client.sharding.layouts import Layouts
from tests.support.split_clusters import HIGH, filled, split
from tests.support.splitting import Balance


@pytest.mark.parametrize("role", ["read", "write"])
async def test_call_waits_for_a_map_that_arrives_after_the_reply_to_its_probe(role, monkeypatch):
    send_query, after_split, probes = Group.send_query, Layouts.after_split, []

    async def after_probe(*arguments):
        await asyncio.wait(probes)
        return await after_split(*arguments)

    async with filled() as (cluster, db):
        root = cluster.client(token=(token := await db.add_user("root", "admin")))
        user = cluster.client(token=await root.add_user(role, role))
        await user.query(Balance(HIGH), key=HIGH)
        await split(cluster, token=token)
        _, high = await root.shard_map()
        monkeypatch.setattr(Group, "send_query", lambda *arguments: probes.append(send_query(*arguments)) or probes[-1])
        monkeypatch.setattr(Layouts, "after_split", after_probe)

        assert await user.query(Balance(HIGH), shard=high) == 1
        assert probes[0].exception()
