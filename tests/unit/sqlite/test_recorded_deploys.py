"""Any deploy may change the handlers of an SQLiteEngine. A failed replay has a remedy."""

import asyncio
from itertools import count
from unittest.mock import patch

import pytest

import aegis_replication as aegis
from aegis_replication.cluster import Cluster
from aegis_replication.sqlite._shards.rules import ShardRules
from tests.support.sqlite_clusters import (
    _engines_in_virtual_time,  # noqa: F401
    command,
    in_virtual_time,
    query,
    until,
)
from tests.support.sqlite_recorded import NAMES, Accounts, Balance, Pay, accounts, deployment
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

REPAIR_SECONDS = 10  # of virtual time

with_and_without_shards = pytest.mark.parametrize("shards", [None, 1])


@pytest.mark.promise("With `SQLiteEngine`, no change of a handler")
@in_virtual_time
async def test_changed_handler_acts_only_while_its_node_leads_and_a_new_node_gets_the_same_rows():
    async with deployment() as it:
        await it.deploy(accounts(fee=3), "n3")
        for leader in "n1", "n3", "n2":
            await it.lead(leader)
            await it.db.call(Pay("a", 10))
        it.first = accounts(pay=lambda engine, command: 1 / 0)
        await it.cluster.add_node()

        assert [balance for _, balance, _ in await it.rows()] == [10, 17, 27]


@in_virtual_time
async def test_mistyped_handler_halts_nothing_and_its_leader_hands_over():
    async with deployment() as it:
        await it.deploy(accounts(pay=lambda engine, command: engine.db.execute("insret")), "n1")
        await it.lead("n1")

        with pytest.raises(aegis.InvalidCommand, match="syntax error"):
            await it.db.call(Pay("a"))
        await it.db.call(Pay("a"))

        assert (len(await it.rows()), it.halts()) == (1, [])


@in_virtual_time
async def test_acknowledged_entry_is_not_skipped_although_an_older_file_was_put_back(tmp_path, caplog):
    def folding(fold):
        return accounts(configure=lambda _, db: db.create_function("fold", 1, fold, deterministic=True))

    async with deployment(folding(str.lower), size=1, directory=tmp_path) as it:
        await it.db.call(command("insert into t values (fold('Ada'))"))
        await it.cluster.stop("n1")
        older = it.file_of("n1").read_bytes()
        await it.cluster.start("n1")
        await it.db.call(command("insert into t values (fold('Strauß'))"))
        await it.cluster.stop("n1")
        it.file_of("n1").write_bytes(older)
        it.first = folding(str.casefold)

        await it.cluster.start("n1")

        await until(lambda: "stopped after a failure: the leader's statements write other rows" in caplog.text)


# --- splits ---


async def split(it):
    await asyncio.gather(*(it.db.call(Pay(name)) for name in NAMES))
    [shard] = await it.db.shard_map()
    await Cluster(it.db).split(shard.id, at="f", wait=False)


def before_pruning(monkeypatch, action):
    """Call `action` with the engine before each of its calls of `prune`."""
    prune = ShardRules.prune

    def call(rules, *arguments):
        action(rules._engine)
        return prune(rules, *arguments)

    monkeypatch.setattr(ShardRules, "prune", call)


@in_virtual_time
async def test_only_the_leaders_prune_runs_while_payments_go_on(monkeypatch):
    pruners, is_done = set(), False
    before_pruning(monkeypatch, lambda engine: pruners.add(engine.replica.node))

    async def pay(name):
        paid = 1
        while not is_done:
            await it.db.call(Pay(name))
            paid += 1
        return paid

    async with deployment(shards=1) as it:
        await split(it)
        payers = asyncio.gather(*map(pay, NAMES[:3]))
        while len(await it.db.query_all(query("select 1"))) == 1:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        is_done = True

        balances = await payers + [1] * len(NAMES[3:])

        assert [await it.db.query(Balance(name)) for name in NAMES] == balances
        assert len([row for row in await it.rows() if row[0]]) == sum(balances)
        assert len(pruners) <= 2


@pytest.mark.parametrize(
    "mistake",
    [lambda db: 1 / 0, lambda db: db.executemany("delete from t where v = ?", [[bytes(2**20)]] * 9)],
    ids=["raises", "too large"],
)
@in_virtual_time
async def test_failing_prune_waits_for_its_correction_while_calls_with_a_key_go_on(mistake, caplog, monkeypatch):
    mistakes = [mistake]
    before_pruning(monkeypatch, lambda engine: [each(engine.db) for each in mistakes])

    async with deployment(size=1, shards=1) as it:
        await split(it)
        await until(lambda: "`prune`, for which calls without a key wait, has raised" in caplog.text)
        await asyncio.gather(*(it.db.call(Pay(name)) for name in NAMES))
        mistakes.clear()

        counts = await it.db.query_all(query("select count(*) from payments"))

        assert sum(rows for [[rows]] in counts) == 2 * len(NAMES)
        assert it.halts() == []


@in_virtual_time
async def test_leader_whose_prune_alone_fails_hands_over(monkeypatch):
    culprits = []

    def fail_on_first_node(engine):
        culprits.append(engine.replica.node)
        if engine.replica.node == culprits[0]:
            raise ZeroDivisionError

    before_pruning(monkeypatch, fail_on_first_node)

    async with deployment(shards=1) as it:
        await split(it)
        await until(lambda: culprits)

        assert len(await it.db.query_all(query("select 1"))) == 2


@in_virtual_time
async def test_prune_with_another_order_starts_at_none_after_a_restart_and_leaves_no_foreign_row():
    def stalling(rules, after):
        positions.append(after)
        return after or NAMES[1]

    positions = []
    async with deployment(size=1, shards=1) as it:
        with patch.object(ShardRules, "prune", stalling):
            await split(it)
            await until(lambda: positions.count(NAMES[1]) > 50)
            await it.cluster.stop("n1")

        await it.cluster.start("n1")

        counts = await it.db.query_all(query("select count(*) from payments"))
        assert sum(rows for [[rows]] in counts) == len(NAMES)


# --- a failed replay ---


def with_function(function, **members):
    return accounts(configure=lambda _, db: db.create_function("f", 1, function, deterministic=True), **members)


@with_and_without_shards
@in_virtual_time
async def test_replica_that_lacks_a_function_names_the_statement_without_its_values_and_gets_its_rows(shards, caplog):
    async with deployment(with_function(str.upper), shards=shards) as it:
        await it.deploy(Accounts, "n3")
        await it.lead("n1")
        await it.db.call_all(command("""insert into t /* 4711 */ values (f('sec' || "ret") || 4711)"""))
        await until(lambda: "fails here (no such function: f): insert into t values (f(? || ?) || ?)" in caplog.text)
        await asyncio.sleep(REPAIR_SECONDS)

        assert (await it.rows("t"), it.halts()) == ([("SECRET4711",)], [])


@with_and_without_shards
@in_virtual_time
async def test_entry_that_no_replica_can_replay_is_skipped_and_nothing_else_is_lost(shards):
    """The function is declared deterministic by mistake, and raises once the leader has tried and replayed it."""
    calls = count()
    async with deployment(with_function(lambda value: value if next(calls) < 2 else 1 / 0), shards=shards) as it:
        await it.db.call(Pay("a"))
        with pytest.raises(aegis.AegisError):
            await it.db.call_all(command("insert into t values (f(1))"), timeout=2)

        await it.db.call(Pay("a"), timeout=60)
        await it.cluster.add_node()
        await asyncio.sleep(REPAIR_SECONDS)

        assert (len(await it.rows()), await it.rows("t"), it.halts()) == (2, [], [])


@in_virtual_time
async def test_skipped_entries_as_one_text_is_refused():
    with pytest.raises(aegis.InvalidArgument, match="skipped_entries must be a list"):
        async with deployment(accounts(skipped_entries="0-1-2"), size=1):
            pass
