"""Tests of RaftNode as the README shows it: three nodes in one process, and over TCP."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

import aegis_replication as aegis
from aegis_replication import RaftConfig, RaftNode, StateMachine, command, query, raft
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.errors import (
    CommandFailed,
    ConfigError,
    InvalidArgument,
    InvalidCommand,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
    WrongIdentity,
)
from aegis_replication.events import LeaderChanged
from aegis_replication.state_machine.commands import Batch, Condition, Get, GetMany, Increment, Item, Put
from aegis_replication.state_machine.compat import Command, CommandResult
from aegis_replication.storage.base import Identity
from aegis_replication.storage.memory import MemoryStorage
from tests.support import variants
from tests.support.free_ports import NOBODY, addresses


class Counter(StateMachine):
    total: int = 0

    @command
    def add(self, count: int) -> int:
        if count < 0:
            raise ValueError("only up")
        self.total += count
        return self.total

    @query
    def current(self) -> int:
        return self.total


@asynccontextmanager
async def three(cluster: str, **options: Any) -> AsyncIterator[list[RaftNode]]:
    """Run three nodes in memory."""
    nodes = [
        RaftNode(RaftConfig(node_id=each, peers=[1, 2, 3]), "memory", cluster=cluster, **options) for each in (1, 2, 3)
    ]
    for node in nodes:
        await node.start()
    try:
        yield nodes
    finally:
        for node in nodes:
            await node.stop()


async def led(nodes: list[RaftNode]) -> tuple[RaftNode, list[RaftNode]]:
    """Wait until all nodes know the leader, and return it and the followers."""
    while True:
        known = {await node.wait_leader(timeout=60) for node in nodes}
        leading = [node for node in nodes if {node.id} == known and node.is_leader]
        if leading:
            return leading[0], [node for node in nodes if node is not leading[0]]
        await asyncio.sleep(0.001)


@pytest.mark.long
async def test_readme_example_works() -> None:
    """RaftConfig(node_id=1, peers=[2, 3], election_timeout=150..300 ms, heartbeat_interval=50 ms)"""
    nodes = [
        RaftNode(
            RaftConfig(
                node_id=each,
                peers=[other for other in (1, 2, 3) if other != each],
                election_timeout=(150, 300),
                heartbeat_interval=50,
            ),
            "memory",
            cluster="readme",
        )
        for each in (1, 2, 3)
    ]
    for node in nodes:
        await node.start()

    leader, _ = await led(nodes)
    version = await leader.propose(Put(b"key", b"value"))
    found = await leader.read(Get(b"key"))

    assert found == Item(b"value", version)
    assert leader.term >= 1
    assert leader.id in ("1", "2", "3")
    for node in nodes:
        await node.stop()


@pytest.mark.long
async def test_follower_raises_not_leader_with_the_leaders_id() -> None:
    async with three("refusal") as nodes:
        leader, followers = await led(nodes)

        for follower in followers:
            with pytest.raises(NotLeader, match=f"led by {leader.id}") as caught:
                await follower.propose(Put(b"k", b"v"))
            assert caught.value.leader == leader.id
            with pytest.raises(NotLeader):
                await follower.read(Get(b"k"))


@pytest.mark.long
async def test_propose_calls_a_custom_machines_method_with_arguments() -> None:
    async with three("own machine", state_machine=Counter) as nodes:
        leader, _ = await led(nodes)

        assert await leader.propose(Counter.add, 2) == 2
        assert await leader.propose(Counter.add, count=3) == 5
        assert await leader.read(Counter.current) == 5
        with pytest.raises(CommandFailed, match="ValueError: only up"):
            await leader.propose(Counter.add, -1)


@pytest.mark.long
async def test_thousands_of_concurrent_proposals_are_applied_once_each() -> None:
    async with three("many") as nodes:
        leader, _ = await led(nodes)

        totals = await asyncio.gather(*(leader.propose(Increment(b"n")) for _ in range(2000)))

        assert sorted(totals) == [*range(1, 2001)]


@pytest.mark.long
async def test_another_node_leads_when_the_leader_stops() -> None:
    async with three("failover") as nodes:
        leader, followers = await led(nodes)
        await leader.propose(Put(b"k", b"v"))

        await leader.stop()
        successor = None
        while successor is None:
            await asyncio.sleep(0.001)
            successor = next((node for node in followers if node.is_leader), None)

        assert await successor.read(Get(b"k"), timeout=60) == Item(b"v", 1)
        assert not leader.is_leader
        assert leader.leader is None


@pytest.mark.long
async def test_node_that_was_stopped_starts_again_on_its_directory(tmp_path: Path) -> None:
    node = RaftNode(RaftConfig(node_id="solo"), tmp_path, cluster="solo")
    async with node:
        await node.wait_leader()
        await node.propose(Put(b"k", b"v"))

    async with node:
        await node.wait_leader()
        assert await node.read(Get(b"k")) == Item(b"v", 1)
    with pytest.raises(WrongIdentity):
        await RaftNode(RaftConfig(node_id="other"), tmp_path, cluster="solo").start()


async def test_raft_node_accepts_a_storage_object() -> None:
    storage = MemoryStorage(Identity("storage", "1", 7))

    async with RaftNode(RaftConfig(node_id=1), storage, cluster="storage") as node:
        await node.wait_leader()
        await node.propose(Put(b"k", b"v"))

    assert node.node.storage is storage


@pytest.mark.long
async def test_three_nodes_reach_each_other_over_tcp(tmp_path: Path) -> None:
    peers = dict(zip((1, 2, 3), addresses(3)))
    nodes = [RaftNode(RaftConfig(each, peers), tmp_path / str(each), cluster="tcp") for each in (1, 2, 3)]
    for node in nodes:
        await node.start()
    leader, _ = await led(nodes)

    assert await leader.propose(Put(b"k", b"v"), timeout=60) == 1

    for node in nodes:
        await node.stop()


@pytest.mark.long
async def test_propose_without_a_majority_raises_outcome_unknown() -> None:
    async with three("minority") as nodes:
        leader, followers = await led(nodes)
        await leader.propose(Put(b"k", b"v"))
        for follower in followers:
            await follower.stop()

        with pytest.raises(OutcomeUnknown, match="put b'k'"):
            await leader.propose(Put(b"k", b"w"), timeout=60)


@pytest.mark.long
async def test_stop_fails_pending_and_later_proposals() -> None:
    async with three("stopping") as nodes:
        leader, followers = await led(nodes)
        for follower in followers:
            await follower.stop()
        waiting = asyncio.ensure_future(leader.propose(Put(b"k", b"v"), timeout=3600))
        await asyncio.sleep(0)

        await leader.stop()

        with pytest.raises(OutcomeUnknown):
            await waiting
        with pytest.raises(Unavailable, match=r"await start\(\) first"):
            await leader.propose(Put(b"k", b"v"))
        with pytest.raises(Unavailable, match="isn't running"):
            await leader.wait_leader()


@variants.quick(
    "arguments0-InvalidArgument-pass them to its constructor",
    "arguments1-InvalidArgument-is not a command: .* such as Put",
    "arguments5-InvalidCommand-not a command",
)
@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        ((Put(b"k", b"v"), 1), InvalidArgument, "pass them to its constructor"),
        ((b"v",), InvalidArgument, "is not a command: .* such as Put"),
        ((Counter.current,), InvalidArgument, "is a @query"),
        ((Counter.add,), InvalidArgument, "missing a required argument"),
        ((Counter.add, 1), InvalidCommand, "no class that has 'add'"),
        ((Get(b"k"),), InvalidCommand, "not a command"),
    ],
)
async def test_propose_rejects_invalid_commands(arguments: Any, error: type[Exception], text: str) -> None:
    async with RaftNode(RaftConfig(1), None, cluster="bad input") as node:
        await node.wait_leader()

        with pytest.raises(error, match=text):
            await node.propose(*arguments)


async def test_propose_before_start_raises_unavailable() -> None:
    node = RaftNode(RaftConfig(1), None)

    assert not node.is_leader
    assert node.leader is None
    with pytest.raises(Unavailable, match=r"await start\(\) first"):
        await node.propose(Put(b"k", b"v"))


async def test_wait_leader_raises_unavailable_when_the_node_stops() -> None:
    async with RaftNode(RaftConfig(1, [2, 3]), None, cluster="alone") as node:
        waiting = asyncio.ensure_future(node.wait_leader(timeout=3600))
        await asyncio.sleep(0)

        await node.stop()

        with pytest.raises(Unavailable, match="isn't running"):
            await waiting


async def test_too_many_proposals_at_once_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aegis_replication._raft_node.CALLS_MAX", 10)
    async with RaftNode(RaftConfig(1), None, cluster="limit") as node:
        await node.wait_leader()

        results = await asyncio.gather(*(node.propose(Increment(b"n")) for _ in range(12)), return_exceptions=True)

        assert [type(each) for each in results].count(Overloaded) == 2


async def test_propose_returns_command_result_for_compatibility_commands() -> None:
    async with RaftNode(RaftConfig(1), None, cluster="compat") as node:
        await node.wait_leader()

        assert await node.propose(Command.set("k", b"1")) == CommandResult(True)
        assert await node.propose(Command.get("k")) == CommandResult(True, b"1")
        assert await node.propose(Command.compare_and_swap("k", "0", b"2")) == CommandResult(True, b"false")
        assert await node.propose(Command.increment("k")) == CommandResult(True, b"2")
        assert await node.propose(Command.set("word", b"x")) == CommandResult(True)
        refused = await node.propose(Command.increment("word"))
        assert not refused.success
        assert refused.error
        assert await node.propose(Command.delete("k")) == CommandResult(True, b"2")


async def test_commands_and_queries_accept_text() -> None:
    async with RaftNode(RaftConfig(node_id=1, peers=[]), "memory", cluster="text") as node:
        await node.wait_leader()

        await node.propose(Put("k", "ä"))
        await node.propose(Batch([Put("l", "w")], [Condition("k", expect="ä")]))

        assert [item.value for item in await node.read(GetMany(["k", b"l"]))] == ["ä".encode(), b"w"]


def test_node_restarts_on_another_event_loop() -> None:
    node = RaftNode(RaftConfig(1, [1, 2]), cluster="loops")

    async def wait_in_vain() -> None:
        async with node:
            with pytest.raises(Unavailable, match="after"):
                await node.wait_leader(timeout=0.001)

    asyncio.run(wait_in_vain())
    asyncio.run(wait_in_vain())


async def test_calls_from_another_threads_loop_run_on_the_nodes_loop() -> None:
    asyncio.get_running_loop().set_debug(True)  # it then raises if another thread uses it

    async with RaftNode(RaftConfig(1, [1]), state_machine=Counter, cluster="other-loop") as node:
        await node.wait_leader()

        assert await asyncio.to_thread(asyncio.run, node.propose(Counter.add, 2), debug=True) == 2
        assert await asyncio.to_thread(asyncio.run, node.read(Counter.current), debug=True) == 2
        with (
            patch.object(node, "_exchange", side_effect=asyncio.CancelledError),
            pytest.raises(OutcomeUnknown, match="event loop has ended"),
        ):
            await asyncio.to_thread(asyncio.run, node.propose(Counter.add, 2))


def test_node_whose_event_loop_has_ended_neither_leads_nor_takes_calls() -> None:
    node = RaftNode(RaftConfig(1, [1]), cluster="ended-loop")

    async def lead() -> None:
        await node.start()
        await node.wait_leader()

    asyncio.run(lead())

    try:
        assert (node.is_leader, node.leader, node.node.is_leader) == (False, None, False)
        with pytest.raises(Unavailable, match="event loop"):
            asyncio.run(node.wait_leader())
        with pytest.raises(Unavailable, match="event loop"):
            asyncio.run(node.propose(Put(b"key", b"value")))
    finally:
        asyncio.run(node.stop())


async def test_single_nodes_of_one_name_that_start_together_keep_their_own_state() -> None:
    nodes = [RaftNode(RaftConfig(1, [1]), state_machine=Counter, cluster="namesakes") for _ in range(2)]
    try:
        await asyncio.gather(*(node.start() for node in nodes))
        await asyncio.gather(*(node.wait_leader() for node in nodes))

        assert [await node.propose(Counter.add, 1) for node in nodes] == [1, 1]
    finally:
        await asyncio.gather(*(node.stop() for node in nodes))


@pytest.mark.long
@pytest.mark.usefixtures("small_segments")
async def test_two_tcp_clusters_with_the_same_names_in_one_process_keep_their_own_keys(tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        databases = []
        for cluster in ("first", "second"):
            peers = dict(zip("ab", addresses(2)))
            for name, listen in zip(peers, addresses(2)):
                database = aegis.open(tmp_path / f"{cluster}-{name}", node_id=name, peers=peers, listen=listen)
                databases.append(await stack.enter_async_context(database))

        await databases[0].put("key", b"first")

        assert [await each.get("key") is not None for each in databases] == [True, True, False, False]


@pytest.mark.long
@pytest.mark.usefixtures("small_segments")
async def test_node_is_usable_after_joining_the_cluster_that_its_peers_already_form(tmp_path: Path) -> None:
    first, second, listen = addresses(3)
    async with aegis.open(tmp_path / "a", node_id="a", peers={"a": first}, listen=listen) as database:
        await database.put("key", "value")

        async with RaftNode(RaftConfig("b", {"a": first, "b": second}), tmp_path / "b") as node:
            events = node.events()
            assert await node.wait_leader() == "a"
            with pytest.raises(NotLeader):
                await node.propose(Put(b"key", b"other"))

        assert "a" in [event.leader async for event in events if isinstance(event, LeaderChanged)]


def with_own_storage() -> Any:
    """Return a machine that counts how often its storage is opened and closed."""
    methods = {"open": Mock(return_value=(0, 0)), "sessions": list, "commit": Mock(), "sync": Mock(), "close": Mock()}
    return type("Stored", (KeyValueMachine,), methods)()


@asynccontextmanager
async def joined_late(first: Any, second: Any) -> AsyncIterator[Any]:
    """Yield a database with the `first` machine, after a node with the `second` has joined it late."""
    a, b, listen = addresses(3)
    async with (
        aegis.open("memory", node_id="a", peers={"a": a}, listen=listen, state_machine=first) as database,
        RaftNode(RaftConfig("b", {"a": a, "b": b}), "memory", state_machine=second) as node,
    ):
        await node.wait_leader()
        yield database


async def test_instance_of_a_class_is_replicated_after_a_late_join() -> None:
    async with joined_late(Counter, counter := Counter()) as database, asyncio.timeout(10):
        await database.machine(Counter).add(3)

        while counter.total != 3:
            await database.machine(Counter).add(0)


@pytest.mark.long
async def test_late_join_opens_and_closes_a_machine_once() -> None:
    async with joined_late(None, machine := with_own_storage()):
        machine.close.assert_not_called()

    assert (machine.open.call_count, machine.close.call_count) == (1, 1)


async def test_machine_is_closed_if_the_restart_of_a_late_join_fails() -> None:
    async with RaftNode(RaftConfig(1, [1, 2]), state_machine=(machine := with_own_storage()), cluster="closed") as node:
        with patch.object(node._member, "_start", side_effect=ConfigError("port in use")), pytest.raises(ConfigError):
            await node._member._restart_to_join(NOBODY)

    machine.close.assert_called_once()


async def test_events_end_if_the_restart_of_a_late_join_fails() -> None:
    async with RaftNode(RaftConfig(1, [1, 2]), cluster="failed-restart") as node:
        events = node.events()

        with patch.object(node._member, "start", side_effect=ConfigError("port in use")), pytest.raises(ConfigError):
            await node._member._restart_to_join(NOBODY)

        async with asyncio.timeout(10):
            assert [event async for event in events if isinstance(event, LeaderChanged)] == []


async def test_failed_read_raises_neither_type_error_nor_outcome_unknown() -> None:
    async with three("failed-reads") as nodes:
        leader, followers = await led(nodes)
        with pytest.raises(InvalidArgument, match="can't be sent"):
            await leader.read(Get(object()))  # type: ignore[arg-type]
        for follower in followers:
            await follower.stop()

        error, _ = await asyncio.gather(leader.read(Get(b"key")), leader.stop(), return_exceptions=True)

        assert isinstance(error, Unavailable | NotLeader)


def test_raft_exports_the_commands_that_write_and_read_a_key() -> None:
    assert (raft.Put, raft.Get) == (Put, Get)
    assert {"Put", "Get"} <= {*raft.__all__}
