"""A PerReplica machine on shards: each shard has its own machine and directory, which the cluster moves and repairs."""

import asyncio
import shutil
from contextlib import suppress
from functools import partial
from random import Random

import pytest

import aegis_replication as aegis
from aegis_replication import LocalCluster, PerReplica
from aegis_replication._client.admin.shard_backup import FrozenCopy
from aegis_replication._server.node.metrics import node_metrics
from aegis_replication._server.offline.recovering_shards import plan_recovery, recover_shards
from aegis_replication.cli.shard_output import summary_line
from aegis_replication.cluster import Cluster
from aegis_replication.state_machine.commands import Put
from tests.support.own_machines import Add, Journal, Lines, bank
from tests.support.stored_shards import _quick_disks, at_rest, restore, started  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

ACCOUNTS = PerReplica(bank.accounts)
NAMES = [f"account {number}" for number in range(24)]
SHORT_LOG = {"snapshot_threshold": 4, "trailing_entries": 0}


def cluster_of(nodes=3, machine=ACCOUNTS, **options):
    return LocalCluster(nodes, **{"shards": 4, "state_machine": machine, "seed": 1} | options)


async def deposit(db):
    return [await db.call(bank.Deposit(name, 1), key=name) for name in NAMES]


async def balances(db):
    return [await db.query(bank.Balance(name), key=name) for name in NAMES]


def raising_in(method, is_due):
    """Return accounts whose `method`, or whose factory, raises on each replica for which `is_due(replica)` holds."""

    def factory(replica):
        def guarded(call, *arguments):
            if is_due(replica):
                if method == "close":
                    call()  # Python warns of a connection that stays open
                raise OSError(f"{method} is broken")
            return call(*arguments)

        if method == "factory":
            return guarded(bank.accounts, replica)
        machine = bank.accounts(replica)
        setattr(machine, method, partial(guarded, getattr(machine, method)))
        return machine

    return PerReplica(factory)


def directories_of(path):
    return {each.name for each in (path / "machines").iterdir()} - {"kind"}


def test_key_reaches_the_one_shard_that_owns_it():
    replicas = {}

    def journal(replica):
        replicas[replica.shard] = replica
        return Journal()

    async def main():
        async with aegis.open(state_machine=PerReplica(journal), shards=4) as db:
            for name in NAMES:
                await db.call(Add(name.encode()), key=name)
            return {shard.id: await db.query(Lines(), shard=shard.id) for shard in await db.shard_map()}

    lines = run(main())

    assert len(lines) == 4
    assert all(lines.values())
    for shard, held in lines.items():
        assert held == [name.encode() for name in NAMES if replicas[shard].owns(name)]


def test_key_has_no_effect_without_shards():
    async def main():
        async with aegis.open(state_machine=ACCOUNTS) as db:
            assert await deposit(db) == [1] * len(NAMES)
            with pytest.raises(aegis.InvalidArgument, match="has no shards"):
                await db.query(bank.Balance("ada"), shard=2)

    run(main())


@pytest.mark.parametrize(
    ("route", "error"),
    [
        ({}, "give the key"),
        ({"shard": 99}, r"one in shard_map\(\)"),
        ({"shard": 2, "key": "ada"}, "either key or shard"),
        ({"key": 7}, "key"),
    ],
)
def test_call_that_names_no_single_shard_is_refused(route, error):
    async def main():
        async with aegis.open(state_machine=ACCOUNTS, shards=2) as db:
            with pytest.raises(aegis.InvalidArgument, match=error):
                await db.call(bank.Deposit("ada", 1), **route)

    run(main())


@pytest.mark.parametrize("options", [{}, SHORT_LOG], ids=["by log", "by snapshot"])
def test_replicas_move_with_their_state_and_leave_no_files(tmp_path, options):
    async def main():
        async with cluster_of(directory=tmp_path, **options) as cluster:
            await deposit(db := cluster.client(timeout=60))
            writing = asyncio.create_task(deposit(db))
            await cluster.add_node()
            await Cluster(db).decommission("n1", timeout=120)

            assert await writing == await balances(db) == [2] * len(NAMES)
            assert [node.replicas for node in (await at_rest(db)).nodes] == [4, 4, 4]

    run(main())

    assert [len(directories_of(tmp_path / node)) for node in ("n1", "n4")] == [0, 4]


def test_start_deletes_the_directories_that_a_crash_has_left_without_a_log(tmp_path):
    async def main():
        async with aegis.open(tmp_path, state_machine=ACCOUNTS, shards=2) as db:
            await deposit(db)
        kept = directories_of(tmp_path)
        for name in ("77", "deleted-1"):
            shutil.copytree(tmp_path / "machines" / min(kept), tmp_path / "machines" / name)

        async with aegis.open(tmp_path, state_machine=ACCOUNTS) as db:
            assert await balances(db) == [1] * len(NAMES)

        assert directories_of(tmp_path) == kept

    run(main())


@pytest.mark.parametrize("nodes", [1, 3])
def test_exception_in_a_handler_halts_only_its_shard_until_a_corrected_machine_starts(tmp_path, nodes):
    class Faulty(bank.Accounts):
        is_corrected = False

        def _deposit(self, command):
            amount = super()._deposit(command)
            return amount if self.is_corrected or command.amount != 13 else 1 / 0

    async def main():
        machine = PerReplica(lambda replica: Faulty(replica.directory / "accounts.db"))
        async with cluster_of(nodes, machine, directory=tmp_path) as cluster:
            shards = await (db := cluster.client(timeout=20)).shard_map()
            broken = shards.shard_for_key(b"ada").id
            with pytest.raises(aegis.OutcomeUnknown):
                await db.call(bank.Deposit("ada", 13), key="ada")

            for name in [name for name in NAMES if shards.shard_for_key(name.encode()).id != broken]:
                assert await db.call(bank.Deposit(name, 1), key=name) == 1
            with pytest.raises(aegis.DeadlineExceeded):
                await db.query(bank.Balance("ada"), key="ada", consistency="one")
            for node in cluster.nodes.values():
                assert not any(node.readiness().values())
                groups = node.status_report().groups
                halted = {int(group): each.stalled for group, each in groups.items() if each.stalled}
                assert halted.keys() == {broken}
                assert f"ZeroDivisionError: division by zero ({__file__}, line" in halted[broken]

            Faulty.is_corrected = True
            for name in cluster.nodes:
                await cluster.stop(name)
                await cluster.start(name)
            assert await db.query(bank.Balance("ada"), key="ada") == 13

    run(main())


@pytest.mark.parametrize(
    ("method", "options"),
    [("factory", {}), ("open", {}), ("commit", {}), ("sync", SHORT_LOG), ("restore_at", SHORT_LOG)],
)
def test_target_whose_machine_raises_keeps_running_and_replaces_no_replica(caplog, method, options):
    machine = raising_in(method, lambda replica: replica.node == "n4" and replica.shard is not None)

    async def main():
        async with cluster_of(machine=machine, shards=1, **options) as cluster:
            await deposit(db := cluster.client(timeout=60))
            writing = asyncio.gather(*(deposit(db) for _ in range(20)))
            await cluster.add_node()
            with suppress(aegis.DeadlineExceeded):
                await Cluster(db).decommission("n1", timeout=5)
            await writing
            await deposit(db)
            await cluster.stop("n4")
            restarted = await cluster.start("n4")
            await deposit(db)
            await asyncio.sleep(2)
            assert f"{method} is broken" in str(restarted.status())
            return (await Cluster(db).shards()).shards[0].copies

    # A replica may have been promoted before its first `sync`.
    assert run(main()) == ("n1", "n2", "n3") or method == "sync"
    assert "Traceback" in caplog.text


def test_halted_follower_is_no_copy_blocks_no_drain_and_holds_a_bounded_log():
    broken = []
    machine = raising_in("commit", lambda replica: replica.node in broken)

    async def main():
        async with cluster_of(machine=machine, shards=1, max_unapplied_bytes=2**20) as cluster:
            [row] = (await at_rest(db := cluster.client(timeout=60))).shards
            broken.append(row.leader)
            for _ in range(40):
                await db.call(bank.Deposit("x" * 100_000, 1), shard=row.id)
            await asyncio.sleep(2)

            [now] = (await Cluster(db).shards()).shards
            assert {*row.copies} - {*now.copies} == {row.leader}
            assert cluster.nodes[row.leader].groups.replicas[row.id].raft.log.held_bytes < 2 * 2**20
            await Cluster(db).drain(now.leader)

    run(main())


def test_backup_starts_again_if_its_shard_leaves_the_node_and_an_error_of_close_stops_nothing(tmp_path, monkeypatch):
    copy, attempts = FrozenCopy.copy, []

    async def main():
        async with cluster_of(4, raising_in("close", lambda _: len(attempts) == 1), shards=1) as cluster:
            await Cluster(db := cluster.client(timeout=60)).set_policy(auto_rebalance=False)
            [row] = (await at_rest(db)).shards
            [target] = {*cluster.nodes} - {*row.voters}

            async def copy_after_a_move(frozen, *arguments):
                if frozen not in attempts:
                    attempts.append(frozen)
                    if len(attempts) == 1:
                        await Cluster(db).move(row.id, row.leader, target)
                        await asyncio.sleep(2)
                return await copy(frozen, *arguments)

            monkeypatch.setattr(FrozenCopy, "copy", copy_after_a_move)
            await db.backup(tmp_path / "backup")
            assert (len(attempts), len(cluster.nodes)) == (2, 4)

    run(main())


@pytest.mark.parametrize("method", ["open", "restore_at"])
def test_move_to_a_node_whose_machine_fails_can_be_redirected(method):
    async def main():
        machine = raising_in(method, lambda replica: replica.node == "n4")
        async with cluster_of(machine=machine, shards=1, **SHORT_LOG) as cluster:
            await deposit(db := cluster.client(timeout=60))
            await (manager := Cluster(db)).set_policy(auto_rebalance=False)
            await cluster.add_node()
            await cluster.add_node()
            [row] = (await at_rest(db)).shards
            with pytest.raises(aegis.DeadlineExceeded, match="n4 lacks a machine that can load the shard"):
                await manager.move(row.id, "n3", "n4", timeout=5)
            return (await manager.move(row.id, "n4", "n5")).shards[0].copies

    assert run(main()) == ("n1", "n2", "n5")


def test_node_with_another_machine_cannot_join():
    async def main():
        async with cluster_of() as cluster:
            cluster._state_machine = None
            with pytest.raises(aegis.Refused, match=r"runs the machine 'key-value'.*same --state-machine"):
                await cluster.add_node()

    run(main())


def test_status_and_metrics_show_sizes_and_no_count_of_keys(tmp_path):
    async def main():
        async with aegis.open(tmp_path, state_machine=ACCOUNTS, shards=2) as db:
            await deposit(db)
            assert db.node.disk_stats().live_bytes > db.node.storage.stats().live_bytes + 2 * 4096
            assert db.node.status_report().disk.store == "own"
            return await at_rest(db), {sample.name for sample in node_metrics(db.node)}

    overview, metrics = run(main())

    assert [(row.keys, row.size_bytes > 4096) for row in overview.shards] == [(None, True)] * 2
    assert "key" not in summary_line(overview)
    assert metrics & {"aegis_shard_keys", "aegis_shard_size_bytes"} == {"aegis_shard_size_bytes"}


@pytest.mark.parametrize(
    "shards",
    ["auto", aegis.Sharding(strategy="range"), aegis.Sharding(adaptive=True), aegis.Sharding(split_bytes=2**20)],
)
def test_settings_that_change_the_number_of_shards_are_refused(tmp_path, shards):
    with pytest.raises(aegis.ConfigError, match="fixed number of hash shards"):
        run(aegis.open(tmp_path / "data", state_machine=ACCOUNTS, shards=shards).start())

    assert not (tmp_path / "data").exists()


def test_splits_merges_and_transactions_are_refused():
    async def main():
        async with aegis.open(state_machine=ACCOUNTS, shards=2) as db:
            first, second = (shard.id for shard in await db.shard_map())
            manager = Cluster(db)
            for change in (manager.split(first), manager.merge(second), manager.set_policy(adaptive=True)):
                with pytest.raises(aegis.ChangeRefused, match="fixed number of hash shards"):
                    await change
            with pytest.raises(aegis.InvalidCommand, match="has no keys and values"):
                await db.write_batch([Put(name.encode(), b"") for name in NAMES])

    run(main())


def test_start_with_another_machine_or_none_is_refused(tmp_path):
    async def main():
        async with aegis.open(tmp_path, state_machine=ACCOUNTS, shards=2) as db:
            await deposit(db)
        for machine, error in ((None, "--state-machine"), (PerReplica(lambda _: Journal()), "'accounts' machine")):
            with pytest.raises(aegis.ConfigError, match=error):
                await aegis.open(tmp_path, state_machine=machine).start()

    run(main())


def test_backup_restores_all_shards_on_other_nodes(tmp_path):
    async def main():
        async with cluster_of(directory=tmp_path / "old", **SHORT_LOG) as cluster:
            await deposit(db := cluster.client(timeout=60))
            await db.backup(tmp_path / "backup")

        await restore(tmp_path / "backup", tmp_path / "new", "a", "b")

        async with started(tmp_path / "new", "a", "b", state_machine=ACCOUNTS) as db:
            assert await deposit(db) == [2] * len(NAMES)

    run(main())


@pytest.mark.parametrize("options", [{}, SHORT_LOG], ids=["by log", "by snapshot"])
def test_recovery_continues_each_shard_on_its_best_survivor_and_copies_it_again(tmp_path, options):
    survivors = [tmp_path / "n1", tmp_path / "n2"]

    async def main():
        async with cluster_of(5, directory=tmp_path, **options) as cluster:
            await deposit(db := cluster.client(timeout=60))
            shards = await db.shard_map()
            await at_rest(db)
        missing = plan_recovery(survivors).shards("missing")

        done = recover_shards(survivors, now_ms=1, random=Random(1), abandon=missing)

        assert {each.keys for each in done.groups[1:] if each.survivors} == {None}
        async with started(tmp_path, "n1", "n2", state_machine=ACCOUNTS, **options) as db:
            assert await deposit(db) == [1 + (shards.shard_for_key(n.encode()).id not in missing) for n in NAMES]
            assert [row.copies for row in (await at_rest(db)).shards] == [("n1", "n2")] * 4

    run(main())


def test_recovery_ranks_a_survivor_without_the_machines_files_last(tmp_path):
    async def main():
        async with cluster_of(directory=tmp_path, shards=1, **SHORT_LOG) as cluster:
            await deposit(db := cluster.client(timeout=60))
            await at_rest(db)

    run(main())
    shutil.rmtree(tmp_path / "n1" / "machines" / "2")

    assert plan_recovery([tmp_path / "n1", tmp_path / "n2"]).groups[1].survivors == ("n2", "n1")
