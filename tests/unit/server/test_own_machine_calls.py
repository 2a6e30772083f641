"""Clients call a program's own machine, and no call that changes nothing stops a node. Time is virtual."""

import asyncio
import dataclasses
import threading
from array import array
from itertools import count

import attrs
import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication import LocalCluster
from aegis_replication._classes.member_programs import describe_commands, machine_names
from aegis_replication.state_machine._request_codecs import RESULT_BYTES_MAX
from aegis_replication.state_machine.base import FAILED, INVALID, Failure
from aegis_replication.state_machine.commands import Delete, Get, Put
from aegis_replication.state_machine.own import MachineFailed, OwnMachine
from aegis_replication.state_machine.sessions import SessionMachine
from tests.support.own_machines import Add, Journal, Lines, journal_with
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


def on_cluster(machine, test, **options):
    """Run `test(cluster, db)` on three nodes, and check that none of them has failed."""

    async def main():
        async with LocalCluster(3, state_machine=machine, seed=1, **options) as cluster, asyncio.timeout(600):
            await test(cluster, cluster.client(timeout=60))
            assert len(cluster.nodes) == 3

    run(main())


def raising(error):
    def method(*_):
        raise error

    return method


def test_commands_take_effect_once_while_leaders_are_killed():
    async def test(cluster, db):
        lines = [b"%d" % number for number in range(60)]
        for first in range(0, 60, 20):
            calls = asyncio.gather(*[db.call(Add(line)) for line in lines[first : first + 20]])
            leader = await cluster.wait_leader()
            log = cluster.nodes[leader].replica().raft.log
            last = log.last_index
            while log.last_index == last:  # noqa: ASYNC110
                await asyncio.sleep(0)
            await cluster.kill(leader)
            await calls
            await cluster.start(leader)

        assert sorted(await db.query(Lines())) == sorted(lines)

    on_cluster(Journal, test)


def test_each_command_of_an_entry_gets_the_result_as_its_handler_returned_it():
    async def test(cluster, db):
        await db.call(Add(b"0"))

        results = await asyncio.gather(*[db.call(Add(line)) for line in (b"a", b"b", b"c")])

        assert [*map(len, results)] == [2, 3, 4]

    on_cluster(Journal, test)


def test_query_takes_the_options_of_a_read():
    async def test(cluster, db):
        await db.call(Add(b"a"))

        for options in ({"consistency": "all"}, {"replica": "any"}, {"max_staleness": 5}, {"consistency": "one"}):
            assert await db.query(Lines(), **options) == [b"a"]

    on_cluster(Journal, test, consistency_level="all")


@pytest.mark.parametrize("make", [Journal, lambda: SessionMachine(Journal())], ids=["bare", "with sessions"])
def test_requests_on_keys_never_reach_the_machine(make):
    async def test(cluster, db):
        for call in (db.put("a", "b"), db.get("a"), db.count(), db.batch().put("a", "b").commit()):
            with pytest.raises(aegis.InvalidCommand, match=r"replicates journal; it has no keys.*db\.call"):
                await call

        assert await db.query(Lines()) == []

    on_cluster(make, test)


def test_machine_that_handles_put_gets_puts_and_gets_but_no_other_command_on_keys():
    class Other(msgspec.Struct, array_like=True, tag=Delete.__struct_config__.tag):
        key: bytes

    class Store(Journal):
        def __init__(self):
            self.lines = []
            self.handlers = {Put: lambda put: self.lines.append(put.value) or len(self.lines), Other: pytest.fail}

        def query(self, query):
            return msgspec.msgpack.decode(query, type=Get) and (self.lines[-1], len(self.lines))

    async def test(cluster, db):
        assert await db.put("key", "value") == 1
        assert (await db.get("key")).value == b"value"
        with pytest.raises(aegis.InvalidCommand):
            await db.delete("key")

    on_cluster(Store, test)


@pytest.mark.parametrize("options", [{}, {"shards": 2}], ids=["one group", "shards"])
def test_cluster_of_keys_refuses_structs_and_names_the_flag(options):
    async def test(cluster, db):
        for call in (db.call(Add(b"key", b"value"), key="k"), db.query(Lines(), key="k")):
            with pytest.raises(aegis.InvalidCommand, match=r"replicates keys and values.*--state-machine"):
                await call

        assert await db.count() == 0

    on_cluster(None, test, **options)


@pytest.mark.parametrize(
    ("query", "error", "text"),
    [
        (raising(KeyError("absent")), aegis.CommandFailed, "KeyError: 'absent'"),
        (raising(aegis.StorageError("no disk")), aegis.CommandFailed, "StorageError: no disk"),
        (raising(StopIteration()), aegis.CommandFailed, "StopIteration"),
        (raising(SystemExit(1)), aegis.CommandFailed, "SystemExit"),
        (raising(ValueError("\ud800")), aegis.CommandFailed, "ValueError"),
        (raising(aegis.InvalidCommand("no query")), aegis.InvalidCommand, "no query"),
        (lambda *_: Failure(INVALID, "no query"), aegis.InvalidCommand, "no query"),
        (lambda *_: Failure(FAILED, "only a text"), aegis.CommandFailed, "Failure: only a text"),
        (lambda *_: Failure(404, "not found"), aegis.CommandFailed, "Failure: not found"),
        (lambda *_: Failure(FAILED, ("Kind", object())), aegis.CommandFailed, "detail can't be sent"),
        (lambda *_: object(), aegis.UnreadableResult, "query .* ran.*type object"),
        (lambda *_: (row for row in "rows"), aegis.UnreadableResult, "type generator"),
        (lambda *_: 2**64, aegis.UnreadableResult, "serialize ints"),
        (lambda *_: bytes(RESULT_BYTES_MAX), aegis.UnreadableResult, "the limit is"),
    ],
)
def test_faulty_query_fails_only_its_call(query, error, text):
    async def test(cluster, db):
        with pytest.raises(error, match=text) as raised:
            await db.query(Lines())

        assert not getattr(raised.value, "is_applied", False)
        assert await db.call(Add(b"a")) == [b"a"]

    on_cluster(journal_with(query=query), test)


@pytest.mark.parametrize(
    ("check", "text"),
    [
        (raising(ValueError("too long")), "ValueError: too long"),
        (raising(aegis.CommandFailed("Kind", "too long")), "too long"),
        (raising(aegis.InvalidCommand("too long")), "^too long"),
        (lambda *_: Failure(INVALID, "too long"), "^too long"),
    ],
)
def test_check_that_raises_or_fails_refuses_the_command(check, text):
    async def test(cluster, db):
        with pytest.raises(aegis.InvalidCommand, match=text):
            await db.call(Add(b"a"))

        assert await db.query(Lines()) == []

    on_cluster(journal_with(check=check), test)


def test_result_that_cannot_be_sent_says_that_the_command_was_applied():
    async def test(cluster, db):
        with pytest.raises(aegis.UnreadableResult, match="command Add ran and was applied") as raised:
            await db.call(Add(b"a"))

        assert raised.value.is_applied
        assert await db.query(Lines()) == [b"a"]

    on_cluster(journal_with(add=lambda self, command: self.lines.append(command.line) or threading.Lock()), test)


def test_command_that_is_too_deep_to_decode_is_refused_as_such():
    class Store(msgspec.Struct, array_like=True, tag=1):
        value: object

    journal = Journal()
    journal.handlers = {Store: print}
    machine = SessionMachine(OwnMachine(journal))

    with pytest.raises(aegis.InvalidCommand, match="nested too deeply"):
        machine.check(b"\x94\xc4\x00\x00\x00\x92\x01" + b"\x91" * 500_000 + b"\x00")


def test_struct_with_further_arguments_or_a_value_that_cannot_be_sent_is_refused():
    async def test(cluster, db):
        with pytest.raises(aegis.InvalidArgument, match="Add takes no extra arguments"):
            await db.call(Add(b"a"), 1)
        with pytest.raises(aegis.InvalidArgument, match=r"Add: .*type object"):
            await db.call(Add(object()))
        with pytest.raises(aegis.InvalidCommand, match="not a command of this journal machine"):
            await db.call(Add(7))

    on_cluster(Journal, test)


@pytest.mark.parametrize("freeze", [raising(KeyError("lost")), lambda self: None, lambda self: b"bytes"])
def test_faulty_freeze_fails_snapshots_and_backups_but_stops_no_node(freeze, tmp_path, caplog):
    async def test(cluster, db):
        for _ in range(12):
            await db.call(Add(b"a"))

        with pytest.raises(aegis.CommandFailed, match=r"lost|must return an iterator of bytes"):
            await db.backup(tmp_path / "backup")
        assert "snapshot" in caplog.text

    on_cluster(journal_with(freeze=freeze), test, snapshot_threshold=10)


def test_freeze_that_is_a_generator_function_gives_the_state_at_its_call():
    def freeze(self):
        yield from map(msgspec.msgpack.encode, self.lines)

    async def test(cluster, db):
        async def add_lines():
            for _ in range(30):
                await db.call(Add(b"a"))

        await asyncio.gather(*[add_lines() for _ in range(8)])
        for name in [*cluster.nodes]:
            await cluster.kill(name)
        for name in ("n1", "n2", "n3"):
            await cluster.start(name)

        assert len(await db.query(Lines(), consistency="all")) == 240

    machine = journal_with(freeze=freeze, add=lambda self, command: self.lines.append(command.line))
    on_cluster(machine, test, snapshot_threshold=100)


async def answer(*_):
    return 1


class Untagged(msgspec.Struct):
    pass


@pytest.mark.parametrize(
    ("machine", "text"),
    [
        (journal_with(add=answer), "the handler of Add is async"),
        (journal_with(query=answer), "Journal.query is async"),
        (journal_with(__init__=lambda self: None, handlers=[Add]), "must map each type of command"),
        (journal_with(__init__=lambda self: None, handlers={Add: len, Untagged: len}), "with its own tag"),
        (journal_with(__init__=lambda self: None), "is not a state machine"),
        (lambda replica: Journal(), r"needs arguments: .*PerReplica\(factory\)"),
        (aegis.PerReplica(Journal), "must take one argument"),
        (aegis.PerReplica(lambda replica: None), "returned None"),
    ],
)
def test_machine_that_cannot_work_is_refused_at_the_start(machine, text):
    with pytest.raises(aegis.InvalidArgument, match=text):
        run(aegis.open(state_machine=machine).start())


def test_roles_without_a_prefix_decide_who_may_call_and_query():
    async def test(cluster, db):
        root = cluster.client(token=await db.add_user("root", "admin"))
        reader = cluster.client(token=await root.add_user("reader", "read"))
        writer = cluster.client(token=await root.add_user("writer", "write"))

        await writer.call(Add(b"a"))
        with pytest.raises(aegis.PermissionDenied, match="write without a prefix"):
            await reader.call(Add(b"b"))
        assert await reader.query(Lines()) == [b"a"]

    on_cluster(Journal, test)


def test_stop_iteration_in_freeze_fails_the_backup(tmp_path):
    async def test(cluster, db):
        with pytest.raises(aegis.CommandFailed, match="StopIteration"):
            await db.backup(tmp_path / "backup")

    on_cluster(journal_with(freeze=lambda self: next(iter([]))), test)


def test_struct_without_a_handler_is_refused_with_the_names_of_the_commands():
    async def test(cluster, db):
        with pytest.raises(aegis.InvalidCommand, match="no handler for the tag 33, only for Add"):
            await db.call(Lines())

    on_cluster(Journal, test)


def test_raft_node_without_a_client_port_returns_results_of_any_size():
    async def main():
        machine = journal_with(query=lambda self, query: bytes(8 * 2**20))
        async with aegis.RaftNode(aegis.RaftConfig("a"), "memory", state_machine=machine) as node:
            await node.wait_leader()
            return len(await node.read(Lines()))

    assert run(main()) == 8 * 2**20


class PanicException(BaseException):
    """The exception that an extension written in Rust raises when it panics."""


@pytest.mark.parametrize("error", [PanicException, asyncio.CancelledError])
def test_panic_in_a_query_or_check_only_fails_the_call(error):
    async def test(cluster, db):
        with pytest.raises(aegis.CommandFailed, match=error.__name__):
            await db.query(Lines())
        with pytest.raises(aegis.InvalidCommand, match=error.__name__):
            await db.call(Add(b"a"))

    on_cluster(journal_with(query=raising(error), check=raising(error)), test)


@pytest.mark.parametrize("freeze", [raising(PanicException), lambda _: map(raising(PanicException), [1])])
def test_panic_in_freeze_is_an_ordinary_error_of_the_copy(freeze):
    pieces = OwnMachine(journal_with(freeze=freeze)()).freeze()

    with pytest.raises(RuntimeError, match="PanicException"):
        next(pieces)


def test_panic_in_a_handler_fails_only_the_machine_of_its_shard():
    machine = OwnMachine(journal_with(add=raising(PanicException))())
    machine.contain_failures()

    with pytest.raises(MachineFailed, match="PanicException"):
        machine.handlers[Add](Add(b"a"))


def test_piece_of_floats_is_saved_with_all_its_bytes():
    floats = array("f", [0.5, 1.5])

    assert [*OwnMachine(journal_with(freeze=lambda _: [memoryview(floats)])()).freeze()] == [floats.tobytes()]


@pytest.mark.parametrize("array_like", [True, False])
@pytest.mark.parametrize("tag", [1, "order"])
def test_replicas_agree_on_the_results_of_default_factories(tag, array_like):
    applied, numbers = [], count()

    @dataclasses.dataclass
    class Item:
        id: int = dataclasses.field(default_factory=numbers.__next__)

    @attrs.define
    class Buyer:
        id: int = attrs.field(factory=numbers.__next__)

    class OldOrder(msgspec.Struct, array_like=array_like, tag=tag):
        items: list[dict]
        buyer: dict

    class Order(msgspec.Struct, array_like=array_like, tag=tag):
        items: list[Item]
        buyer: Buyer
        note: str = ""
        id: int = msgspec.field(default_factory=numbers.__next__)

    def make():
        machine = Journal()
        machine.handlers = {Order: applied.append}
        return machine

    async def test(cluster, db):
        await db.call(OldOrder([{}, {"id": -1}], {}))
        await asyncio.sleep(1)

        assert applied == [applied[0]] * 3
        assert applied[0].items[1].id == -1

    on_cluster(make, test)


@pytest.mark.long
@pytest.mark.parametrize("tag", [1, "order"])
def test_post_init_changes_the_default_of_an_omitted_field_once(tag):
    applied = []

    class OldOrder(msgspec.Struct, array_like=True, tag=tag):
        pass

    class Order(msgspec.Struct, array_like=True, tag=tag):
        steps: list[str] = msgspec.field(default_factory=list)
        more: list[str] = msgspec.field(default_factory=lambda: ["made"])

        def __post_init__(self):
            self.steps.append("read")
            self.more.append("read")

    def make():
        machine = Journal()
        machine.handlers = {Order: lambda order: applied.append((order.steps, order.more))}
        return machine

    async def test(cluster, db):
        await db.call(OldOrder())
        await asyncio.sleep(1)

        assert applied == [(["read"], ["made", "read"])] * 3

    on_cluster(make, test)


ticket_numbers = count()


class Tree(msgspec.Struct):
    children: list["Tree"] = []
    ticket: int = msgspec.field(default_factory=ticket_numbers.__next__)


class Plant(msgspec.Struct, array_like=True, tag=1):
    tree: Tree


@pytest.mark.long
def test_computed_default_in_a_recursive_command_is_equal_on_all_replicas():
    applied, old_plant = [], msgspec.defstruct("Plant", [("tree", dict)], array_like=True, tag=1)

    def make():
        machine = Journal()
        machine.handlers = {Plant: applied.append}
        return machine

    async def test(cluster, db):
        await db.call(old_plant({"children": [{}]}))
        await asyncio.sleep(1)

        assert applied == [applied[0]] * 3

    on_cluster(make, test)


def test_machine_with_a_recursive_command_is_described_to_its_peers():
    machine = Journal()
    machine.handlers = {Plant: print}

    assert machine_names(describe_commands(SessionMachine(OwnMachine(machine)))) == (machine.kind,)
