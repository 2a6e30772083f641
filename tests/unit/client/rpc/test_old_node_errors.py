"""Tests of the errors that replace an older node's complaint about an unknown command."""

import pytest

from aegis_replication._client.rpc.calls import explain_old_node, final_error
from aegis_replication._core.consensus.cluster_settings import ClusterSettings
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.admin import ChangeSettings, Transfer
from aegis_replication._keys.queues import Claim
from aegis_replication.errors import ChangeRefused, InvalidCommand
from aegis_replication.state_machine.commands import Get

CLAIM = Claim(b"owner", b"a", b"b", 1, 1000)
SETTINGS = ChangeSettings(ClusterSettings())
REPLY = InvalidCommand("any text")


def hello_of(features, format_highest):
    return wire.Hello("client", 1, 2, node="n3", features=features, format_highest=format_highest)


@pytest.mark.parametrize(
    ("request_", "features", "kind", "advice"),
    [
        (CLAIM, wire.TRACKS_CHANGES, InvalidCommand, "queues need entry format 5 on all members: upgrade n3 and all"),
        (SETTINGS, wire.TRACKS_CHANGES, ChangeRefused, "upgrade it first (any text)"),
        (Get(b"k"), 0, InvalidCommand, "upgrade all nodes (any text)"),
    ],
)
def test_request_refused_by_an_old_node_advises_an_upgrade(request_, features, kind, advice):
    error = explain_old_node(REPLY, request_, hello_of(features, 3))

    assert type(error) is kind
    assert advice in str(error)


@pytest.mark.parametrize(
    ("request_", "features", "format_highest"),
    [
        (CLAIM, wire.FEATURES, 4),
        (CLAIM, wire.TRACKS_CHANGES, 5),
        (SETTINGS, wire.FEATURES, 2),
        (Transfer(), 0, 1),
        (Get(b"k"), wire.TRACKS_CHANGES, 3),
    ],
)
def test_error_of_a_node_that_knows_the_request_is_unchanged(request_, features, format_highest):
    assert explain_old_node(REPLY, request_, hello_of(features, format_highest)) is REPLY


def test_errors_name_a_status_unless_it_is_unknown():
    statuses = range(wire.UNSENDABLE + 1)

    assert [getattr(wire, wire.status_name(status)) for status in statuses] == [*statuses]
    assert wire.status_name(len(statuses)) == f"status {len(statuses)}"
    assert "malformed reply FAILED" in str(final_error(wire.FAILED, b"\xc0"))
