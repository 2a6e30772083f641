"""A starting node refuses options that can't work, and warns about peers that differ from its stored members."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.configuration import make_configuration
from aegis_replication._server.node.startup import check_store, peer_mismatch_warning, sharded_options

KNOWN: Any = SimpleNamespace(group=1, raft=SimpleNamespace(configuration=make_configuration("abc", learners="xy")))


def difference(node: str, peers: str) -> str:
    return peer_mismatch_warning(RaftConfig(node_id=node, peers=list(peers)), KNOWN)


class Tally(aegis.StateMachine):
    total: int = 0

    @aegis.command
    def add(self) -> None:
        self.total += 1


def test_unknown_store_is_refused() -> None:
    with pytest.raises(aegis.ConfigError, match="store = 'tape': give 'memory' or 'disk'"):
        check_store("tape", (), has_directory=True)


def test_disk_store_is_refused_without_a_directory() -> None:
    with pytest.raises(aegis.ConfigError, match="needs a data directory"):
        aegis.open(store="disk")


@pytest.mark.usefixtures("small_segments")
async def test_disk_store_is_refused_for_a_state_machine(tmp_path: Path) -> None:
    with pytest.raises(aegis.ConfigError, match="supports only the key-value store"):
        await aegis.open(tmp_path, store="disk", state_machine=Tally).start()


async def test_node_with_a_state_machine_refuses_to_become_sharded() -> None:
    async with aegis.open(state_machine=Tally) as db:
        with pytest.raises(aegis.ConfigError, match="the cluster has been sharded"):
            sharded_options(db.node.options, db.node.replica().machine)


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
