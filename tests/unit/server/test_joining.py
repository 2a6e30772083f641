"""Joins that are interrupted, and addresses that only some nodes know. Real nodes run in virtual time."""

import asyncio
import contextlib
from random import Random

import pytest
from msgspec.structs import replace

from aegis_replication._client.client import Client
from aegis_replication._client.rpc.local_ports import LocalDialer
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.protocol import wire
from aegis_replication._server import joining
from aegis_replication._server.assembly import LocalPorts, NodeParts
from aegis_replication._server.embedded import EmbeddedNode
from aegis_replication.config.arguments import config_from_raft
from aegis_replication.errors import ConfigError, DeadlineExceeded, WouldLoseQuorum
from aegis_replication.transport.memory import MemoryNetwork
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

FOUNDERS = ("n1", "n2", "n3")


def address_of(name):
    return f"127.0.0.1:710{name[1]}"


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


class Nodes:
    """Nodes with peer addresses, on a network in memory."""

    def __init__(self, shards):
        self.network, self.ports, self.shards = MemoryNetwork(), LocalPorts(), shards
        self.members, self.joins = {}, {}
        self.ports_for_joins = self.ports  # the client ports that a joining node can reach
        self.db = Client(LocalDialer(self.ports), [*FOUNDERS, "n4"], timeout=20)

    async def start(self, name, *, joins=False):
        """Start a founder or a node that waits to be added, on the storage of its last start."""
        if name not in self.members:
            peers = {each: address_of(each) for each in ([name] if joins else FOUNDERS)}
            raft = RaftConfig(name, peers, append_bytes_max=1, heartbeat_interval=200, election_timeout=(600, 1200))
            config = config_from_raft(raft, {"sharding": self.shards, "node.host": name})
            parts = NodeParts(
                transport=self.network, local_ports=self.ports, random=Random(name), joins=joins, checks_peers=False
            )
            self.members[name] = EmbeddedNode(config, parts)
        await self.members[name].start()

    async def join(self, name):
        """Start `name`, and let it ask to join in the background."""
        await self.start(name, joins=True)
        member = self.members[name]
        config = member.config.with_value("cluster.join", FOUNDERS, "test")
        self.joins[name] = asyncio.create_task(joining.join(member.node, config))

    async def kill(self, name):
        if name in self.joins:
            self.joins.pop(name).cancel()
        await self.members[name].kill()

    async def remove_and_empty(self, name):
        await self.kill(name)
        await self.db.remove_node(name)
        del self.members[name]

    def raft(self, name):
        return self.members[name].node.replica().raft

    def isolate_after_first_entry(self, name):
        raft = self.raft(name)

        def step(source, message):
            type(raft).step(raft, source, message)
            if raft.log.last_index:
                self.network.isolate(name)
                del raft.step

        raft.step = step

    async def roles(self):
        return {row.node: row.role for row in (await self.db.members()).members}


@pytest.fixture(params=[None, 1], ids=["unsharded", "sharded"])
def cluster(request, monkeypatch):
    """A context manager that starts the founders, and waits for a first write."""

    @contextlib.asynccontextmanager
    async def started():
        nodes = Nodes(request.param)
        monkeypatch.setattr(joining, "TcpDialer", lambda *_, **__: LocalDialer(nodes.ports_for_joins))
        try:
            for name in FOUNDERS:
                await nodes.start(name)
            async with nodes.db:
                await nodes.db.put("kept", "yes", timeout=120)
                await asyncio.sleep(2)
                yield nodes
        finally:
            for name in nodes.members:
                await nodes.kill(name)

    return started


@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
def test_node_asks_again_if_its_addition_is_overwritten(cluster, restarts):
    async def main():
        async with cluster() as nodes:
            leader = (await nodes.db.members()).leader
            others = [name for name in FOUNDERS if name != leader]
            for name in others:
                nodes.network.cut(leader, name)
            nodes.ports_for_joins = LocalPorts({leader: nodes.ports[leader]})
            await nodes.join("n4")
            await until(lambda: "n4" in nodes.raft(leader).configuration.members)
            addition = nodes.raft(leader).configurations.newest

            await asyncio.sleep(joining.ATTEMPT_TIMEOUT_SECONDS + 1)
            if restarts:
                await nodes.kill("n4")
            nodes.network.heal()
            nodes.ports_for_joins = nodes.ports
            await until(lambda: nodes.raft(leader).log.term_at(addition.index) != addition.term)
            if restarts:
                await nodes.join("n4")
            await asyncio.wait_for(nodes.joins["n4"], 60)

            assert (await nodes.roles()).get("n4") == "voter"

    run(main())


@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
@pytest.mark.parametrize("has_caught_up", [False, True], ids=["copying", "caught up"])
def test_removed_node_does_not_add_itself_again(cluster, has_caught_up, restarts):
    async def main():
        async with cluster() as nodes:
            await nodes.join("n4")
            if has_caught_up:
                await nodes.joins["n4"]
                nodes.network.isolate("n4")
            else:
                nodes.isolate_after_first_entry("n4")
                await until(lambda: nodes.raft("n4").log.durable)
            assert ("n4" in nodes.raft("n4").configuration.members) == has_caught_up

            await nodes.db.remove_node("n4")
            if restarts:
                await nodes.kill("n4")
                await nodes.join("n4")
            nodes.network.heal()
            await asyncio.sleep(2 * joining.REFUSED_PAUSE_SECONDS)

            assert "n4" not in await nodes.roles()

    run(main())


def test_removed_node_does_not_add_itself_again_after_a_lost_reply(cluster, monkeypatch):
    add_node = Client.add_node

    async def lose_reply(*arguments, **options):
        await add_node(*arguments, **options)
        raise DeadlineExceeded("the reply was lost")

    async def main():
        async with cluster() as nodes:
            monkeypatch.setattr(Client, "add_node", lose_reply)
            await nodes.join("n4")
            nodes.isolate_after_first_entry("n4")
            await until(lambda: nodes.raft("n4").log.durable)

            await nodes.db.remove_node("n4")
            await asyncio.sleep(2 * joining.REFUSED_PAUSE_SECONDS)

            assert "n4" not in await nodes.roles()
            assert not nodes.joins["n4"].done()

    run(main())


@pytest.mark.parametrize("name", ["n3", "n4"], ids=["old name", "new name"])
def test_join_fails_if_the_peer_link_breaks_before_the_node_has_copied_its_addition(cluster, name):
    async def main():
        async with cluster() as nodes:
            await nodes.remove_and_empty("n3")
            await nodes.join(name)
            raft = nodes.raft(name)
            raft.step = lambda *received: raft.log.last_index or type(raft).step(raft, *received)
            await until(lambda: raft.log.last_index)
            await asyncio.sleep(joining.RETRY_PAUSE_SECONDS)

            nodes.network.isolate(name)

            with pytest.raises(ConfigError, match="got no connection"):
                await asyncio.wait_for(nodes.joins[name], 60)

    run(main())


def test_restart_of_a_joining_node_does_not_wait_for_its_catch_up(cluster, caplog):
    async def main():
        async with cluster() as nodes:
            await nodes.remove_and_empty("n3")
            await nodes.join("n3")
            nodes.isolate_after_first_entry("n3")
            await until(lambda: nodes.raft("n3").log.durable)

            await nodes.kill("n3")
            await nodes.join("n3")

            await asyncio.wait_for(nodes.joins["n3"], joining.RETRY_PAUSE_SECONDS)

    run(main())

    assert "it hasn't caught up yet, or was removed" in caplog.text


@pytest.mark.parametrize("cluster", [1], ids=["sharded"], indirect=True)
def test_node_that_has_just_returned_empty_does_not_count_for_a_second_removal(cluster):
    async def main():
        async with cluster() as nodes:
            await nodes.db.transfer_leader("n1")
            await asyncio.sleep(3)
            await nodes.remove_and_empty("n3")
            await nodes.start("n3", joins=True)
            incarnation = nodes.members["n3"].node.storage.identity.incarnation
            await nodes.db.add_node("n3", address_of("n3"), incarnation=incarnation, wait=False)
            await nodes.kill("n2")

            with pytest.raises(WouldLoseQuorum):
                await nodes.db.remove_node("n2")

    run(main())


def test_joined_leader_knows_the_address_of_a_founder_that_is_down(cluster):
    async def main():
        async with cluster() as nodes:
            await nodes.kill("n3")
            await nodes.join("n4")
            await nodes.joins["n4"]

            await nodes.db.transfer_leader("n4")

            assert nodes.members["n4"].node.groups.peer_addresses["n3"] == address_of("n3")
            groups = nodes.members["n1"].node.groups
            assert [each for each in groups.replicas.values() if each.raft.configuration.addresses] == [groups.home]

    run(main())


@pytest.mark.parametrize(
    ("code", "text"),
    [(wire.REFUSED_AS_STRANGER, "in other words"), (wire.REFUSED_FOR_GOOD, "n1 is not a member (n2, n3)")],
    ids=["code", "previous release"],
)
def test_new_node_finds_its_peers_cluster_although_the_first_to_refuse_it_has_no_data(code, text):
    async def main():
        nodes = Nodes(None)
        await nodes.start("n1")
        node = nodes.members["n1"].node
        nodes.members["n1"]._late_join.cancel()  # it would dial the address
        finding = asyncio.create_task(joining.find_cluster_to_join(node))

        for peer, has_log in ("n2", False), ("n3", True):
            hello = wire.own_hello("aegis", peer, PeerInfo(client_address=peer, has_log=has_log), wire.limits_for(None))
            node.on_peer_refused(replace(hello, refusal=text, refusal_code=code))
            await asyncio.sleep(1)

        assert await finding == "n3"
        await nodes.kill("n1")

    run(main())


def test_node_asks_again_if_the_leader_is_committing_its_own_removal(cluster, monkeypatch):
    members, answers = Client.members, []

    async def first_without_leader(db, **options):
        answers.append(listed := await members(db, **options))
        others = tuple(row for row in listed.members if not row.is_leader)
        return replace(listed, members=others) if len(answers) == 1 else listed

    async def main():
        async with cluster() as nodes:
            monkeypatch.setattr(Client, "members", first_without_leader)

            await nodes.join("n4")
            await nodes.joins["n4"]

            assert (await nodes.roles())["n4"] == "voter"

    run(main())
