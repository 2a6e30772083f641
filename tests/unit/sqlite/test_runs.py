"""Consecutive commands share one recording, and the commands behind a transaction's step share its entry."""

import asyncio
from contextlib import asynccontextmanager
from functools import partial
from random import Random

import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication._client.own_calls import own_call
from aegis_replication._core.assembly import resolver
from aegis_replication._core.transactions.commands import Commit, Forget, Prepare, Resolve
from aegis_replication._server.engines import recording_adapter
from aegis_replication.sqlite._tape import as_format_16
from tests.support import variants
from tests.support.engine_steps import decided_by, part, send, send_in_session, shards_of
from tests.support.sqlite_clusters import _engines_in_virtual_time, command, in_virtual_time, until  # noqa: F401
from tests.support.sqlite_recorded import NAMES, Accounts, Pay, accounts, deployment
from tests.support.sqlite_replays import ODD_VALUES, make_replicas, random_handler  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401


@pytest.fixture
def replicas(make_replicas, monkeypatch):  # noqa: F811
    # sqlite3 can report a value that it can't bind as an earlier outcome, which differs between the engines.
    monkeypatch.setattr("tests.support.sqlite_replays.ODD_VALUES", ODD_VALUES[: ODD_VALUES.index("\ud800")])
    return make_replicas()


def refusing(seed, db):
    random_handler(seed, db)
    raise aegis.CommandFailed("Refused", "")


def raising(seed, db):
    random_handler(seed, db)
    raise KeyError


@pytest.mark.parametrize("convert", [bytes, as_format_16])
@pytest.mark.parametrize("history", [0, *variants.long(*range(1, 4))])
def test_replay_of_a_random_run_leaves_the_rows_of_running_its_handlers_singly(history, convert, replicas):
    draw, continued = Random(history), set()
    for turn in range(15):
        handlers = [
            partial(draw.choice([*[random_handler] * 3, refusing, refusing, raising]), draw.getrandbits(32))
            for _ in range(6)
        ]

        outcomes, changes = replicas.record_run(handlers)
        replicas.replay(convert(changes))

        for handler, (verb, value) in zip(handlers, outcomes, strict=False):
            if verb != "raises":
                expected = replicas.run_directly(handler)
                assert verb == expected[0], turn
                assert verb == "is refused" or value == expected[1], turn
        direct, *replayed = replicas.contents()
        assert replayed == [direct] * 2, turn
        continued.update(verb for verb, _ in outcomes[:-1])
    assert continued == {"returns", "is refused", "raises"}


class Shard:
    """One of two shards, whose steps a test sends in place of a coordinator."""

    def __init__(self, it, own, other, name):
        self.it, self.id, self.other, self.name, self._sequence = it, own, other, name, 0

    @property
    def leader(self):
        return next(each for node in self.it.cluster.nodes.values() if (each := node.replica(self.id)).raft.is_leader)

    def send(self, body):
        self._sequence += 1
        return send_in_session(self.it.db, self.id, self._sequence, body)

    def pay_thrice(self):
        return asyncio.gather(*(self.send(own_call(Pay(self.name))) for _ in range(3)))

    async def resolve_before_payments(self, prepared, is_committed):
        """Return the number of entries for a Resolve and the payments that wait for it, and their balances."""
        await self.send(Prepare(transaction := decided_by(self.other), prepared))
        before, waited, payments = self.leader.raft.log.last_index, self.leader.commands.waits.waited, self.pay_thrice()
        await until(lambda: self.leader.commands.waits.waited == waited + 3)
        await send(self.it.db, self.id, Resolve(((transaction, is_committed),)))
        balances = balances_in(await payments)
        return self.leader.raft.log.last_index - before, balances


def balances_in(results):
    return [msgspec.msgpack.decode(each)[0] for each in results]


@asynccontextmanager
async def shard_of(engine=Accounts, size=3):
    """Yield a Shard whose account has a balance of 1."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(resolver, "_overdue", lambda *_: ())
        async with deployment(engine, size, shards=2) as it:
            own, other = await shards_of(it.db)
            shard = Shard(it, own, other, next(iter([each for each in NAMES if await it.db.shard_of(each) == own])))
            await it.db.call(Pay(shard.name))
            await send_in_session(it.db, own, 0, None)
            yield shard


async def stored_balances(shard):
    return [balance for _, balance, _ in await shard.it.rows()]


@in_virtual_time
async def test_commands_behind_a_resolve_see_its_committed_part_in_the_same_entry():
    async with shard_of() as shard:
        found = await shard.resolve_before_payments(part(Pay(shard.name, 100)), True)

        assert found == (1, [102, 103, 104])
        assert await stored_balances(shard) == [1, 101, 102, 103, 104]


@in_virtual_time
async def test_commands_behind_a_resolve_miss_its_aborted_part_in_the_same_entry():
    async with shard_of() as shard:
        found = await shard.resolve_before_payments(part(Pay(shard.name, 100)), False)

        assert found == (1, [2, 3, 4])
        assert await stored_balances(shard) == [1, 2, 3, 4]


@in_virtual_time
async def test_resolve_of_a_migration_ends_its_entry():
    async with shard_of() as shard:
        migration = command("create index by_name on payments (name)")

        assert await shard.resolve_before_payments(part(migration), True) == (2, [2, 3, 4])


@in_virtual_time
async def test_commands_behind_a_commit_see_its_part_in_the_same_entry():
    async with shard_of() as shard:
        before = shard.leader.raft.log.last_index

        commit = shard.send(
            Commit(decided_by(shard.id, shard._sequence + 1), part(Pay(shard.name, 100)), (shard.other,))
        )
        _, results = await asyncio.gather(commit, shard.pay_thrice())

        assert (shard.leader.raft.log.last_index - before, balances_in(results)) == (1, [102, 103, 104])
        assert await stored_balances(shard) == [1, 101, 102, 103, 104]


@in_virtual_time
async def test_commands_behind_a_forget_share_its_entry():
    async with shard_of() as shard:
        await shard.send(Commit(transaction := decided_by(shard.id), part(Pay(shard.name, 100)), (shard.other,)))
        before = shard.leader.raft.log.last_index

        forget = send_in_session(shard.it.db, shard.id, 0, Forget(((transaction, shard.other),)), session=b"")
        _, results = await asyncio.gather(forget, shard.pay_thrice())

        assert (shard.leader.raft.log.last_index - before, balances_in(results)) == (1, [102, 103, 104])


@pytest.mark.parametrize("way", ["withdrawn", "skipped"])
@in_virtual_time
async def test_each_caller_of_a_run_that_is_not_applied_gets_the_result_of_its_retry(way, monkeypatch):
    made = []

    def pay(engine, command):
        made.append(row := Accounts.pay(engine, command))
        return row

    async with shard_of(accounts(pay=pay, skipped_entries=["lost"])) as shard:
        index = shard.leader.raft.log.last_index + 1
        if way == "skipped":
            monkeypatch.setattr(recording_adapter, "_name_of", lambda _, entry: "lost" * (entry.index == index))
        for node in shard.it.cluster.nodes.values() if way == "withdrawn" else ():
            node.replica(shard.id).machine.withdrawn_index = index

        results = await asyncio.gather(*(shard.it.db.call(Pay(shard.name)) for _ in range(3)))

        assert [balance for balance, _ in made] == [1, 2, 3, 4, 2, 3, 4]
        assert sorted(results) == made[4:] == [row[1:] for row in await shard.it.rows()][1:]
