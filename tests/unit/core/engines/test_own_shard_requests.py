"""Tests of the refusal and the scope of requests to an own machine's shards."""

import pytest

from aegis_replication._core.engines.shards.own_replica import refuse_merge, require_fixed_shards
from aegis_replication._core.engines.shards.requests import Scope, inspect_request
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.management import MergeShard, SetPolicy, SplitShard
from aegis_replication._core.transactions.commands import Resolve
from aegis_replication._core.transactions.engine_steps import NO_COMMANDS
from aegis_replication.errors import ChangeRefused
from aegis_replication.state_machine.commands import encode_command
from tests.support.engine_steps import SESSION, decided_by


@pytest.mark.parametrize("change", [SplitShard(2, 1), MergeShard(2), SetPolicy(auto=True)])
def test_fixed_shards_refuse_a_change_of_their_number(change):
    with pytest.raises(ChangeRefused, match="fixed number of hash shards"):
        require_fixed_shards(change)


def test_shards_of_an_engine_refuse_a_merge():
    with pytest.raises(ChangeRefused, match="can't merge"):
        refuse_merge(MergeShard(2))


@pytest.mark.parametrize("step", [None, NO_COMMANDS, Resolve(((decided_by(2), True),))])
def test_step_without_commands_concerns_no_data(step):
    assert inspect_request(wire.COMMAND, encode_command(SESSION, 1, 0, step), "ledger").scope is Scope.NOTHING
