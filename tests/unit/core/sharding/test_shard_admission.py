"""A shard admits only the commands whose keys and transactions belong to it."""

import pytest

from aegis_replication._core.sharding.admission import refusal_reason
from aegis_replication._core.transactions.commands import Commit, Decide, Prepare, transaction_id
from aegis_replication.errors import InvalidCommand
from aegis_replication.state_machine.base import SessionCommand
from aegis_replication.state_machine.commands import Batch, Put
from tests.support.sharded_group_lab import ShardedGroupLab

SESSION, PART = b"s" * 16, Batch((Put(b"z", b""),))


@pytest.fixture(scope="module")
def refusal_of():
    """A function that judges a command with sequence 1 for shard 3, which holds the keys from m on."""
    cluster = ShardedGroupLab(1, strategy="range", replication_factor=1)
    cluster.split(b"m")
    catalog = cluster.catalog
    return lambda body: refusal_reason(SessionCommand(SESSION, 1, 1, body), catalog.placements[3].shard, catalog)


@pytest.mark.parametrize(
    ("command", "why"),
    [
        (Put(b"a", b""), "belongs to shard 2, not 3"),
        (Prepare(transaction_id(3, SESSION, 1), PART), "a higher shard as its primary"),
        (Commit(transaction_id(3, SESSION, 2), PART, (2,)), "shard, session and sequence"),
        (Commit(transaction_id(3, SESSION, 1), PART, (3,)), "name only lower shards"),
        (Decide(((transaction_id(4, SESSION, 1), 2),)), "not the primary shard"),
    ],
)
def test_misdirected_command_is_invalid(refusal_of, command, why):
    with pytest.raises(InvalidCommand, match=why):
        refusal_of(command)


def test_prepare_with_an_unknown_primary_shard_must_be_sent_again(refusal_of):
    assert "isn't known here yet" in refusal_of(Prepare(transaction_id(4, SESSION, 1), PART))
