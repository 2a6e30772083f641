"""A deploy or a rollback of a class changes nothing that an acknowledged call did, and stops no node."""

import asyncio
import contextlib
import shutil

import pytest

import aegis_replication as aegis
from aegis_replication.cluster import Cluster
from aegis_replication.errors import CommandFailed, InvalidCommand
from tests.support.class_deploys import NODES, WAYS, Nodes, release, replicating
from tests.support.stored_shards import _quick_disks, at_rest  # noqa: F401
from tests.support.variants import long, quick
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

in_each_way = pytest.mark.parametrize("way", WAYS)
in_one_way_unless_long = pytest.mark.parametrize("way", ["machines", *long("state_machine", "disk")])


def account(
    body="self.balance -= amount + tip",
    *,
    parameters="amount: int, tip: int = 0",
    top="",
    start=100,
    more="",
    shown="0",
):
    """Return a version of a class. `top` precedes the class, and `more` is a part of it."""
    return release(f"""
{top}
class Account(StateMachine):
    balance: int = {start}
    {more}
    @command
    def pay(self, {parameters}) -> None:
        {body}
    @query
    def total(self) -> int:
        return self.balance
    @query
    def show(self) -> str:
        return repr({shown})
""")


PAY = ("pay", 10, 1)
PLAN = {"parameters": "plan: str", "body": "Plan(plan); self.balance -= 1"}
RANDOM = {"body": "self.balance = uuid.uuid4().int % 10**9"}
DEPLOYS = {  # the class before, the class after, and the call that is made before
    "corrected formula": ({}, {"body": "self.balance -= amount + tip + 5"}, PAY),
    "corrected crash": ({"body": "self.balance -= amount // 0"}, {}, PAY),
    "other initial value": ({}, {"start": 50}, PAY),
    "inserted parameter": ({}, {"parameters": "amount: int, count: int = 0, tip: int = 0"}, PAY),
    "uuid4 in a command": (RANDOM, RANDOM, PAY),
    "removed parameter": ({"parameters": "amount: int, tip: int = 0, note: str = ''"}, {}, PAY),
    "removed command": ({"more": "@command\n    def bonus(self) -> None: self.balance += 1"}, {}, ("bonus",)),
    "removed attribute": ({"more": "paid: int = 0", "body": "self.balance -= amount; self.paid += 1"}, {}, PAY),
    "new enum member": (
        {**PLAN, "top": "class Plan(enum.Enum): FREE = 'free'"},
        {**PLAN, "top": "class Plan(enum.Enum): FREE = 'free'; PRO = 'pro'"},
        ("pay", "pro"),
    ),
}


@pytest.mark.promise("No change of a replicated class")
@in_each_way
@pytest.mark.parametrize("deploy", DEPLOYS)
def test_deploy_keeps_the_state_after_a_stop_and_after_a_crash(tmp_path, way, deploy):
    before, after, (name, *arguments) = DEPLOYS[deploy]
    old, new = account(**before), account(**after)

    async def main():
        async with aegis.open(tmp_path / "stopped", **replicating(way, old)) as db:
            with contextlib.suppress(CommandFailed):
                await getattr(db.machine(old), name)(*arguments)
            total = await db.machine(old).total()
            shutil.copytree(tmp_path / "stopped", tmp_path / "crashed")
        for directory in ("stopped", "crashed"):
            async with aegis.open(tmp_path / directory, **replicating(way, new)) as db:
                assert await db.machine(new).total() == total

    run(main())


@in_one_way_unless_long
def test_rollback_of_a_broken_release_finds_the_state(tmp_path, way):
    good, broken = account(), account("self.balance -= amuont")

    async def main():
        async with aegis.open(tmp_path, **replicating(way, good)) as db:
            await asyncio.gather(*[db.machine(good).pay(1) for _ in range(1_200)])  # the stop discards such a log
        async with aegis.open(tmp_path, **replicating(way, broken)) as db:
            with pytest.raises(CommandFailed, match="NameError"):
                await db.machine(broken).pay(1)
        async with aegis.open(tmp_path, **replicating(way, good)) as db:
            assert await db.machine(good).total() == 100 - 1_200

    run(main())


@quick("machines")
@in_each_way
def test_concurrent_commands_see_different_indexes(way):
    cls = account("self.seen.add(self.index)", more="seen: set[int] = set()", shown="len(self.seen)")

    async def main():
        async with aegis.open(**replicating(way, cls) | {"store": "auto"}) as db:
            await asyncio.gather(*[db.machine(cls).pay(1) for _ in range(100)])
            assert await db.machine(cls).show() == "100"

    run(main())


@in_one_way_unless_long
@pytest.mark.parametrize(
    "alias",
    [
        "typing.NewType('Stock', dict[str, int])",
        "typing.Final[dict[str, int]]",
        "typing.Annotated[dict[str, int], __import__('msgspec').Meta(description='stock')]",
    ],
    ids=["NewType", "Final", "Meta"],
)
def test_alias_of_a_dict_type_reads_the_same_data(tmp_path, way, alias):
    plain, named = (
        account("self.stock[str(amount)] = amount", more=f"stock: {hint} = {{}}", shown="dict(self.stock)")
        for hint in ("dict[str, int]", alias)
    )

    async def main():
        for number, cls in enumerate([plain, named, plain]):
            async with aegis.open(tmp_path, **replicating(way, cls)) as db:
                await db.machine(cls).pay(number)
                assert await db.machine(cls).show() == repr({str(each): each for each in range(number + 1)})

    run(main())


@pytest.mark.parametrize("way", ["machines", *long("disk")])
@pytest.mark.parametrize(
    "check", ["assert self.amount > 0", *long("1 // self.amount", "range(1, 2).index(self.amount)")]
)
def test_instance_that_a_new_check_rejects_fails_only_its_own_calls(tmp_path, way, check):
    lenient, strict = (
        account(
            "self.last = Payment(amount)",
            top=f"@dataclasses.dataclass\nclass Payment:\n    amount: int\n    def __post_init__(self): {each}",
            more="last: Payment | None = None",
            shown="self.last.amount",
        )
        for each in ("pass", check)
    )

    async def main():
        async with Nodes(tmp_path, **replicating(way, lenient)) as nodes:
            await nodes["n1"].instance(lenient, "old").pay(0)
            await nodes.restart(*NODES, machines=[strict])
            db = nodes["n1"]
            for call in (db.instance(strict, "old").pay(1), db.instance(strict, "old").total()):
                with pytest.raises(InvalidCommand, match="last"):
                    await call
            await db.instance(strict, "new").pay(1)
            await db.put("key", "value", consistency="all")

            await nodes.restart(*NODES)
            assert [await nodes["n1"].instance(lenient, key).show() for key in ("old", "new")] == ["0", "1"]

    run(main())


@in_each_way
def test_start_runs_no_command(tmp_path, way):
    """So a command that never ends can't block a restart."""
    old, new = account(), account("runs.append(amount)", top="runs = []")

    async def main():
        async with aegis.open(tmp_path, **replicating(way, old)) as db:
            await db.machine(old).pay(1)
        async with aegis.open(tmp_path, **replicating(way, new)) as db:
            assert await db.machine(new).total() == 99

    run(main())

    assert new.pay.__globals__["runs"] == []


@in_one_way_unless_long
def test_replicas_stay_equal_if_a_new_enum_member_changes_an_initial_value(tmp_path, way):
    old, new = (
        account(
            "self.counts[Status.a] += 1",
            top=f"Status = enum.Enum('Status', {names!r})",
            more="counts: dict[Status, int] = dict.fromkeys(Status, 0)",
            shown="[*self.counts.values()]",
        )
        for names in ("a b", "a b c")
    )

    async def main():
        async with Nodes(tmp_path, **replicating(way, old)) as nodes:
            await nodes.restart("n1", snapshot_threshold=2)
            for _ in range(5):
                await nodes["n1"].machine(old).pay(1)
            await nodes.restart(*NODES, **replicating(way, new))
            assert [await (await nodes.lead(name)).machine(new).show() for name in NODES] == ["[5, 0]"] * 3

    run(main())


@in_each_way
def test_arguments_reach_their_parameters_while_versions_with_other_orders_run(tmp_path, way):
    body = "self.balance = 100 * amount + tip"
    old = account(body, parameters="amount: int, tip: int")
    new = account(body, parameters="tip: int, count: int = 7, amount: int = 0")

    async def main():
        async with Nodes(tmp_path, **replicating(way, old)) as nodes:
            await nodes.restart("n2", **replicating(way, new))
            for leader in ("n1", "n2"):
                db = await nodes.lead(leader)
                await db.machine(old).pay(1, 2)
                assert await db.machine(old).total() == 102
                await db.machine(new).pay(3, amount=4)
                assert await db.machine(new).total() == 403

            with pytest.raises(InvalidCommand, match="count"):
                await (await nodes.lead("n1")).machine(new).pay(3, 8, 4)

    run(main())


@in_one_way_unless_long
def test_rolling_rollback_of_an_unused_parameter_stops_no_node(tmp_path, way):
    old, new = account(), account(parameters="amount: int, tip: int = 0, note: str = ''")

    async def main():
        async with Nodes(tmp_path, **replicating(way, new)) as nodes:
            for name in NODES:
                await nodes[name].machine(new).pay(1)
                await nodes.restart(name, **replicating(way, old))
            assert await nodes["n1"].machine(old).total(consistency="all") == 97

    run(main())


@pytest.mark.parametrize("store", ["memory", *long("disk")])
def test_node_without_the_class_splits_merges_and_backs_up_its_instances(tmp_path, store):
    cls, keys = account(), "abcdefgh"

    async def main():
        async with aegis.open(tmp_path / "n1", machines=[cls], shards=1, store=store) as db:
            await asyncio.gather(*[db.instance(cls, key).pay(ord(key)) for key in keys])
        async with aegis.open(tmp_path / "n1") as db:
            for call in (db.instance(cls, "a").pay(1), db.instance(cls, "a").total()):
                with pytest.raises(InvalidCommand, match="has no class Account"):
                    await call
            await db.put("key", "value")
            await Cluster(db).split(2)
            await at_rest(db)
            await db.backup(tmp_path / "backup")
            assert len((await Cluster(db).merge(3)).shards) == 1
        await aegis.restore(tmp_path / "backup", tmp_path / "restored", cluster="other")

        for directory in ("n1", "restored"):
            async with aegis.open(tmp_path / directory, machines=[cls]) as db:
                assert [await db.instance(cls, key).total() for key in keys] == [100 - ord(key) for key in keys]

    run(main())


def test_follower_without_the_class_replicates_its_instances(tmp_path):
    cls = account()

    async def main():
        async with Nodes(tmp_path, machines=[cls]) as nodes:
            await nodes.restart("n3", machines=[])
            await (await nodes.lead("n1")).machine(cls).pay(1)
            with pytest.raises(InvalidCommand, match="n3 has no class Account"):
                await (await nodes.lead("n3")).machine(cls).pay(1)

            await nodes.restart("n3")
            assert await (await nodes.lead("n3")).machine(cls).total() == 99

    run(main())


@pytest.mark.long
def test_shard_of_large_instances_is_split_by_its_size():
    cls = account("self.text = 'x' * amount", more="text: str = ''")
    sharding = aegis.Sharding(shard_count=1, replication_factor=1, split_bytes=1024 * 1024)

    async def main():
        async with aegis.open(machines=[cls], shards=sharding) as db:
            await asyncio.gather(*[db.instance(cls, str(key)).pay(50_000) for key in range(60)])
            await asyncio.sleep(120)
            assert len((await at_rest(db)).shards) >= 3

    run(main())


# --- the switch from logged calls to effects ---
