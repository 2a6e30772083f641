"""Classes beside keys, through the client: shards, roles, rolling updates, backups and recovery."""

import asyncio
from random import Random

import pytest

import aegis_replication as aegis
from aegis_replication._server.offline.recovering import recover_as_sole_voter
from aegis_replication._server.offline.recovering_shards import recover_shards
from aegis_replication.cluster import Cluster
from aegis_replication.errors import (
    CommandFailed,
    ConfigError,
    InvalidArgument,
    InvalidCommand,
    PermissionDenied,
)
from tests.support.instance_lab import Account, Notes
from tests.support.stored_shards import _quick_disks, at_rest  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

BOTH = [Account, Notes]
NAMES = [b"user/%02d" % number for number in range(12)]
LONG = "x" * 2000
with_and_without_shards = pytest.mark.parametrize("shards", [None, 2])


async def deposit_all(db):
    """Deposit 1 into each account, and return the distinct balances."""
    return set(await asyncio.gather(*[db.instance(Account, name).deposit() for name in NAMES]))


async def listed(db, cls=Account, **options):
    return [key async for key in db.instances(cls, **options)]


@pytest.mark.long
@with_and_without_shards
def test_instances_are_independent_of_keys_and_of_other_classes(shards):
    async def main():
        async with aegis.open(machines=BOTH, shards=shards) as db:
            ada = db.instance(Account, "ada")
            await db.put("ada", "a key")
            await db.instance(Notes, "ada").write("title", text="a note")
            with pytest.raises(CommandFailed, match="overdrawn"):
                await ada.deposit(-1)
            assert (await ada.total(), await listed(db)) == (0, [])

            assert [await ada.deposit(5), await ada.call(Account.deposit, amount=2)] == [5, 7]
            await deposit_all(db)

            assert await db.delete_range(prefix="a") == 1
            assert await db.count() == 0
            assert await db.machine(Account).call(Account.total) == 0
            assert await ada.call(Account.total) == await ada.total(max_staleness=1.0, timeout=1.0) == 7
            assert await listed(db, prefix="user/", limit=5) == NAMES
            assert [await db.delete_instance(Account, "ada") for _ in range(2)] == [True, False]
            assert await ada.deposit(1) == 1
            assert await db.instance(Notes, "ada").read("title") == "a note"

    run(main())


@pytest.mark.long
@with_and_without_shards
def test_calls_without_a_key_use_the_instance_with_the_empty_key(shards):
    async def main():
        async with aegis.open(machines=BOTH, shards=shards) as db:
            assert [await db.machine(Notes).write("a", "1"), await db.call(Notes.write, "b", "2")] == [1, 2]
            assert await db.query(Notes.read, "a") == await db.instance(Notes, "").read("a") == "1"

    run(main())


def test_invalid_instance_calls_raise_errors_that_name_the_cause():
    class Savings(Account):
        pass

    async def main():
        async with aegis.open(machines=[Account, Savings]) as db:
            for ask in (db.instance(Notes, "k").write("a", ""), db.machine(Notes).read("a"), listed(db, Notes)):
                with pytest.raises(InvalidCommand, match="has no class Notes: start every node with"):
                    await ask
            with pytest.raises(InvalidArgument, match="not a method of Account"):
                await db.instance(Account, "k").call(Notes.read, "a")
            with pytest.raises(InvalidArgument, match=r"belongs to \d+ classes"):
                await db.call(Savings.deposit)
            await db.instance(Savings, "k").call(Savings.deposit)
            assert (await listed(db, Savings), await listed(db)) == ([b"k"], [])
        async with aegis.open(shards=2) as db:
            with pytest.raises(InvalidCommand, match="has no class Account"):
                await db.machine(Account).deposit()
        async with aegis.open(state_machine=Account) as db:
            with pytest.raises(InvalidCommand, match="replicates Account"):
                await db.instance(Account, "k").deposit()

    run(main())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"machines": Account}, "give a list"),
        ({"machines": [Account()]}, "not a subclass of StateMachine"),
        ({"machines": [Account, type("Account", (Account,), {})]}, "both have a class Account"),
        ({"machines": [type("A" * 1201, (Account,), {})]}, "at most 64 classes"),
        ({"machines": [Account], "state_machine": Notes}, "machines can't be combined with state_machine"),
    ],
)
def test_open_rejects_an_invalid_machines_list(options, message):
    with pytest.raises(ConfigError, match=message):
        aegis.open(**options)


@pytest.mark.long
@with_and_without_shards
def test_roles_apply_to_the_key_of_an_instance(shards):
    async def main():
        async with aegis.LocalCluster(1, machines=BOTH, shards=shards) as cluster:
            admin = cluster.client()
            await admin.add_user("root", "admin")
            db = cluster.client(token=await admin.add_user("ada", "write", prefix="own/"))
            await admin.grant_role("ada", "read", prefix="seen/")

            assert await db.instance(Account, "own/1").deposit() == 1
            assert await db.instance(Account, "seen/1").total() == 0
            assert await listed(db, prefix="own/") == [b"own/1"]
            for denied in (
                db.instance(Account, "seen/1").deposit(),
                db.delete_instance(Account, "seen/1"),
                db.instance(Account, "other").total(),
                db.machine(Account).deposit(),
                listed(db),
            ):
                with pytest.raises(PermissionDenied):
                    await denied

    run(main())


def test_instances_survive_a_split_a_move_and_a_killed_node():
    async def main():
        async with aegis.LocalCluster(3, machines=BOTH, shards=1, seed=1, timeout=30.0) as local:
            cluster = Cluster(db := local.client())
            await deposit_all(db)
            await at_rest(db)

            await asyncio.gather(cluster.split(2), deposit_all(db))
            await local.add_node()
            await asyncio.gather(cluster.decommission("n1"), deposit_all(db))
            await asyncio.gather(deposit_all(db), local.kill("n2"))

            assert len({await db.shard_of(name) for name in NAMES}) == 2
            assert (await deposit_all(db), await listed(db)) == ({5}, NAMES)

    run(main())


@pytest.mark.long
@with_and_without_shards
def test_restore_does_not_need_the_replicated_classes(tmp_path, shards):
    async def main():
        async with aegis.open(machines=BOTH, shards=shards) as db:
            await deposit_all(db)
            await db.machine(Notes).write("title", LONG)
            await db.backup(tmp_path / "backup")

        restored = await aegis.restore(tmp_path / "backup", tmp_path / "n1", cluster="new")

        assert restored.contents.instances == len(NAMES) + 1
        async with aegis.open(tmp_path / "n1", cluster="new", machines=[Account]) as db:
            with pytest.raises(InvalidCommand, match="has no class Notes"):
                await db.machine(Notes).read("title")
        async with aegis.open(tmp_path / "n1", cluster="new", machines=BOTH) as db:
            assert (await deposit_all(db), await db.machine(Notes).read("title")) == ({2}, LONG)

    run(main())


@pytest.mark.long
@with_and_without_shards
def test_recovery_does_not_need_the_replicated_classes(tmp_path, shards):
    async def main():
        async with aegis.LocalCluster(3, machines=BOTH, shards=shards, directory=tmp_path, seed=1) as cluster:
            await deposit_all(db := cluster.client())
            await db.machine(Notes).write("title", LONG)
            await asyncio.sleep(0.5)
            await cluster.kill("n3")

        if shards:
            recover_shards([tmp_path / "n3"], now_ms=0, random=Random(1))
        else:
            recover_as_sole_voter(tmp_path / "n3", now_ms=0, random=Random(1), segment_bytes=256 * 1024)

        for balance in (2, 3):
            async with aegis.open(tmp_path / "n3", cluster="local", node_id="n3", machines=BOTH) as db:
                assert (await deposit_all(db), await db.machine(Notes).read("title")) == ({balance}, LONG)

    run(main())
