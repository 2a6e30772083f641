"""Tests of when a client accepts a node with shards after one without."""

import pytest

from aegis_replication._client.rpc.address_book import ClusterIdentity
from aegis_replication._core.protocol.wire import REPORTS_ORIGIN, Hello
from aegis_replication.errors import Refused, Unavailable


def hello(*, is_sharded, features=REPORTS_ORIGIN):
    return Hello("client", 2, 2, cluster="c", is_sharded=is_sharded, features=features)


def test_client_whose_first_node_had_no_cluster_id_accepts_shards():
    identity = ClusterIdentity()
    identity.check("n1", hello(is_sharded=False), 0)

    identity.check("n2", hello(is_sharded=True), 7)

    assert (identity.is_sharded, identity.cluster_id) == (True, 7)


@pytest.mark.parametrize(
    ("first", "first_id", "has_shards"),
    [
        pytest.param(hello(is_sharded=False), 8, True, id="another id"),
        pytest.param(hello(is_sharded=True), 0, False, id="shards are lost"),
    ],
)
def test_client_refuses_any_other_change_of_sharding(first, first_id, has_shards):
    identity = ClusterIdentity()
    identity.check("n1", first, first_id)

    with pytest.raises(Refused, match=r"n2 belongs to a cluster with(out)? shards"):
        identity.check("n2", hello(is_sharded=has_shards), 7)


@pytest.mark.parametrize("is_sharded", [False, True])
def test_emptied_node_with_other_flags_is_only_unavailable(is_sharded):
    """A restored or converted cluster's shards aren't in its nodes' flags, and a refusal would end the call."""
    identity = ClusterIdentity()
    identity.check("n1", hello(is_sharded=is_sharded), 7)

    with pytest.raises(Unavailable, match="n2 has no data of this cluster") as raised:
        identity.check("n2", hello(is_sharded=not is_sharded), 0)

    assert not isinstance(raised.value, Refused)
    assert identity.is_sharded == is_sharded
