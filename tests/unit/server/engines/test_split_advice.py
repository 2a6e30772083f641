"""The errors about splits give advice that is safe to follow."""

import pytest
from msgspec.structs import replace

import aegis_replication as aegis
from aegis_replication._tools.engine_check import rules
from aegis_replication.cluster import Cluster
from aegis_replication.cluster.shards import _unfinished_moves_error
from aegis_replication.testing import check_machine
from tests.support.splitting import Balance, Deposit, Fill, Ledger, Migrate, Summarize


class UnguardedLedger(Ledger):
    def fill(self, command):
        self.balances.update(dict.fromkeys(command.names, 1))


@pytest.mark.parametrize(("batch_key", "advice"), [(None, "replica.owns"), (["a", "b"], "several keys needs None")])
def test_check_says_what_a_batch_needs(monkeypatch, batch_key, advice):
    monkeypatch.setattr(rules, "_check_rules", lambda sample, history: history.record())
    commands, queries = [Fill(["a", "b"]), Deposit("c"), Migrate()], [*map(Balance, "abc"), Summarize()]
    with pytest.raises(aegis.InvalidArgument, match=advice):
        check_machine(UnguardedLedger, commands, queries, key=lambda request: getattr(request, "name", batch_key))


async def test_timeout_of_a_split_warns_against_repeating_it():
    async with aegis.LocalCluster(1, shards="auto", state_machine=Ledger) as cluster:
        overview = await Cluster(cluster.client()).shards()
    assert "don't repeat" not in str(_unfinished_moves_error(overview, "timeout"))
    assert "don't repeat" in str(_unfinished_moves_error(replace(overview, splitting=(2,)), "timeout"))
