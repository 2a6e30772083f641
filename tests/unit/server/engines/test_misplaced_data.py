"""A leader warns if its engine's `sizes` has a key of another shard."""

import pytest

from aegis_replication._core.sharding.engine_splitter import EngineSplitter
from aegis_replication.cluster import shards as cluster_shards
from tests.support.split_clusters import FIRST, HIGH, LOW, filled, split
from tests.support.splitting import NAMES, Deposit, DurableLedger, Summarize
from tests.support.tally_clusters import until


class Stray(DurableLedger):
    def deposit(self, command):
        self.balances[HIGH] = 1
        return 1


@pytest.fixture(autouse=True)
def quick_polls(monkeypatch):
    monkeypatch.setattr(cluster_shards, "POLL_SECONDS", 0.01)


def measure(machine):
    return [key.decode() for key, *_ in machine.own.measure_key_runs()]


async def test_misplaced_data_is_logged_once_and_in_the_status_until_a_split_deletes_it(caplog):
    async with filled(kind=Stray) as (cluster, db):
        await split(cluster)
        await db.query_all(Summarize())
        machine = (node := cluster.nodes["n1"]).replica(FIRST).commands.parts.threaded
        measure(machine)
        assert not machine.misplaced()

        await db.call(Deposit(LOW), key=LOW)

        assert measure(machine) == measure(machine) == NAMES[:10]
        [shown], [redacted] = (node.status_report(redact=each).warnings for each in (False, True))
        assert f"shard {FIRST} holds misplaced data" in redacted
        assert (HIGH in shown, HIGH in redacted) == (True, False)
        await split(cluster, NAMES[5])
        await db.query_all(Summarize())
        assert not node.status_report().warnings
    assert caplog.text.count("misplaced") == 1


async def test_data_that_is_still_to_be_pruned_is_not_misplaced(monkeypatch, caplog):
    monkeypatch.setattr(EngineSplitter, "_prune", lambda self: False)
    async with filled() as (cluster, _):
        await split(cluster, wait=False)
        machine = cluster.nodes["n1"].replica(FIRST).commands.parts.threaded
        await until(lambda: machine.own.published_range.pruned_to)

        assert measure(machine) == NAMES[:10]
    assert "misplaced" not in caplog.text
