"""Upgrades and deploys of a sharded cluster, in which a shard moves to the node that is updated last."""

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import patch

import pytest

import aegis_replication as aegis
from aegis_replication._core.consensus.raft import Raft
from aegis_replication._core.sharding.catalog_machine import shard_machine
from aegis_replication.cluster import Cluster
from aegis_replication.errors import ChangeRefused, DeadlineExceeded, InvalidCommand, Unavailable
from aegis_replication.log import FORMAT_INDEXES
from aegis_replication.shard.catalog import Sharding
from aegis_replication.state_machine._user.member_programs import describe_commands
from aegis_replication.state_machine.base import wrapped_by
from tests.support.stored_shards import _quick_disks, at_rest  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

SHARD = 2
OLD_RELEASE = {"format_highest": 2}  # has no expiring keys


def counter(*, is_new):
    class Counter(aegis.StateMachine):
        count: int = 0

        if is_new:

            @aegis.command
            def add(self, amount: int = 1) -> int:
                self.count += amount
                return self.count

        else:

            @aegis.command
            def add(self) -> int:
                self.count += 1
                return self.count

    return Counter


Old, New = counter(is_new=False), counter(is_new=True)


class Counter(aegis.StateMachine):
    """A version without `add`."""

    @aegis.command
    def touch(self) -> None: ...


class Nodes(dict):
    def __init__(self, directory):
        self._directory = directory

    async def restart(self, name, **options):
        if name in self:
            await self[name].close()
        shards = Sharding(shard_count=1, replication_factor=1, auto_rebalance=False, replace_after_ms=10_000)
        options = {"node_id": name, "peers": ["n1", "n2", "n3"], "shards": shards, "machines": [New], **options}
        self[name] = await aegis.open(self._directory / name, **options).start()


@asynccontextmanager
async def all_new_but_last(directory, **old):
    """Yield three nodes, of which n1 holds the only replica of a shard, and n3 has the options `old`."""
    nodes = Nodes(directory)
    try:
        await asyncio.gather(nodes.restart("n1"), nodes.restart("n2"), nodes.restart("n3", **old))
        assert [shard.voters for shard in (await at_rest(nodes["n1"])).shards] == [("n1",)]
        yield nodes
    finally:
        await asyncio.gather(*[node.close() for node in nodes.values()])


def test_shard_moves_to_a_node_that_is_not_upgraded_yet(tmp_path):
    async def main():
        async with all_new_but_last(tmp_path, **OLD_RELEASE) as nodes:
            await nodes["n1"].put("key", "value")
            await Cluster(nodes["n1"]).move(SHARD, "n1", "n3", timeout=10)
            assert (await nodes["n3"].get("key")).value == b"value"

    run(main())


def test_shard_moves_to_a_node_that_lacks_only_commands_of_a_newer_format(tmp_path):
    machine = shard_machine()
    inner = wrapped_by(machine)
    older_handlers = {kind: handler for kind, handler in inner.handlers.items() if kind.format_lowest != FORMAT_INDEXES}
    assert older_handlers != inner.handlers
    with patch.object(inner, "handlers", older_handlers):
        older_commands = describe_commands(machine)

    async def main():
        async with all_new_but_last(tmp_path, **OLD_RELEASE) as nodes:
            with patch("aegis_replication._server.assembly.shard_commands", return_value=older_commands):
                await nodes.restart("n3", machines=[], **OLD_RELEASE)
            await nodes["n1"].put("key", "value")
            await Cluster(nodes["n1"]).move(SHARD, "n1", "n3", timeout=10)
            assert (await nodes["n3"].get("key")).value == b"value"

    run(main())


def test_nodes_of_a_shard_can_be_downgraded_while_another_node_runs_the_old_release(tmp_path):
    async def main():
        async with all_new_but_last(tmp_path, **OLD_RELEASE) as nodes:
            await nodes["n1"].put("key", "value")
            await nodes.restart("n1", **OLD_RELEASE)
            assert (await nodes["n1"].get("key")).value == b"value"

    run(main())


def test_shard_refuses_a_new_feature_until_the_last_node_is_upgraded(tmp_path):
    async def main():
        async with all_new_but_last(tmp_path, **OLD_RELEASE) as nodes:
            db = nodes["n1"]
            with pytest.raises(InvalidCommand, match="upgrade n3"):
                await db.put("key", "value", ttl=60)
            await nodes["n3"].close()
            with pytest.raises(Unavailable, match="nodes that are down"):
                await db.put("key", "value", ttl=60, timeout=2)

            await nodes.restart("n3")
            await db.put("key", "value", ttl=60)
            assert (await db.get("key")).value == b"value"

    run(main())


def test_node_that_never_started_does_not_disable_features_of_other_shards(tmp_path):
    async def main():
        nodes = Nodes(tmp_path)
        await asyncio.gather(nodes.restart("n1"), nodes.restart("n2"))
        try:
            assert await nodes["n1"].instance(New, "key").add(2) == 2
        finally:
            await asyncio.gather(*[node.close() for node in nodes.values()])

    run(main())


def test_move_of_a_shard_with_a_newer_format_waits_for_the_upgrade_of_its_target(tmp_path):
    async def main():
        async with all_new_but_last(tmp_path, **OLD_RELEASE) as nodes:
            with pytest.raises(DeadlineExceeded):
                await Cluster(nodes["n1"]).move(SHARD, "n1", "n3", timeout=3)
            await nodes["n3"].put("key", "value")

            await nodes.restart("n3")
            assert [shard.voters for shard in (await at_rest(nodes["n1"])).shards] == [("n3",)]

    with patch.object(Raft, "limit_format"):  # as in release 0.2.0
        run(main())


def test_move_of_a_shard_with_a_newer_format_does_not_stop_an_older_target_that_was_down(tmp_path):
    async def main():
        async with all_new_but_last(tmp_path, **OLD_RELEASE) as nodes:
            await asyncio.sleep(2)
            await Cluster(nodes["n1"]).move(SHARD, "n1", "n3", wait=False)
            await nodes["n3"].close()
            await asyncio.sleep(2)
            await nodes.restart("n3", **OLD_RELEASE)
            await asyncio.sleep(5)
            assert await nodes["n3"].get("key") is None

    with patch.object(Raft, "limit_format"):
        run(main())


def test_shard_does_not_merge_into_one_with_an_older_format(tmp_path):
    async def main():
        async with all_new_but_last(tmp_path, format_highest=6) as nodes:
            cluster = Cluster(nodes["n1"])
            await cluster.split(SHARD, at="m")
            await at_rest(nodes["n1"])
            with pytest.raises(ChangeRefused, match="newer entry format"):
                await cluster.merge(SHARD + 1, into=SHARD)

            await nodes.restart("n3")
            await asyncio.sleep(2)
            assert len((await cluster.merge(SHARD + 1, into=SHARD)).shards) == 1

    limit_format = Raft.limit_format
    with patch.object(Raft, "limit_format", lambda raft, limit: raft.group == SHARD and limit_format(raft, limit)):
        run(main())


@pytest.mark.parametrize(
    ("machines", "missing"),
    [
        ([Old], "the parameter `amount` of Counter.add"),
        ([Counter], "the command Counter.add"),
        ([], "the class Counter"),
    ],
)
def test_move_of_instances_waits_for_the_update_of_its_target(tmp_path, caplog, machines, missing):
    async def main():
        async with all_new_but_last(tmp_path, machines=machines) as nodes:
            instance = nodes["n1"].instance(New, "key")
            assert await instance.add(5) == 5
            with pytest.raises(DeadlineExceeded):
                await Cluster(nodes["n1"]).move(SHARD, "n1", "n3", timeout=3)
            assert await instance.add() == 6
            assert caplog.text.count(f"n3, which lacks {missing}: update n3") == 1

            await nodes.restart("n3")
            assert [shard.voters for shard in (await at_rest(nodes["n1"])).shards] == [("n3",)]
            assert await instance.add() == 7

    run(main())


def test_shard_without_instances_moves_to_an_outdated_node_and_back_with_instances(tmp_path):
    async def main():
        async with all_new_but_last(tmp_path, machines=[Old]) as nodes:
            cluster, instance = Cluster(nodes["n1"]), nodes["n1"].instance(Old, "key")
            await cluster.move(SHARD, "n1", "n3", timeout=10)
            assert await instance.add() == 1
            await cluster.move(SHARD, "n3", "n2", timeout=10)
            assert await instance.add() == 2

    run(main())


@asynccontextmanager
async def four_nodes(directory, versions):
    """Yield nodes with the default replication factor and rebalancing, and the options for restarting them."""
    nodes, options = Nodes(directory), {"peers": list(versions), "shards": Sharding(shard_count=1)}
    try:
        await asyncio.gather(*[nodes.restart(name, machines=[each], **options) for name, each in versions.items()])
        assert await voters(nodes["n2"]) == {"n1", "n2", "n3"}
        yield nodes, options
    finally:
        await asyncio.gather(*[node.close() for node in nodes.values()])


async def voters(db):
    (shard,) = (await at_rest(db)).shards
    return set(shard.voters)


def test_shard_with_an_outdated_voter_moves_to_another_outdated_node(tmp_path):
    async def main():
        async with four_nodes(tmp_path, {"n1": New, "n2": New, "n3": Old, "n4": Old}) as (nodes, _):
            instance = nodes["n4"].instance(Old, "key")
            assert await instance.add() == 1
            await Cluster(nodes["n2"]).move(SHARD, "n1", "n4", timeout=10)
            await nodes["n3"].close()
            assert await instance.add() == 2

    run(main())


def test_decommission_with_default_settings_waits_for_the_update_of_the_only_spare_node(tmp_path):
    async def main():
        async with four_nodes(tmp_path, {"n1": New, "n2": New, "n3": New, "n4": Old}) as (nodes, options):
            instance = nodes["n2"].instance(New, "key")
            assert await instance.add(5) == 5
            with pytest.raises(DeadlineExceeded):
                await Cluster(nodes["n2"]).decommission("n1", timeout=5)
            assert await instance.add(5) == 10

            await nodes.restart("n4", **options)
            assert await voters(nodes["n2"]) == {"n2", "n3", "n4"}
            assert await instance.add(5) == 15

    run(main())
