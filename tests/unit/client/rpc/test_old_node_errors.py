"""Tests of the errors that replace an older node's complaint about an unknown command."""

import pytest

from aegis_replication._client.rpc.calls import explain_old_node
from aegis_replication._core.protocol import wire
from aegis_replication.errors import InvalidCommand

REPLIES_OF_FORMAT_4 = [
    "not a command of this key-value machine: Invalid value 64 - at `$[3][0]`",
    "n3, which leads, runs a version whose key-value has no command Claim: start n3 with the caller's version first",
]


@pytest.mark.parametrize("text", REPLIES_OF_FORMAT_4, ids=["all nodes old", "leader old"])
def test_claim_refused_by_an_old_node_advises_upgrading_all_nodes(text):
    hello = wire.Hello("client", 1, 2, node="n3", features=wire.FEATURES)

    error = explain_old_node(InvalidCommand(text), hello)

    assert str(error) == "queues need entry format 5 on all members: upgrade n3 and all other nodes"
