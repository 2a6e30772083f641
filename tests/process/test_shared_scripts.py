"""A process that opens a shared directory without classes supplies those that it calls."""

import asyncio

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from tests.support.shared_nodes import kill_nodes, no_node_left, node_of
from tests.support.waiting import HUNG_SECONDS

long = pytest.mark.long

SHARED = {"shared": True, "timeout": HUNG_SECONDS}


class Till(aegis.StateMachine):
    sold: int = 0

    @aegis.command
    def sell(self) -> int:
        self.sold += 1
        return self.sold


class Door(aegis.StateMachine):
    @aegis.command
    def knock(self) -> str:
        return "come in"


@pytest.fixture
def directory(tmp_path):
    with no_node_left(tmp_path / "data") as path:
        yield path


@pytest.mark.parametrize("classes", [{"machines": [Till]}, pytest.param({"state_machine": Till}, marks=long)])
def test_script_calls_a_method_of_an_idle_application(directory, classes):
    with sync.open(directory, **SHARED, **classes) as db:
        db.call(Till.sell)

    with sync.open(directory, **SHARED) as db:
        assert db.call(Till.sell) == 2


@long
@pytest.mark.parametrize("settings", [{}, {"shards": 2}])
async def test_concurrent_calls_supply_each_class_and_take_effect_once(directory, settings):
    async with aegis.open(directory, **SHARED, **settings) as db:
        sales = [db.instance(Till, "a").sell() for _ in range(5)]

        assert {*await asyncio.gather(*sales, db.machine(Door).knock())} == {1, 2, 3, 4, 5, "come in"}


@long
async def test_command_of_a_supplied_class_outlasts_a_kill_of_the_node(directory):
    async with aegis.open(directory, **SHARED) as db:
        await db.call(Till.sell)

        kill_nodes(directory)

        assert await db.call(Till.sell) == 2


@long
def test_script_lists_and_deletes_instances(directory):
    with sync.open(directory, **SHARED, machines=[Till, Door], shards=2) as db:
        db.instance(Till, "a").sell()

    with sync.open(directory, **SHARED) as db:
        assert not db.delete_instance(Door, "a")
        assert [*db.instances(Till)] == [b"a"]
        assert db.delete_instance(Till, "a")


@long
def test_script_adds_no_class_to_a_connected_application(directory):
    with sync.open(directory, **SHARED, machines=[Till]), sync.open(directory, **SHARED) as script:
        node = node_of(directory)

        with pytest.raises(aegis.InvalidCommand, match="no class Door"):
            script.call(Door.knock)

        assert node_of(directory) == node


@long
def test_script_supplies_no_other_class_as_the_state_machine(directory):
    with sync.open(directory, **SHARED, state_machine=Till) as db:
        db.call(Till.sell)

    with sync.open(directory, **SHARED) as db, pytest.raises(aegis.InvalidCommand, match="replicates Till"):
        db.call(Door.knock)
