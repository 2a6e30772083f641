"""A node warns about a list of peers that differs from the members that its directory knows."""

from types import SimpleNamespace
from typing import Any

import pytest

from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.configuration import make_configuration
from aegis_replication._server.node.startup import peer_mismatch_warning

KNOWN: Any = SimpleNamespace(group=1, raft=SimpleNamespace(configuration=make_configuration("abc", learners="xy")))


def difference(node: str, peers: str) -> str:
    return peer_mismatch_warning(RaftConfig(node_id=node, peers=list(peers)), KNOWN)


@pytest.mark.parametrize(
    ("node", "peers"),
    [
        pytest.param("a", "bc", id="the-voters"),
        pytest.param("a", "", id="itself-alone"),
        pytest.param("a", "bcxy", id="all-members"),
        pytest.param("x", "abcy", id="a-learner-and-all-members"),
        pytest.param("x", "abc", id="a-learner-and-the-voters"),
    ],
)
def test_peer_list_that_matches_the_stored_members_causes_no_warning(node: str, peers: str) -> None:
    assert difference(node, peers) == ""


@pytest.mark.parametrize(
    ("node", "peers", "told"),
    [
        pytest.param("a", "bcz", "Not members: z. Add them with `aegis node add`", id="one-still-to-join-or-removed"),
        pytest.param("a", "b", "Missing from the peers: c. List them too", id="one-that-came-later"),
        pytest.param("z", "abc", "Not members: z. Add them", id="this-node-was-removed"),
    ],
)
def test_peer_list_mismatch_warning_shows_both_lists_and_a_remedy(node: str, peers: str, told: str) -> None:
    said = difference(node, peers)

    assert (
        f"configured as {', '.join(sorted({node, *peers}))}, but its data directory lists a, b, c, x, y as members"
        in said
    )
    assert told in said
