"""A RaftNode that follows tells its caller the leader's name and address. These tests use virtual time."""

import asyncio

import pytest

from aegis_replication.errors import NotLeader
from aegis_replication.raft import Put, RaftConfig, RaftNode
from aegis_replication.transport import MemoryNetwork
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


@pytest.mark.parametrize("address", ["127.0.0.1:7501", None])
def test_not_leader_has_the_address_of_a_leader_that_listens(address):
    network = MemoryNetwork()
    leader = RaftNode(RaftConfig("a", ["a", "b"]), transport=network)
    follower = RaftNode(RaftConfig("b", ["a", "b"], priority=0), transport=network)

    async def main():
        async with leader, follower:
            await asyncio.sleep(2)
            if address:  # as after a handshake of a node with `listen`
                follower.node.replica().addresses["a"] = address
            with pytest.raises(NotLeader) as raised:
                await follower.propose(Put("key", "value"))
            return raised.value

    error = run(main())

    assert (error.leader, error.address) == ("a", address)
