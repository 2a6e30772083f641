"""An embedded database reads its node's state directly, where that is as correct as a request."""

import asyncio
import signal
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import AsyncExitStack, contextmanager
from itertools import count
from math import inf
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

import aegis_replication as aegis
from aegis_replication import Sharding, sync
from aegis_replication._base import clock
from aegis_replication._core.keys.shards.replica import ShardReplica
from aegis_replication._core.replica.reads import Reads
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.transactions.commands import Prepare
from aegis_replication._core.transactions.intents import Intent
from aegis_replication._keys.footprints import locks_of
from aegis_replication._keys.machine import key_value_of
from aegis_replication._server import local_reads
from aegis_replication._server.node import Node
from aegis_replication.cluster import Cluster
from aegis_replication.simulation.checkers.linearizability import Operation, check
from aegis_replication.state_machine.commands import Batch, Put
from tests.support import variants
from tests.support.interruptions import DROPS_COROUTINES, Interrupted, interrupted_at

pytestmark = DROPS_COROUTINES

FAST: dict[str, Any] = {"election_timeout": (50, 100), "heartbeat_interval": 10, "timeout": 60}


class Pair(aegis.StateMachine):
    values: dict[str, int]

    def __init__(self) -> None:
        self.values = {"a": 0, "b": 0}

    @aegis.command
    def set(self, value: int) -> None:
        self.values["a"] = value
        self.values["b"] = value

    @aegis.query
    def both(self) -> tuple[int, int]:
        return self.values["a"], self.values["b"]

    @aegis.query
    def around_hook(self) -> tuple[int, int]:
        first = self.values["a"]
        if HOOKS and threading.current_thread() is threading.main_thread():
            HOOKS.pop()(self)
        return first, self.values["b"]

    @aegis.query
    def overwrite(self) -> None:
        self.values["a"] = -1

    @aegis.query
    def replace(self) -> None:
        self.values = {}

    @aegis.command
    def run_hook(self) -> None:
        HOOKS.pop()(self)


class Lists(aegis.StateMachine):
    items: dict[str, list[int]] = {"a": []}  # noqa: RUF012

    @aegis.command
    def clear(self) -> None:
        self.items["a"].clear()

    @aegis.query
    def length(self, appends: bool) -> int:
        if appends:
            self.items["a"].append(1)
        return len(self.items["a"])


HOOKS: list[Callable[[Pair], object]] = []


@pytest.fixture(params=["machines", "state_machine"])
def pair(request: pytest.FixtureRequest) -> Iterator[Any]:
    """A blocking proxy of a Pair. Its attribute `node` is the node."""
    with sync.open(**{request.param: [Pair] if request.param == "machines" else Pair}, timeout=60) as db:
        proxy = db.machine(Pair)
        proxy.set(0)
        proxy.node = db.node
        yield proxy


def query_with_hook(pair: Any, hook: Callable[[Pair], object]) -> tuple[int, int]:
    """Return the result of a query that has called `hook` on this thread, between its two reads."""
    HOOKS[:] = [hook]
    while HOOKS:  # a query that meets a turn runs on the event loop
        result = pair.around_hook()
    return result


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The groups of the reads that have taken the ordinary path."""
    groups: list[int] = []
    add = Reads.add
    monkeypatch.setattr(Reads, "add", lambda self, *rest: groups.append(self._raft.group) or add(self, *rest))
    return groups


@pytest.fixture
async def three() -> AsyncIterator[list[aegis.Database]]:
    """Three embedded nodes that have the key "k", the leader first."""
    names = ["n1", "n2", "n3"]
    async with AsyncExitStack() as stack:
        opened = [aegis.open(node_id=name, peers=names, cluster="local-reads", timeout=60) for name in names]
        nodes = [await stack.enter_async_context(each) for each in opened]
        for db in nodes:
            await db.put("k", "v", consistency="all")
        yield sorted(nodes, key=lambda db: not db.node.is_leader)


async def is_local(db: aegis.Database, requests: list[int], key: str = "k", **options: Any) -> bool:
    """Return whether a get is answered without a request."""
    requests.clear()
    assert await db.get(key, **options) is not None
    return not requests


@contextmanager
def frequent_switches() -> Iterator[None]:
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        yield
    finally:
        sys.setswitchinterval(interval)


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 2, Sharding("range", replication_factor=1)], ids=["none", "hash", "range"])
async def test_sole_voter_answers_gets_and_queries_without_a_request(requests: list[int], shards: Any) -> None:
    async with aegis.open(shards=shards, machines=[Pair], **FAST) as db:
        version = await db.put("k", "v")
        await db.instance(Pair, "p").set(3)
        before = db.node.notifications.requests
        requests.clear()  # of `open`

        assert await db.get("k") == aegis.KeyValue(b"k", b"v", version)
        assert await db.get_many(["k", "{k}absent"]) == [aegis.KeyValue(b"k", b"v", version), None]
        assert await db.transaction().get("k") == aegis.KeyValue(b"k", b"v", version)
        assert await db.instance(Pair, "p").both() == (3, 3)
        assert not requests
        assert db.node.notifications.requests == before + 4
        assert not await is_local(db, requests, consistency="all")
        with pytest.raises(aegis.InvalidArgument, match="timeout"):
            await db.get("k", timeout=0)


async def test_query_of_a_state_machine_needs_no_request(requests: list[int]) -> None:
    async with aegis.open(state_machine=Pair, **FAST) as db:
        await db.call(Pair.set, 4)
        assert await db.query(Pair.both) == (4, 4)
        assert not requests
        with pytest.raises(aegis.InvalidArgument):
            await db.get("k")


@pytest.mark.long
async def test_disk_store_answers_only_cached_keys_locally(
    tmp_path: Path, requests: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with aegis.open(tmp_path, store="disk", **FAST) as db:
        for value in (b"old", b"new"):
            version = await db.put("k", value)
            assert await db.get("k") == aegis.KeyValue(b"k", value, version)
        assert await is_local(db, requests)
        monkeypatch.setattr(db.node.replica().store, "uncached_rows", lambda keys, bytes_max: keys)
        assert not await is_local(db, requests)


@pytest.mark.long
async def test_member_reads_locally_only_what_needs_no_other_node(
    three: list[aegis.Database], requests: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, follower, _ = three
    assert await is_local(follower, requests, consistency="one")
    assert not await is_local(follower, requests)
    assert not await is_local(leader, requests)
    assert not await is_local(follower, requests, max_staleness=600)  # this read proves the state's age
    assert [await is_local(follower, requests, max_staleness=600) for _ in range(2)][-1]

    await leader.set_lease(True)
    while not await is_local(leader, requests):
        pass
    assert not await is_local(follower, requests)
    with monkeypatch.context() as patch:  # the process was suspended for longer than the lease
        patch.setattr(local_reads, "clock", type("Later", (), {"now_ms": lambda: clock.now_ms() + 60_000}))
        assert not await is_local(leader, requests)


@pytest.mark.long
async def test_busy_member_stops_checking_for_local_reads_that_need_other_nodes(three: list[aegis.Database]) -> None:
    leader = three[0]

    with mock.patch.object(leader._dispatcher, "may_be_local", wraps=leader._dispatcher.may_be_local) as check:
        assert all(await asyncio.gather(*(leader.get("k") for _ in range(10))))

    assert check.call_count == 1


async def test_get_waits_for_a_prepared_lock(requests: list[int]) -> None:
    async with aegis.open(shards=1, **FAST) as db:
        await db.put("k", "v")
        await db.put("free", "v")
        (shard,) = [each for each in db.node.groups.replicas.values() if isinstance(each, ShardReplica)]
        prepare = Prepare(bytes(28), Batch((Put(b"k", b"w"),)))
        shard.state.intents.hold(Intent(prepare, 9, 0), locks_of(prepare))

        assert await is_local(db, requests, "free")
        reading = asyncio.create_task(db.get("k"))
        while not (requests or reading.done()):  # noqa: ASYNC110
            await asyncio.sleep(0)
        assert not reading.done()
        shard.state.intents.release(prepare.transaction)
        assert await reading


@variants.quick("False")
@pytest.mark.parametrize("is_mutant", [False, True])
async def test_get_never_shows_a_part_of_a_long_batch(monkeypatch: pytest.MonkeyPatch, is_mutant: bool) -> None:
    if is_mutant:
        monkeypatch.setattr(Replica, "readable_until_ms", lambda *_: inf)
    monkeypatch.setattr(local_reads, "READS_PER_PAUSE", 1)
    monkeypatch.setattr("aegis_replication._core.groups.turn._TURN_MS", -1.0)
    async with aegis.open(**FAST) as db:
        await db.put("other", "")
        keys = [b"%04d" % number for number in range(9000)]
        writing, is_torn = asyncio.create_task(db.write_batch([Put(key, b"") for key in keys])), False
        while not writing.done():
            first, last = await db.get_many([keys[0], keys[-1]])
            is_torn |= (first is None) != (last is None)
        assert is_torn == is_mutant


@pytest.mark.parametrize("is_mutant", [False, True])
def test_thread_discards_a_read_that_a_turn_has_overlapped(monkeypatch: pytest.MonkeyPatch, is_mutant: bool) -> None:
    with sync.open(**FAST) as db, ThreadPoolExecutor(1) as writer:
        db.batch().put("a", "0").put("b", "0").commit()
        machine = key_value_of(db.node.replica().machine)
        assert machine is not None
        get, reader, writes = machine.store.get, threading.get_ident(), [db.batch().put("a", "1").put("b", "1")]

        def get_after_a_write(key: bytes) -> Any:
            if key == b"b" and writes and threading.get_ident() == reader:
                writer.submit(writes.pop().commit).result()
            return get(key)

        monkeypatch.setattr(machine.store, "get", get_after_a_write)
        if is_mutant:
            monkeypatch.setattr(Node, "last_turn", 0)
        while writes:
            first, second = db.get_many(["a", "b"])
        assert first is not None
        assert second is not None
        assert (first.value != second.value) == is_mutant


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"own_thread": True}, {"shards": 2}], ids=str)
def test_gets_of_threads_are_linearizable(options: dict[str, Any]) -> None:
    history: list[Operation] = []
    moments = count()

    def work(client: int) -> None:
        for step in range(300):
            called, value = next(moments), b"%d/%d" % (client, step)
            if step % 10 == client:
                action, result = ("put", value), bool(db.put("k", value))
            else:
                action, result = ("get",), (found := db.get("k")) and found.value
            history.append(Operation(str(client), "k", action, called, next(moments), result))

    with sync.open(**options, **FAST) as db, frequent_switches(), ThreadPoolExecutor(3) as threads:
        list(threads.map(work, range(3)))
    assert check(history) is None


@pytest.mark.long
async def test_gets_find_their_keys_while_shards_are_enabled_split_and_merged(requests: list[int]) -> None:
    async with aegis.open(**FAST) as db:
        await db.put("z", "0")

        async def change_shards() -> None:
            cluster = Cluster(db)
            await cluster.enable_shards(Sharding("range", replication_factor=1))
            (shard,) = await db.shard_map()
            await cluster.split(shard.id, at="m")
            await cluster.merge(shard.id)

        changing = asyncio.create_task(change_shards())
        async with aegis.Client(db._dispatcher.connector.dialer, ["n1"], timeout=60) as other:
            while not changing.done():
                total = await other.increment("z")
                assert [(await db.get("z")).value for _ in range(2)] == [b"%d" % total] * 2
                await asyncio.sleep(0.002)
        await changing
        await db.get("z")
        assert await is_local(db, requests, "z")


async def test_shard_counts_and_samples_local_reads(requests: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aegis_replication._core.sharding.load.WINDOW_PERIODS", inf)
    async with aegis.open(shards=1, **FAST) as db:
        await db.put("k", "v")
        (shard,) = [each for each in db.node.groups.replicas.values() if isinstance(each, ShardReplica)]
        meter = shard._meter
        meter.count, meter.next_sample, meter._stride = 0, 3, 1000
        assert [await is_local(db, requests) for _ in range(3)] == [True, True, False]
        assert (meter.count, meter._keys) == (3, [[b"k"]])


@pytest.mark.long
async def test_local_reads_obey_roles_and_tokens(tmp_path: Path, requests: list[int]) -> None:
    async with aegis.open(tmp_path, **FAST) as db:
        await db.batch().put("k", "v").put("secret", "v").commit()
        await db.add_user("root", role="admin")
        token = await db.add_user("ada", role="read", prefix="k")
    async with aegis.open(tmp_path, token=token, **FAST) as db:
        await db.get("k")
        assert await is_local(db, requests)
        for read in (db.get("secret"), db.get_many(["k", "secret"])):
            with pytest.raises(aegis.PermissionDenied):
                await read
        async with aegis.Client(db._dispatcher.connector.dialer, ["n1"], timeout=60) as admin:
            await admin.remove_user("ada")
        with pytest.raises(aegis.Unauthenticated):
            await db.get("k")


async def test_failed_or_closed_node_answers_no_read() -> None:
    db = await aegis.open(**FAST).start()
    await db.put("k", "v")
    db.node.abort(MemoryError("no memory"))
    with pytest.raises(aegis.NodeFailed):
        await db.get("k")
    await db.close()

    with sync.open(**FAST) as blocking:
        blocking.put("k", "v")
    with pytest.raises(aegis.Unavailable, match="closed"):
        blocking.get("k")


@variants.quick("True")
@pytest.mark.parametrize("own_thread", [False, True])
async def test_loop_of_gets_lets_other_tasks_run_and_can_time_out(own_thread: bool) -> None:
    async with aegis.open(own_thread=own_thread, **FAST) as db:
        await db.put("k", "v")
        writing = asyncio.create_task(db.put("done", ""))
        while await db.get("done") is None:
            pass
        await writing

        async def read_forever() -> None:
            while True:
                await db.get("k")

        with pytest.raises(TimeoutError):
            await asyncio.wait_for(read_forever(), 0.01)


@pytest.mark.long
def test_interrupted_read_raises_and_leaves_the_database_usable() -> None:
    with sync.open(machines=[Pair], shards=1, **FAST) as db:
        db.put("k", "0")
        pair = db.machine(Pair)
        pair.set(0)
        reads: list[Callable[[], object]] = [lambda: db.get("k"), pair.both]
        for read in reads:
            for point in count():
                try:
                    with interrupted_at(point):
                        read()
                    break
                except Interrupted:
                    pair.set(point)
                    assert pair.both() == (point, point)
            assert point > 20


@pytest.mark.long
@pytest.mark.parametrize("is_mutant", [False, True])
def test_turn_waits_for_a_query_on_another_thread(pair: Any, monkeypatch: pytest.MonkeyPatch, is_mutant: bool) -> None:
    monkeypatch.setattr("aegis_replication._server.node.node._QUERY_WAIT_SECONDS", 0 if is_mutant else 60)
    turns = []

    def write_meanwhile(_: Pair) -> None:
        turns.append(pair.node.turns)
        wait([writer.submit(pair.set, 1)], timeout=60 if is_mutant else 0.05)
        turns.append(pair.node.turns)

    with ThreadPoolExecutor(1) as writer:
        first, second = query_with_hook(pair, write_meanwhile)
    assert first == second
    assert (turns[0] != turns[1]) == is_mutant


def test_query_does_not_begin_on_a_thread_that_a_turn_has_overtaken(pair: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    query, overtaken, begun = local_reads._query_from_other_thread, [], []

    def query_after_a_turn(*arguments: Any) -> Any:
        overtaken.append(pair.set(1))
        return query(*arguments)

    monkeypatch.setattr(local_reads, "_query_from_other_thread", query_after_a_turn)
    HOOKS[:] = [begun.append]
    while not overtaken:
        result = pair.around_hook()
    HOOKS.clear()

    assert (result, begun) == ((1, 1), [])


@pytest.mark.long
def test_signal_handler_can_write_and_query_during_a_query(pair: Any) -> None:
    inner = []
    assert query_with_hook(pair, lambda _: (pair.set(7), inner.append(pair.both()))) == (7, 7)
    assert inner == [(7, 7)]


def test_failing_query_of_a_signal_handler_during_a_query_does_not_stop_the_node(pair: Any) -> None:
    def query_in_vain(_: Pair) -> None:
        with pytest.raises(aegis.CommandFailed, match="ReadOnly"):
            pair.overwrite()
        failed.append(True)

    failed: list[bool] = []
    assert query_with_hook(pair, query_in_vain) == (0, 0)
    assert failed


@variants.quick("machines-TimeoutError", "machines-ValueError")
@pytest.mark.parametrize("kind", [TimeoutError, SystemExit, ValueError])
def test_exception_of_a_signal_handler_is_not_taken_for_that_of_the_query(pair: Any, kind: type[BaseException]) -> None:
    def handle(*_: object) -> None:
        raise kind

    previous = signal.signal(signal.SIGINT, handle)
    try:
        with pytest.raises(kind):
            query_with_hook(pair, lambda _: signal.raise_signal(signal.SIGINT))
    finally:
        signal.signal(signal.SIGINT, previous)
    assert not pair.node.query_lock.locked()


def test_blocking_query_that_writes_fails_and_changes_nothing(pair: Any) -> None:
    for query in (pair.overwrite, pair.replace):
        with pytest.raises(aegis.CommandFailed, match="ReadOnly"):
            query()
    assert pair.both() == (0, 0)


@pytest.mark.long
def test_slow_query_cannot_write_while_a_command_runs(pair: Any) -> None:
    in_command, has_tried = threading.Event(), threading.Event()

    def write_during_command(machine: Pair) -> None:
        HOOKS.append(lambda _: (in_command.set(), has_tried.wait()))
        writer.submit(pair.run_hook)
        in_command.wait()
        try:
            machine.values["a"] = -1
        finally:
            has_tried.set()

    with ThreadPoolExecutor(1) as writer:
        query_with_hook(pair, write_during_command)
    assert pair.both() == (0, 0)


def test_blocking_query_cannot_change_a_mutable_value() -> None:
    with sync.open(state_machine=Lists, **FAST) as db:
        db.call(Lists.clear)
        with pytest.raises(aegis.CommandFailed, match="ReadOnly"):
            db.query(Lists.length, True)
        assert db.query(Lists.length, False) == 0


@pytest.mark.parametrize(("is_busy", "most_reads"), [(True, 1), (False, local_reads.READS_PER_PAUSE)])
def test_reading_thread_releases_the_gil_after_each_read_only_while_the_node_is_busy(
    monkeypatch: pytest.MonkeyPatch, is_busy: bool, most_reads: int
) -> None:
    reader = local_reads.LocalReads.__new__(local_reads.LocalReads)
    node = SimpleNamespace(turns=0)
    reader._member = SimpleNamespace(node=node)

    def sleep(_: float) -> None:
        node.turns += is_busy

    monkeypatch.setattr(local_reads, "time", SimpleNamespace(sleep=sleep, monotonic=lambda: 1.0))
    reader._release_gil()
    assert reader._reads_left == most_reads
