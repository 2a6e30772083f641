"""A starting node refuses options that can't work, and warns about peers that differ from its stored members."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.configuration import make_configuration
from aegis_replication._server.node.startup import NodeOptions, check_store, group_spec, peer_mismatch_warning
from aegis_replication.log import NOTHING, HardState, RecoveredGroup
from aegis_replication.storage.base import Identity
from aegis_replication.storage.memory import MemoryStorage
from tests.support.raft_replicas import log_of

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
        with pytest.raises(aegis.ConfigError, match="the cluster has gained shards, which the state machine of"):
            await db.node._conversion._commit([])

        assert not db.node.storage.identity.is_sharded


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


@pytest.mark.parametrize(
    ("hard_state", "joins", "is_kept"),
    [
        pytest.param(HardState(1), True, False, id="first-attempt"),
        pytest.param(HardState(2), True, False, id="after-a-heartbeat"),
        pytest.param(HardState(2, "b"), True, True, id="after-a-vote"),
        pytest.param(HardState(2), False, True, id="initial-voter"),
    ],
)
def test_joining_node_drops_its_own_first_entry_unless_it_has_voted(
    hard_state: HardState, joins: bool, is_kept: bool
) -> None:
    """That entry lists the node as a member, so with it the node would never ask to join."""
    options = NodeOptions(config=RaftConfig(node_id="a", peers=list("abc")), joins=joins)
    machine: Any = None
    found = RecoveredGroup(hard_state, NOTHING, log_of(1))

    spec = group_spec(options, MemoryStorage(Identity("aegis", "a", 7)), 1, machine, found)

    assert (bool(spec.recovered.entries), spec.recovered.hard_state) == (is_kept, hard_state)


@pytest.mark.parametrize(("hard_state", "has_joined"), [(HardState(1), True), (HardState(2, "b"), False)])
def test_directory_created_with_peers_counts_as_joined_only_if_it_joins_empty(
    hard_state: HardState, has_joined: bool
) -> None:
    options = NodeOptions(config=RaftConfig(node_id="a", peers=list("abc")), joins=True)
    machine: Any = None
    found = RecoveredGroup(hard_state, NOTHING, log_of(1))

    spec = group_spec(options, MemoryStorage(Identity("aegis", "a", 7)), 1, machine, found)

    assert spec.has_joined == has_joined
