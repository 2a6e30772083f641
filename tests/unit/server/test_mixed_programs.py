"""Do calls go on while programs with two versions of a replicated class form one cluster, and does no node end?"""

import contextlib
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import aegis_replication as aegis

pytestmark = pytest.mark.usefixtures("small_segments")

NODES = ["n1", "n2", "n3"]


class Old:
    """The class as it was."""

    class Shop(aegis.StateMachine):
        stock: dict[str, int]

        def __init__(self) -> None:
            self.stock = {}

        @aegis.command
        def receive(self, sku: str, count: int) -> int:
            self.stock[sku] = self.stock.get(sku, 0) + count
            return self.stock[sku]


class New:
    """The class with one more parameter, and one more command."""

    class Shop(aegis.StateMachine):
        stock: dict[str, int]

        def __init__(self) -> None:
            self.stock = {}

        @aegis.command
        def receive(self, sku: str, count: int, who: str = "") -> int:
            self.stock[sku] = self.stock.get(sku, 0) + count
            return self.stock[sku]

        @aegis.command
        def clear(self) -> None:
            self.stock = {}


class Later:
    """The class with one more attribute, which snapshots hold."""

    class Shop(New.Shop):
        prices: dict[str, int]

        def __init__(self) -> None:
            super().__init__()
            self.prices = {}

        @aegis.command
        def price(self, sku: str, cents: int) -> None:
            self.prices[sku] = cents


class Retyped:
    """The class with another type of that attribute."""

    class Shop(New.Shop):
        prices: dict[str, float]

        def __init__(self) -> None:
            super().__init__()
            self.prices = {}

        @aegis.command
        def price(self, sku: str, cents: int) -> None:
            self.prices[sku] = cents / 8


class Renamed:
    """The class with another name."""

    Shop = type("Store", (Old.Shop,), {})


Start = Callable[..., Any]


@pytest.fixture
async def start(tmp_path: Path) -> AsyncIterator[Start]:
    """Starts a node of one cluster, with a version of the class."""
    async with contextlib.AsyncExitStack() as stack:

        async def start(node: str, version: Any, **raft: Any) -> Any:
            database = aegis.open(
                tmp_path / node, node_id=node, peers=NODES, cluster=tmp_path.name, state_machine=version.Shop, **raft
            )
            return await stack.enter_async_context(database)

        yield start


def group(node: Any) -> dict[str, Any]:
    """The status of its replica."""
    return node.node.status()["groups"]["1"]


def log_start(node: Any) -> int:
    """The first entry that its log still holds."""
    return group(node)["last_index"] - group(node)["log_entries_in_memory"] + 1


async def hand_over(caller: Any, target: str) -> None:
    """Let `target`, which started a moment ago, lead as soon as the leader has heard it."""
    while True:
        with contextlib.suppress(aegis.errors.ChangeRefused):
            await caller.transfer_leader(target)
            return


async def test_the_old_form_works_under_both_leaders_and_the_new_one_is_refused_by_name(start: Start) -> None:
    nodes = {"n1": await start("n1", New), "n2": await start("n2", Old), "n3": await start("n3", Old)}
    expected = await nodes["n2"].machine(Old.Shop).receive("tea", 1)

    for leader in ("n2", "n1"):
        await nodes["n1"].transfer_leader(leader)
        for caller, version in (("n1", New), ("n2", Old)):
            expected += 1
            assert await nodes[caller].machine(version.Shop).receive("tea", 1) == expected

        shop = nodes["n1"].machine(New.Shop)
        for newer in (partial(shop.receive, "tea", 1, "ada"), shop.clear):
            with pytest.raises(aegis.InvalidArgument, match=r"n[23].* runs a version whose Shop.*: start n[23]"):
                await newer()

    assert not any(node.node.liveness()["failed"] for node in nodes.values())


async def test_a_node_with_another_class_does_not_lead_those_that_have_one(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    """As leader it would refuse all commands of the others."""
    nodes = {node: await start(node, Old) for node in NODES}
    assert await nodes["n2"].machine(Old.Shop).receive("tea", 1) == 1
    await nodes["n1"].close()
    await start("n1", Renamed)
    while "doesn't lead: n2 replicates Shop, and this node Store" not in caplog.text:
        await nodes["n2"].machine(Old.Shop).receive("tea", 0)

    with pytest.raises(aegis.errors.ChangeRefused):
        await nodes["n2"].transfer_leader("n1")

    assert await nodes["n2"].machine(Old.Shop).receive("tea", 1) == 2


async def test_a_node_that_meets_a_command_it_cannot_read_stops_applying_and_catches_up_when_it_is_upgraded(
    start: Start,
) -> None:
    nodes = {node: await start(node, New) for node in NODES}
    await nodes["n1"].machine(New.Shop).receive("tea", 1)
    await nodes["n3"].close()
    await nodes["n1"].machine(New.Shop).clear()

    older = await start("n3", Old)
    found = await nodes["n1"].machine(New.Shop).receive("tea", 2)
    while not (told := group(older)["repair"]):
        await nodes["n1"].machine(New.Shop).receive("tea", 1)

    assert found == 2
    assert "has stopped applying entries" in told
    assert "holds a command that this Shop machine doesn't know" in told
    assert not older.node.liveness()["failed"]
    await older.close()
    again = await start("n3", New)
    total = await again.machine(New.Shop).receive("tea", 0)
    await hand_over(nodes["n1"], "n3")
    assert await again.machine(New.Shop).receive("tea", 0) == total


@pytest.mark.parametrize(
    ("newer", "earlier", "what"),
    [
        (Later, New, "holds prices, which this class doesn't have"),
        (Retyped, Later, "holds a `prices` that this class can't read"),
    ],
)
async def test_a_node_that_is_sent_a_state_it_cannot_read_does_not_end(
    start: Start, newer: Any, earlier: Any, what: str
) -> None:
    """Its own disk holds nothing that it can't read, and the others' logs no longer reach back to where that ends."""
    quick = {"snapshot_threshold": 5, "trailing_entries": 0}
    nodes = {node: await start(node, newer, **({} if node == "n3" else quick)) for node in NODES}
    await nodes["n1"].machine(newer.Shop).receive("tea", 1)
    last = group(nodes["n3"])["last_index"]
    await nodes["n3"].close()
    while any(log_start(nodes[other]) <= last + 1 for other in ("n1", "n2")):
        await nodes["n1"].machine(newer.Shop).price("tea", 100)

    older = await start("n3", earlier)
    while not (told := group(older)["repair"]):
        await nodes["n1"].machine(newer.Shop).receive("tea", 1)

    assert "has stopped applying entries" in told
    assert what in told
    assert older.node.readiness()["applied"] == told
    assert not older.node.liveness()["failed"]
