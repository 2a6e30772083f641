"""External resources in a cluster that already serves, but hasn't reported its id."""

import asyncio

import pytest

from aegis_replication import LocalCluster
from aegis_replication._server.node.turn_host import TurnHost
from aegis_replication.errors import Unavailable
from tests.support.fake_resources import FakeResource
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


@pytest.fixture(autouse=True)
def _report_id_after_five_seconds(monkeypatch):
    report = TurnHost._report_origin
    monkeypatch.setattr(TurnHost, "_report_origin", lambda host: asyncio.get_running_loop().call_later(5, report, host))


async def recover(timeout):
    async with LocalCluster(1, seed=1) as cluster:
        await cluster.client().recover_resources([FakeResource("orders")], grace=0, timeout=timeout)


def test_enlist_waits_for_the_cluster_id():
    orders = FakeResource("orders")

    async def order():
        async with LocalCluster(1, seed=1, timeout=10) as cluster, cluster.client().transaction() as tx:
            (await tx.enlist(orders)).append("tea")

    run(order())

    assert orders.rows == ["tea"]


def test_wait_for_the_cluster_id_ends_at_the_timeout():
    with pytest.raises(Unavailable, match="hasn't recorded its id"):
        run(recover(timeout=1))
