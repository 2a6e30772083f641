"""Tests of what a replica concludes from the configurations on its disk."""

import pytest
from msgspec.structs import replace

from aegis_replication._core.consensus.changes import Remove
from aegis_replication._core.consensus.configuration import ConfigurationStack, Intervention, make_configuration
from aegis_replication.log import EntryId
from tests.support.raft_replicas import (
    CONFIGURATION,
    configuration_of,
    entry,
    replica,
    replicating,
    request_vote,
    snapshot_meta,
)


@pytest.mark.parametrize(("committed", "may_vote"), [(1, True), (2, False)])
def test_removed_voter_may_vote_until_its_removal_is_committed(committed, may_vote):
    stack = ConfigurationStack(EntryId(1, 1), make_configuration("abc"))
    stack.push(EntryId(1, 2), make_configuration("ab"))

    assert stack.may_vote("c", committed) == may_vote


@pytest.mark.parametrize(("directories", "origin"), [({}, 77), ({"a": 77}, 77), ({"a": 5, "b": 77}, 0)])
def test_only_a_founder_takes_the_cluster_id_from_its_snapshot(directories, origin):
    configuration = replace(make_configuration("abc"), origin=77, incarnations=directories)
    snapshot = replace(snapshot_meta(1, 5), configuration=configuration.encode())
    raft = replica(entries=[], snapshot=snapshot, base=snapshot.id)

    raft.step("b", request_vote(2))

    assert raft.take_output().write.hard_state.origin == origin


def test_leaving_member_with_a_known_directory_keeps_its_progress():
    configuration = configuration_of("abc", incarnations={"c": 5})
    raft = replicating(entries=[entry(1, 1, configuration.encode(), kind=CONFIGURATION, count=0)])

    raft.propose_change(Remove("c"))

    assert raft.current_role.replication.matches["c"] == 2


@pytest.mark.parametrize(
    ("history", "superseded"),
    [
        ([("recovered", 5), ("resumed", 6)], (6, 5)),
        ([("recovered", 0)], ()),
        ([("restored", 5)], ()),
        ([("recovered", 5), ("restored", 6), ("recovered", 7)], (7,)),
    ],
)
def test_cluster_supersedes_only_what_was_given_up_since_its_latest_restore(history, superseded):
    notes = [Intervention(what, "a", 0, 1, 1, "", origin) for what, origin in history]

    assert make_configuration("a", interventions=notes).superseded_origins == superseded
