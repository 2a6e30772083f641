"""No node stops because a change of members that it has proposed by itself is refused."""

import asyncio

import pytest

from aegis_replication import Cluster, LocalCluster
from aegis_replication._core.consensus.membership import Membership
from aegis_replication.errors import ChangePending, InvalidArgument, WouldLoseQuorum
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


@pytest.mark.parametrize("error", [ChangePending, InvalidArgument, WouldLoseQuorum])
def test_decommission_outlasts_refusals_in_the_shards_and_the_catalog(monkeypatch, error):
    decide, refused = Membership.decide, []

    def refuse_at_first(membership, change, **options):
        if (group := membership._state.group) not in refused:
            refused.append(group)
            raise error("refused")
        return decide(membership, change, **options)

    monkeypatch.setattr(Membership, "decide", refuse_at_first)

    async def main():
        async with LocalCluster(4, shards=2, seed=1) as local:
            cluster = Cluster(local.client())
            await cluster.wait_at_rest(timeout=30)
            failures = [asyncio.ensure_future(local.nodes[name].wait_failed()) for name in ("n2", "n3", "n4")]

            await cluster.decommission("n1", timeout=30)

            assert not any(each.done() for each in failures)
            assert [node.id for node in await cluster.nodes()] == ["n2", "n3", "n4"]
            for each in failures:
                each.cancel()

    run(main())

    assert 0 in refused
    assert len(refused) > 1
