"""Tests that a cluster of RaftNodes over TCP can be reached, backed up and changed, as its messages advise."""

import asyncio
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication import RaftConfig, RaftNode, StateMachine, command, query
from aegis_replication.errors import ConfigError, NotLeader, Unavailable
from aegis_replication.state_machine.commands import Put
from tests.support.free_ports import NOBODY, addresses

HUNG_SECONDS = 60


class Tally(StateMachine):
    total: int = 0

    @command
    def add(self, count: int) -> int:
        self.total += count
        return self.total

    @query
    def current(self) -> int:
        return self.total


class Nodes:
    """Up to four RaftNodes, each with a directory and two addresses. Nodes 1 to 3 bootstrap the cluster."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.peer = dict(zip((1, 2, 3, 4), addresses(4), strict=True))
        self.listen = dict(zip((1, 2, 3, 4), addresses(4), strict=True))
        self.running: dict[int, RaftNode] = {}
        self.db = aegis.connect(",".join(self.listen[each] for each in (1, 2, 3)), timeout=HUNG_SECONDS)

    async def start(
        self, node_id: int, peers: tuple[int, ...] = (1, 2, 3), priority: int = 1, **options: Any
    ) -> RaftNode:
        config = RaftConfig(node_id, {each: self.peer[each] for each in peers}, priority=priority)
        options = {"listen": self.listen[node_id], **options}
        self.running[node_id] = node = RaftNode(config, self.root / str(node_id), state_machine=Tally, **options)
        async with asyncio.timeout(HUNG_SECONDS):
            await node.start()
        return node

    async def bootstrap(self) -> None:
        """Start the cluster, count to 7, and wait until it has recorded the directory of each node."""
        for each in (1, 2, 3):
            await self.start(each)
        await self.db.machine(Tally).add(7)
        for node in self.running.values():
            await until(lambda node=node: len(node.node.replica().raft.configuration.incarnations) == 3)

    async def lose_disk(self, node_id: int) -> None:
        await self.running.pop(node_id).stop()
        shutil.rmtree(self.root / str(node_id))

    async def wait_for_voters(self, node_id: int, voters: str) -> None:
        """Wait until a node has applied a configuration of these voters, and with it all earlier commands."""

        def has_voters() -> bool:
            status = self.running[node_id].node.status_report().home
            is_applied = status.applied_index >= status.configuration_index > 1
            return is_applied and status.voters == [*voters] and not status.leaving

        await until(has_voters)


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(HUNG_SECONDS):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


@pytest.fixture
async def nodes(tmp_path: Path, small_segments: None) -> AsyncIterator[Nodes]:
    made = Nodes(tmp_path)
    yield made
    await made.db.close()
    for node in made.running.values():
        await node.stop()


async def test_joined_node_gets_the_state_and_outlives_a_removed_founder(nodes: Nodes) -> None:
    await nodes.bootstrap()

    await nodes.start(4, (4,), join=nodes.listen[1])
    await nodes.wait_for_voters(4, "1234")
    await aegis.Cluster(nodes.db).remove(1)
    await nodes.running.pop(1).stop()

    await nodes.wait_for_voters(4, "234")
    assert await nodes.db.machine(Tally).current() == 7


async def test_joined_node_restarts_with_the_same_arguments_while_all_others_are_down(nodes: Nodes) -> None:
    await nodes.start(1, (1,), cluster="tally")
    await nodes.start(4, (4,), join=nodes.listen[1])
    await nodes.wait_for_voters(4, "14")
    for node in nodes.running.values():
        await node.stop()

    await nodes.start(4, (4,), join=nodes.listen[1])
    await nodes.start(1, (1,), cluster="tally")

    assert await nodes.db.machine(Tally).add(1) == 1


@pytest.mark.parametrize("way", ["joins", pytest.param("join", marks=pytest.mark.long)])
async def test_new_node_replaces_one_that_lost_its_disk(nodes: Nodes, way: str) -> None:
    await nodes.bootstrap()
    await nodes.lose_disk(3)

    await nodes.db.replace_node(3, 4, nodes.peer[4], wait=False)
    await nodes.start(4, (4,), **{way: True if way == "joins" else nodes.listen[1]})

    await nodes.wait_for_voters(4, "124")
    assert await nodes.db.machine(Tally).current() == 7


@pytest.mark.long
async def test_added_node_starts_with_all_members_as_its_peers(nodes: Nodes) -> None:
    await nodes.bootstrap()

    await nodes.db.add_node(4, nodes.peer[4], wait=False)
    await nodes.start(4, (1, 2, 3, 4))

    await nodes.wait_for_voters(4, "1234")


@pytest.mark.long
@pytest.mark.parametrize("way", ["add", "join", "restart"])
async def test_node_that_lost_its_disk_returns_after_its_removal(
    nodes: Nodes, way: str, caplog: pytest.LogCaptureFixture
) -> None:
    await nodes.bootstrap()
    await nodes.lose_disk(3)
    await nodes.start(3)
    await until(lambda: "Remove 3 and add it again" in caplog.text)

    if way != "add":
        await nodes.running[3].stop()  # a running node may learn the leader's term, and then never asks: an open fault
    await nodes.db.remove_node(3)
    await nodes.wait_for_voters(1, "12")
    await nodes.wait_for_voters(2, "12")
    if way == "add":
        await nodes.db.add_node(3, nodes.peer[3])
    else:
        await nodes.start(3, join=nodes.listen[1] if way == "join" else ())

    await nodes.wait_for_voters(3, "123")
    assert "listen=" not in caplog.text


@pytest.mark.long
async def test_advice_for_a_stranger_names_listen_and_works(nodes: Nodes, caplog: pytest.LogCaptureFixture) -> None:
    await nodes.bootstrap()
    for each in (1, 2, 3):
        await nodes.running[each].stop()
    for each in (1, 2, 3, 4):
        stranger = await nodes.start(each, (1, 2, 3, 4), listen="")
    await until(lambda: stranger.node.status_report().refused_by)
    with pytest.raises(Unavailable, match="restart each one with listen='host:port'"):
        await stranger.wait_leader(timeout=0.01)
    for advice in ("Add them", "4 is not a member"):
        assert any(advice in line and "listen=" in line for line in caplog.messages)

    for node in nodes.running.values():
        await node.stop()
    for each in (1, 2, 3, 4):
        await nodes.start(each, (1, 2, 3, 4))

    await nodes.wait_for_voters(4, "1234")


@pytest.mark.long
async def test_client_names_a_leader_without_a_client_port(nodes: Nodes) -> None:
    await nodes.start(1, (1, 2), listen="")
    follower = await nodes.start(2, (1, 2), priority=0)
    await until(lambda: follower.leader == "1")

    async with aegis.connect(nodes.listen[2]) as db:
        with pytest.raises(Unavailable, match="no port for clients: restart it with listen="):
            await db.members(timeout=1)


async def test_backup_restores_the_state_of_a_raft_node(nodes: Nodes, tmp_path: Path) -> None:
    await nodes.bootstrap()

    await nodes.db.backup(tmp_path / "backup")
    await aegis.restore(tmp_path / "backup", tmp_path / "restored", cluster="second", node_id=1)

    async with RaftNode(RaftConfig(1), tmp_path / "restored", state_machine=Tally, cluster="second") as node:
        await node.wait_leader()
        assert await node.read(Tally.current) == 7


def test_join_without_a_peer_address_names_an_argument_that_works() -> None:
    with pytest.raises(ConfigError, match="give peer_listen='host:port'"):
        RaftNode(RaftConfig(4), join=NOBODY)

    RaftNode(RaftConfig(4), "memory", join=NOBODY, peer_listen="127.0.0.1:0")


async def test_errors_say_that_peers_without_addresses_are_sought_in_this_process() -> None:
    hint = "no connection to 2, 3. Peers without addresses are sought only in this process"

    async with RaftNode(RaftConfig(1, [2, 3]), cluster="alone") as node:
        with pytest.raises(Unavailable, match=hint):
            await node.wait_leader(timeout=0.01)
        with pytest.raises(NotLeader, match=hint):
            await node.propose(Put("key", "value"))
    async with aegis.open(node_id=1, peers=[1, 2, 3], cluster="alone") as db:
        with pytest.raises(Unavailable, match=hint):
            await db.put("key", "value", timeout=0.5)
