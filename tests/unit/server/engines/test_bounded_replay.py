"""The time that an engine's commands take makes a snapshot due."""

import pytest

from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.events import SnapshotSaved
from aegis_replication._server.runtime import machine_threads
from tests.support.group_lab import GROUP, GroupLab
from tests.support.storage_engines import Controls, Count, SqliteTally, Tally
from tests.support.tally_clusters import add, cluster_of, until


@pytest.mark.parametrize("kind", [Tally, SqliteTally])
async def test_thirty_seconds_of_commands_bring_a_snapshot(kind, monkeypatch):
    controls = Controls()
    monkeypatch.setattr(machine_threads, "system_time", lambda: 10 * (controls.calls["add"] + controls.calls["query"]))
    async with cluster_of(kind, controls, 1) as cluster:
        db, replica = cluster.client(), cluster.nodes["n1"].replica()
        await db.query(Count())
        await add(db, 2)
        assert replica.snapshots.newest is replica.snapshots.saving is None

        await add(db, 1)

        await until(lambda: replica.snapshots.newest)
        assert not replica.snapshots.is_due(is_sending=False)


@pytest.mark.parametrize("has_failed", [False, True])
def test_commands_must_take_ten_times_as_long_as_the_last_snapshot(has_failed):
    engines = GroupLab(["n1"])
    replica = engines.replica(engines.elect())
    snapshots = replica.snapshots
    snapshots.save(replica.commands.parts, replica.applied, Effects())
    engines.pass_time(4_000)
    if has_failed:
        snapshots.on_failed()
    else:
        snapshots.on_saved(SnapshotSaved(GROUP, snapshots.saving, 1))

    snapshots.replay_ms = 39_000
    assert not snapshots.is_due(is_sending=False)
    snapshots.replay_ms = 41_000
    assert snapshots.is_due(is_sending=False)
