"""A leader warns, and begins no split, if its engine's `sizes` has a key of another shard."""

import pytest

import aegis_replication as aegis
from aegis_replication._core.engines.shards.splitter import EngineSplitter
from aegis_replication._server.engines.size_samples import RUN_KEYS
from aegis_replication.cluster import shards as cluster_shards
from tests.support.split_clusters import FIRST, HIGH, LOW, filled, split
from tests.support.splitting import NAMES, Deposit, DurableLedger, Summarize
from tests.support.tally_clusters import until


class Stray(DurableLedger):
    def deposit(self, command):
        if self.balances.pop(HIGH, None) is None:
            self.balances[HIGH] = 1
        return 1


@pytest.fixture(autouse=True)
def quick_polls(monkeypatch):
    monkeypatch.setattr(cluster_shards, "POLL_SECONDS", 0.01)


def measure(machine):
    return [key.decode() for key, *_ in machine.own.measure_key_runs()]


async def test_misplaced_data_is_logged_once_and_in_the_status_until_it_is_deleted(caplog):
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
        await db.call(Deposit(LOW), key=LOW)
        await split(cluster, NAMES[5])
        await db.query_all(Summarize())
        assert not node.status_report().warnings
    assert caplog.text.count("misplaced") == 1


@pytest.mark.long
@pytest.mark.parametrize("at", [NAMES[5], None])
async def test_split_waits_until_misplaced_data_is_deleted(at):
    async with filled(kind=Stray) as (cluster, db):
        await split(cluster)
        await db.query_all(Summarize())
        await db.call(Deposit(LOW), key=LOW)
        replica = cluster.nodes["n1"].replica(FIRST)

        await aegis.Cluster(db).split(FIRST, at=at, wait=False)

        await until(lambda: "misplaced data" in replica.report().split_obstacle)
        assert (replica.state.generation, HIGH in (await db.query(Summarize(), key=LOW)).balances) == (2, True)
        await db.call(Deposit(LOW), key=LOW)
        await until(lambda: replica.state.generation == 3)


@pytest.mark.long
async def test_split_waits_for_a_misplaced_key_that_a_sample_of_the_sizes_would_miss():
    class Large(Stray):
        def sizes(self):
            return [*[(LOW, 100)] * 2 * RUN_KEYS, *super().sizes()]

    async with filled(kind=Large) as (cluster, db):
        await split(cluster)
        await db.query_all(Summarize())
        await db.call(Deposit(LOW), key=LOW)
        replica = cluster.nodes["n1"].replica(FIRST)

        await aegis.Cluster(db).split(FIRST, at=NAMES[5], wait=False)

        await until(lambda: "misplaced" in replica.report().split_obstacle or replica.state.generation > 2)
        assert replica.state.generation == 2


async def test_data_that_is_still_to_be_pruned_is_not_misplaced(monkeypatch, caplog):
    monkeypatch.setattr(EngineSplitter, "_prune", lambda self: False)
    async with filled() as (cluster, _):
        await split(cluster, wait=False)
        machine = cluster.nodes["n1"].replica(FIRST).commands.parts.threaded
        await until(lambda: machine.own.published_range.pruned_to)

        assert measure(machine) == NAMES[:10]
    assert "misplaced" not in caplog.text
