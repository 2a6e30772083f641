"""An engine's unfinished transaction through backups, moves, `aegis tx` and `aegis cluster recover`."""

import asyncio
import json
from contextlib import suppress
from unittest.mock import patch

import pytest

import aegis_replication as aegis
from aegis_replication._client.transactions.commits import Commits
from aegis_replication._client.transactions.resolution import TransactionResolver
from aegis_replication._core.assembly import resolver
from aegis_replication._tools.harness.processes import free_ports
from aegis_replication.cli import exit_codes
from aegis_replication.cli.main import main
from aegis_replication.cluster import Cluster
from tests.support.engine_steps import TriedSqlite, TriedTally
from tests.support.storage_engines import Add, Count, SqliteTally, Tally

pytestmark = pytest.mark.usefixtures("small_segments")

both = pytest.mark.parametrize("engine", [TriedTally, TriedSqlite])
outcomes = pytest.mark.parametrize("is_committed", [pytest.param(False, marks=pytest.mark.long), True])
SHARDS = HELD, PRIMARY = 2, 3
OPTIONS = {"snapshot_threshold": 2, "trailing_entries": 0, "timeout": 60}
ONE_SHARD_PER_NODE = aegis.Sharding(shard_count=2, replication_factor=1)


class ClientDied(Exception):
    pass


def leaders_resolve_nothing():
    return patch.object(resolver, "_overdue", lambda *_: ())


async def add_to_both(db):
    tx = await aegis.TransactionCoordinator(db, timeout=60).begin()
    for shard in SHARDS:
        await tx.execute_on_shard(shard, Add())
    return await tx.commit()


async def leave_unfinished(db, is_committed):
    """Hold a shard, like a client that dies just after or before its commit."""

    async def prepare(*arguments, prepare=Commits._prepare):
        await prepare(*arguments)
        if not is_committed:
            raise ClientDied

    with patch.object(TransactionResolver, "add"), patch.object(Commits, "_prepare", prepare), suppress(ClientDied):
        await add_to_both(db)


async def counts(db):
    return [await db.query(Count(), shard=shard) for shard in SHARDS]


async def list_until(db, is_awaited):
    async with asyncio.timeout(60):
        while True:
            if is_awaited(found := await db.unsettled_transactions(timeout=0.5)):
                return found
            await asyncio.sleep(0.05)


async def run(*words):
    return await asyncio.to_thread(main, [*map(str, words)])


@both
@outcomes
async def test_backup_during_a_hold_restores_all_of_the_transaction_or_nothing(engine, is_committed, tmp_path):
    with leaders_resolve_nothing():
        async with aegis.open(state_machine=engine, shards=2, **OPTIONS) as db:
            await leave_unfinished(db, is_committed)
            await db.backup(tmp_path / "backup")

        await aegis.restore(tmp_path / "backup", tmp_path / "new", cluster="new")
        async with aegis.open(tmp_path / "new", state_machine=engine, **OPTIONS) as db:
            assert [each.shards for each in (await db.unsettled_transactions()).transactions] == [(HELD,)]

    async with aegis.open(tmp_path / "new", state_machine=engine, **OPTIONS) as db:
        assert await counts(db) == [is_committed] * 2
        assert await add_to_both(db) == [is_committed + 1] * 2


@both
@pytest.mark.long
async def test_no_backup_of_a_busy_cluster_has_half_a_transaction(engine, tmp_path):
    async def keep_adding():
        while len(totals) < 3:
            await add_to_both(db)

    totals = []
    async with aegis.LocalCluster(2, state_machine=engine, shards=ONE_SHARD_PER_NODE, timeout=60) as cluster:
        db = cluster.client()
        adding = asyncio.gather(keep_adding(), keep_adding())
        for number in range(3):
            total, _ = await add_to_both(db)
            await db.backup(tmp_path / f"backup{number}")
            totals.append(total)
        await adding

    for number, total in enumerate(totals):
        await aegis.restore(tmp_path / f"backup{number}", tmp_path / str(number), cluster="new")
        async with aegis.open(tmp_path / str(number), state_machine=engine, timeout=60) as db:
            held, primary = await counts(db)
            assert held == primary >= total


@pytest.mark.long
async def test_engine_without_trial_finishes_the_transaction_of_a_backup(tmp_path):
    with leaders_resolve_nothing():
        async with aegis.open(state_machine=TriedSqlite, shards=2, **OPTIONS) as db:
            await leave_unfinished(db, is_committed=True)
            await db.backup(tmp_path / "backup")

    await aegis.restore(tmp_path / "backup", tmp_path / "new", cluster="new")

    async with aegis.open(tmp_path / "new", state_machine=SqliteTally, **OPTIONS) as db:
        assert await counts(db) == [1, 1]


@pytest.mark.long
async def test_hold_survives_the_change_to_a_transactional_engine(tmp_path):
    with leaders_resolve_nothing():
        async with aegis.open(tmp_path, state_machine=TriedTally, shards=2, **OPTIONS) as db:
            await leave_unfinished(db, is_committed=True)

    async with aegis.open(tmp_path, state_machine=TriedSqlite, **OPTIONS) as db:
        assert await counts(db) == [1, 1]


@both
@outcomes
@pytest.mark.long
async def test_held_shard_and_its_primary_move_with_their_transaction(engine, is_committed):
    async with aegis.LocalCluster(1, state_machine=engine, shards=ONE_SHARD_PER_NODE, **OPTIONS) as cluster:
        with leaders_resolve_nothing():
            await leave_unfinished(db := cluster.client(), is_committed)
            waiting = asyncio.gather(db.call(Add(), shard=HELD), db.query(Count(), shard=HELD))

            await cluster.add_node()
            await Cluster(db).decommission("n1")
            await cluster.stop("n1")
            assert not waiting.done()

        added, read = await waiting
        assert added == is_committed + 1
        assert read >= is_committed
        assert await counts(db) == [is_committed + 1, is_committed]


@pytest.mark.long
async def test_shard_whose_primary_is_down_stays_held_but_can_move():
    async with aegis.LocalCluster(3, state_machine=TriedSqlite, shards=ONE_SHARD_PER_NODE, **OPTIONS) as cluster:
        with leaders_resolve_nothing():
            await leave_unfinished(db := cluster.client(), is_committed=True)
            await cluster.stop("n2")

        await Cluster(db).move(HELD, "n1", "n3")

        found = await list_until(db, lambda found: HELD not in found.silent_shards)
        assert ([each.state for each in found.transactions], [*found.silent_shards]) == (["unknown"], [PRIMARY])
        with pytest.raises(aegis.AegisError):
            await db.resolve_transaction(found.transactions[0].id, timeout=0.5)
        await cluster.start("n2")
        assert await counts(db) == [1, 1]


@outcomes
async def test_tx_commands_list_show_and_resolve_a_hold(is_committed, capfd):
    async def tx(*words, code=exit_codes.OK):
        capfd.readouterr()
        assert await run("tx", *words, "--endpoints", address, "--timeout", 60, "-o", "json") == code
        return code or json.loads(capfd.readouterr().out)

    address = f"127.0.0.1:{free_ports(1)[0]}"
    with leaders_resolve_nothing():
        async with aegis.open(listen=address, state_machine=TriedSqlite, shards=2, timeout=60) as db:
            await leave_unfinished(db, is_committed)

            [row] = await tx("list")
            assert row["state"] == ("committed" if is_committed else "prepared")
            assert (row["anchor"], row["shards"], row["locks"]) == (PRIMARY, [HELD], 1)
            assert (await tx("show", row["id"]))["keys"] == ["*"]
            assert (await tx("resolve", row["id"]))["outcome"] == ("committed" if is_committed else "aborted")

            assert await counts(db) == [is_committed] * 2
            assert await tx("list") == []
            await tx("resolve", row["id"], code=exit_codes.NOT_FOUND)


async def test_engine_without_trial_lists_no_transactions():
    async with aegis.open(state_machine=Tally, shards=2, timeout=60) as db:
        found = await db.unsettled_transactions()

    assert (found.transactions, found.silent_shards) == ((), {})


async def test_only_an_admin_resolves_the_transaction_of_another_user():
    with leaders_resolve_nothing():
        async with aegis.LocalCluster(1, state_machine=TriedTally, shards=2, timeout=60) as cluster:
            root = cluster.client(token=await cluster.client().add_user("root", "admin"))
            owner, other = [cluster.client(token=await root.add_user(name, "write")) for name in ("owner", "other")]
            await leave_unfinished(owner, is_committed=False)
            [found] = (await other.unsettled_transactions()).transactions

            with pytest.raises(aegis.PermissionDenied):
                await other.resolve_transaction(found.id)
            assert await root.resolve_transaction(found.id) is False


@both
@outcomes
@pytest.mark.long
async def test_recovered_survivor_finishes_the_transaction(engine, is_committed, tmp_path, capfd):
    with leaders_resolve_nothing():
        async with aegis.LocalCluster(2, state_machine=engine, shards=2, directory=tmp_path, **OPTIONS) as cluster:
            await leave_unfinished(cluster.client(), is_committed)

    assert await run("cluster", "recover", tmp_path / "n1", "--unsafe", "--yes") == exit_codes.OK

    assert "transaction may be left partly applied" in capfd.readouterr().err
    async with aegis.open(tmp_path / "n1", state_machine=engine, **OPTIONS) as db:
        assert await counts(db) == [is_committed] * 2


@both
@pytest.mark.parametrize(("survivor", "lost", "left"), [("n1", PRIMARY, [0, 0]), ("n2", HELD, [0, 1])])
@pytest.mark.long
async def test_recovery_ends_a_transaction_with_an_abandoned_shard(engine, survivor, lost, left, tmp_path):
    options = {"state_machine": engine, **OPTIONS}
    with leaders_resolve_nothing():
        async with aegis.LocalCluster(2, shards=ONE_SHARD_PER_NODE, directory=tmp_path, **options) as cluster:
            await leave_unfinished(cluster.client(), is_committed=True)

    assert await run("cluster", "recover", tmp_path / survivor, "--unsafe", "--yes", "--abandon", lost) == exit_codes.OK

    async with aegis.open(tmp_path / survivor, node_id=survivor, **options) as db:
        await list_until(db, lambda found: not found.transactions and not found.silent_shards)
        assert await counts(db) == left
        assert await add_to_both(db) == [count + 1 for count in left]
