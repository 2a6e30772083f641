"""With DryRunFirst, an exception of a handler fails only its call."""

import asyncio
from collections import ChainMap

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication._core.replica.replica import Replica
from aegis_replication.cluster import shards as cluster_shards
from aegis_replication.storage_engine import Command, DryRunFirst, handles
from tests.support.dry_run_engines import TOO_LARGE, Bump, Dump, DurableNumbers, Numbers, Put, Unguarded
from tests.support.split_clusters import one_shard, split
from tests.support.storage_engines import Controls, Tally
from tests.support.tally_clusters import cluster_of, until


class ByTrial(DurableNumbers):
    dry_run = DryRunFirst.dry_run


class Sweep(Command[int], frozen=True, tag=4):
    pass


class Sweeping(Numbers):
    periodic_commands = {Sweep(): 0.1}  # noqa: RUF012

    @handles(Sweep)
    def sweep(self, command):
        self.bump(Bump("a"))
        self.enter("swept")


@pytest.fixture(autouse=True)
def quick_polls(monkeypatch):
    monkeypatch.setattr(cluster_shards, "POLL_SECONDS", 0.01)


@pytest.mark.promise("With `DryRunFirst`, a handler")
@pytest.mark.parametrize(("kind", "shards"), [(Numbers, None), (DurableNumbers, 1)])
async def test_an_exception_fails_only_its_call_and_changes_nothing(kind, shards, caplog):
    async with aegis.open(state_machine=kind, shards=shards, timeout=30) as db:
        half_done, rolling_back = Put({"{t}a": 1, "{t}b": TOO_LARGE}), Put({"c": 7})
        commands = [Put({"c": 1}), half_done, Bump("c"), Bump("{t}a"), rolling_back, half_done, Bump("c")]

        results = await asyncio.gather(*map(db.call, commands), return_exceptions=True)

        assert [each for each in results if type(each) is not aegis.InvalidCommand] == [None, 2, 3]
        assert "Put was refused, because its handler raised OverflowError: " in str(results[1])
        assert await db.query_all(Dump()) == [{"c": 3}]
    logged = [each.exc_info[0].__name__ for each in caplog.records if each.exc_info]
    assert logged == ["OverflowError", "TypeError", "IntegrityError"]


@pytest.mark.parametrize(("kind", "runs"), [(Unguarded, 1), (Numbers, 2)])
async def test_only_the_base_makes_a_handler_run_twice(kind, runs):
    async with cluster_of(kind, controls := Controls(), 1) as cluster:
        await cluster.client().call(Put({"a": 1}))

        assert controls.calls["put"] == runs


def test_the_default_dry_run_uses_trial():
    with sync.open(state_machine=ByTrial, timeout=30) as db:
        with pytest.raises(aegis.InvalidCommand, match="OverflowError"):
            db.call_batch(Put({"a": 1, "b": TOO_LARGE}))
        db.call(Put({"c": 1}))

        assert db.query(Dump()) == {"c": 1}


@pytest.mark.parametrize(
    ("bases", "problem"),
    [((Tally, DryRunFirst), "define dry_run"), ((DryRunFirst, Unguarded), "make it the last base")],
)
async def test_an_engine_without_a_usable_dry_run_is_refused(bases, problem):
    with pytest.raises(aegis.AegisError, match=problem):
        await aegis.open(state_machine=type("Engine", bases, {})).__aenter__()


async def test_a_failing_part_of_a_transaction_or_batch_is_refused():
    async def commit(*names):
        tx = await aegis.TransactionCoordinator(db).begin()
        for name in names:
            await tx.execute(Bump(name))
        return await tx.commit()

    async with cluster_of(DurableNumbers, Controls(), 1, shards=one_shard()) as cluster:
        await (db := cluster.client()).call_batch(Put({"a": 0, "z": 0}))
        await split(cluster, "m")
        for names in "ab", "abz", "azy":  # in a single shard, a prepared one, and the deciding one
            with pytest.raises(aegis.InvalidCommand, match="Bump was refused"):
                await commit(*names)
        with pytest.raises(aegis.PartlyApplied, match="OverflowError") as caught:
            await db.call_batch(Put({"b": 0, "y": TOO_LARGE}))

        assert [*caught.value.remaining.values()] == [Put({"y": TOO_LARGE})]
        assert await commit(*"abz") == [1, 1, 1]


async def test_a_failing_periodic_command_is_repeated_without_a_handover(caplog, monkeypatch):
    handovers = []
    monkeypatch.setattr(Replica, "hand_over", lambda *_: handovers.append(1))
    async with cluster_of(Sweeping, controls := Controls(), 1) as cluster:
        await until(lambda: "Sweep was refused" in caplog.text)
        await cluster.client().call(Put({"a": 0}))
        await until(lambda: controls.calls["swept"] >= 2)

        assert (await cluster.client().query(Dump()))["a"] > 0
        assert not handovers


async def test_a_leader_keeps_a_periodic_command_that_is_stuck():
    (controls := Controls()).held.add("bump")
    async with cluster_of(Sweeping, controls, 1) as cluster:
        await until(lambda: controls.calls["bump"])
        dry_runs = cluster.nodes["n1"].replica(1).commands.dry_runs

        assert (dry_runs.is_running, dry_runs.may_hand_over) == (True, False)


async def test_a_command_that_breaks_the_undo_is_refused_before_its_leader_stops():
    async with cluster_of(ByTrial, Controls()) as cluster:
        await (db := cluster.client()).call(Put({"a": 0}))
        nodes = [*cluster.nodes.values()]

        with pytest.raises(aegis.InvalidCommand, match="`dry_run` then failed"):
            await db.call(Put({"a": 5}))  # the conflict rolls back the savepoint too

        assert await db.call(Bump("a")) == 1
        assert sum(node.failure is not None for node in nodes) == 1


async def test_a_transaction_that_an_earlier_refusal_has_aborted_refuses_no_valid_command():
    class Aborting(Numbers):
        def dry_run(self):
            self.is_aborted = False
            return super().dry_run()

        def bump(self, command):
            self.is_aborted = True
            raise aegis.CommandFailed("Conflict", command.name)

        def put(self, command):
            assert not self.is_aborted

    async with aegis.open(state_machine=Aborting, timeout=30) as db:
        refused, valid = await asyncio.gather(db.call(Bump("a")), db.call(Put({"a": 0})), return_exceptions=True)

    assert (refused.kind, valid) == ("Conflict", None)


async def test_a_leader_that_alone_raises_hands_over_and_halts():
    async with cluster_of(Numbers, controls := Controls(), shards=one_shard(3)) as cluster:
        await (db := cluster.client()).call(Put({"a": 0}))
        await aegis.Cluster(db).wait_at_rest()
        damaged = (await db.shard_map())[2].voters[0]
        controls.broken.add((damaged, "bump"))

        with pytest.raises(aegis.InvalidCommand, match="bump is broken"):
            await db.call(Bump("a"))

        assert await db.call(Bump("a")) == 1
        await until(lambda: cluster.nodes[damaged].replica(2).halted)


async def test_refusals_cause_one_handover_a_minute(monkeypatch):
    async with cluster_of(Numbers, Controls(), 1) as cluster:
        handovers, db = [], cluster.client()
        monkeypatch.setattr(Replica, "hand_over", lambda *_: handovers.append(1))
        for _ in range(3):
            with pytest.raises(aegis.InvalidCommand):
                await db.call(Bump("a"))

        assert handovers == [1]


async def test_a_leader_that_is_stuck_in_a_dry_run_refuses_that_command_and_hands_over():
    async with cluster_of(Numbers, controls := Controls()) as cluster:
        await (db := cluster.client()).call(Put({"a": 0}))
        controls.held.add("bump")
        hanging, waiting = (asyncio.create_task(db.call(each)) for each in (Bump("a"), Put({"b": 0})))
        await until(lambda: controls.calls["bump"])
        cluster.nodes[await cluster.wait_leader()]._slow_tasks.stuck = lambda: {1: "a dry run"}

        with pytest.raises(aegis.InvalidCommand, match="its handler is stuck"):
            await hanging
        await waiting

        assert (await db.query(Dump()), controls.calls["bump"]) == ({"a": 0, "b": 0}, 1)


@pytest.mark.parametrize("kind", [Numbers, DurableNumbers])
async def test_good_and_failing_commands_continue_through_a_split_a_move_and_a_backup(kind, tmp_path):
    async def operate():
        await split(cluster, "m")
        await db.query_all(Dump())
        await cluster.add_node()
        await aegis.Cluster(db).wait_at_rest()
        await aegis.Cluster(db).move(2, "n1", "n2")
        await db.backup(tmp_path / "backup")

    async def write(name):
        while not operations.done():
            expected[name] += 1
            bad, good = await asyncio.gather(db.call(Bump(name + "?")), db.call(Bump(name)), return_exceptions=True)
            assert isinstance(bad, aegis.InvalidCommand | aegis.OutcomeUnknown)
            assert good == expected[name]

    async with cluster_of(kind, Controls(), 1, shards=one_shard(), directory=tmp_path) as cluster:
        await (db := cluster.client()).call_batch(Put(expected := dict.fromkeys("abcdwxyz", 0)))
        operations = asyncio.create_task(operate())
        await asyncio.gather(operations, *map(write, "abz"))

        assert ChainMap(*await db.query_all(Dump())) == expected
