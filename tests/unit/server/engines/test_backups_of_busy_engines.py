"""A backup fixes its index at once, and freezes an engine when that has applied the entry."""

import asyncio
import gc

import pytest

import aegis_replication as aegis
from aegis_replication._core.replica import commands
from aegis_replication._server.node.metrics import node_metrics
from tests.support.storage_engines import Add, Controls, Count, SqliteTally, Tally
from tests.support.tally_clusters import cluster_of, follower_of, until


class Unnoticed(dict):
    """Proposed entries that end no batch, as if nobody waited for them."""

    def __contains__(self, index):
        return False


async def back_up_during_a_command(db, node, controls, path):
    """Return the replica, the held command and the backup, once the backup's pause is over."""
    controls.held, replica = {(node.id, "add")}, node.replica(max(node.groups.replicas))
    slow = asyncio.ensure_future(db.call(Add(), key="a"))
    await until(lambda: controls.calls["add"])
    backup = asyncio.ensure_future(db.backup(path))
    await until(lambda: any(each.waiting_reads for each in node.groups.backups.running.values()))
    return replica, slow, backup


@pytest.mark.parametrize(("kind", "shards"), [(SqliteTally, None), (Tally, 1)])
async def test_a_backup_of_a_lagging_engine_is_exact_at_its_index(kind, shards, tmp_path, monkeypatch):
    monkeypatch.setattr(commands, "_QUICK_COMMIT_MS", -1)
    monkeypatch.setattr(commands, "_ENTRIES_IN_FLIGHT_MAX", 3)
    async with cluster_of(kind, controls := Controls(), 1, shards=shards) as cluster:
        db, node = cluster.client(), cluster.nodes["n1"]
        await db.call(Add(), key="a")  # the first call takes two entries
        controls.held, replica = {"add"}, node.replica(max(node.groups.replicas))
        calls, log = [], replica.raft.log
        replica.commands._proposed_entries = Unnoticed()

        async def commit_one():
            index = log.committed
            calls.append(asyncio.ensure_future(db.call(Add(), key="a")))
            await until(lambda: log.committed > index)

        await commit_one()
        await commit_one()
        backup = asyncio.ensure_future(db.backup(tmp_path / "backup"))
        await until(lambda: any(each.waiting_reads for each in node.groups.backups.running.values()))
        await commit_one()
        controls.released.set()
        await asyncio.gather(backup, *calls)

    await aegis.restore(tmp_path / "backup", tmp_path / "new", cluster="new", node_id="r1")
    async with aegis.open(tmp_path / "new", cluster="new", node_id="r1", state_machine=kind, timeout=30) as db:
        assert await db.query(Count(), key="a") == 3


async def test_a_backup_leaves_a_stuck_leader_that_has_handed_over(tmp_path):
    # A pause of the process must neither depose the leader nor end its transfer.
    async with cluster_of(Tally, controls := Controls(), election_timeout=(2000, 2500)) as cluster:
        db, node = cluster.client(), cluster.nodes[await cluster.wait_leader()]
        replica, slow, backup = await back_up_during_a_command(db, node, controls, tmp_path / "backup")

        replica.raft.transfer(successor := await follower_of(cluster))

        assert (await backup).node == successor
        assert not replica.commands.planned_freezes
        controls.released.set()
        await slow


async def test_a_metric_shows_a_failed_checkpoint_until_one_succeeds(tmp_path):
    def failed():
        return [each.value for each in node_metrics(node) if each.name == "aegis_engine_checkpoint_failed"]

    async with cluster_of(Tally, controls := Controls(), 1) as cluster:
        db, node, controls.broken = cluster.client(), cluster.nodes["n1"], {"copy"}
        with pytest.raises(aegis.CommandFailed):
            await db.backup(tmp_path / "backup")
        assert failed() == [1]

        controls.broken = set()
        await db.backup(tmp_path / "backup")
        assert failed() == [0]


async def test_a_failed_backup_leaves_no_file(tmp_path, request):
    class Failing(Tally):
        def checkpoint(self, directory):
            if self.replica.shard == 2:
                raise OSError("no space left")
            return super().checkpoint(directory)

    gc.disable()
    request.addfinalizer(gc.enable)
    async with cluster_of(Failing, controls := Controls(), 1, shards=2, directory=tmp_path) as cluster:
        with pytest.raises(aegis.CommandFailed, match="no space left"):
            await cluster.client().backup(tmp_path / "backup")

        await until(lambda: controls.calls["copy"] and not [*tmp_path.glob("*/machines/*/engine-temporary-*")])
        assert not [*tmp_path.glob("*backup*")]
