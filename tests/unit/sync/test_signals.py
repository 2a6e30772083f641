"""The exception of a signal handler reaches the caller from any point of a blocking call of an embedded database."""

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from uuid import UUID

import pytest

from aegis_replication import sync
from aegis_replication._base.loop_thread import LoopThread, _Job
from aegis_replication._client.collections.keys import KeyCodec
from aegis_replication._server.node import event_streams
from aegis_replication.events import Drained
from tests.support.interruptions import DROPS_COROUTINES, swallowed
from tests.support.variants import long, quick

pytestmark = DROPS_COROUTINES

RUNS: list[threading.Thread] = []


class Prices(sync.StateMachine):
    prices: dict[str, int] = {}  # noqa: RUF012

    @sync.command
    def set(self, name: str, price: int) -> None:
        self.prices[name] = price

    @sync.query
    def of(self, name: str) -> int:
        RUNS.append(threading.current_thread())
        return self.prices[name]

    @sync.query
    def refuse(self) -> int:
        class Refused(Exception):
            """Another class in each run."""

        raise Refused

    @sync.query
    def leave(self) -> int:
        raise SystemExit(3)


@dataclass
class Item:
    name: str
    prices: list[float]


class Shelves(sync.StateMachine):
    """A class whose queries need the journal, and therefore the node's thread."""

    shelves: dict[str, list[str]] = {}  # noqa: RUF012

    @sync.command
    def clear(self) -> None:
        self.shelves.clear()

    @sync.query
    def size(self) -> int:
        return len(self.shelves)


@dataclass
class Order:
    ids: list[UUID]


class TimeLimitExceeded(Exception):
    """The exception of a task queue's signal handler."""


def increment(tx):
    tx.put("count", str(len(tx.get_many(["count", "k"]))))


def failure_of(query, *arguments):
    try:
        query(*arguments)
    except sync.CommandFailed as error:
        return error
    raise AssertionError("the query has succeeded")


CALLS = {
    "get": lambda db: db.get("k"),
    "get_many": lambda db: db.get_many(["k", "l"]),
    "put": lambda db: db.put("l", "v"),
    "put with ttl": lambda db: db.put("l", "v", ttl=600),
    "increment": lambda db: db.increment("n"),
    "batch": lambda db: db.batch().put("l", "v").delete("m").commit(),
    "transact": lambda db: db.transact(increment),
    "scan": lambda db: list(db.scan(prefix="k")),
    "collection put": lambda db: db.collection("items/", Item).put("tea", Item("tea", [1.5])),
    "collection get": lambda db: db.collection("items/", Item).get("tea"),
    "page": lambda db: db.collection("items/", Item).list(),
    "crdt": lambda db: db.crdt("visits", "PNCounter").increment(),
    "query": lambda db: db.machine(Prices).of("tea"),
    "journaled query": lambda db: db.machine(Shelves).size(),
    "failing query": lambda db: failure_of(db.machine(Prices).of, "coffee"),
    "flat record": lambda db: db.collection("orders/", Order).put("1", Order([UUID(int=1)])),
    "command": lambda db: db.machine(Prices).set("tea", 3),
    "instance": lambda db: db.instance(Prices, "shop").of("tea"),
    "queue": lambda db: db.queue("jobs", int).put(1),
}


@pytest.fixture(scope="module")
def db():
    with sync.open(machines=[Prices, Shelves], timeout=60) as db:
        db.put("k", "v")
        db.machine(Prices).set("tea", 3)
        db.instance(Prices, "shop").set("tea", 3)
        CALLS["collection put"](db)
        yield db


@quick("get-TimeoutError", "failing query-TimeoutError", "flat record-TimeoutError")
@pytest.mark.parametrize("kind", [TimeoutError, *long(SystemExit, ValueError, RuntimeError, TimeLimitExceeded)])
@pytest.mark.parametrize("name", CALLS)
def test_exception_of_a_signal_handler_reaches_the_caller_from_any_point(db, name, kind, monkeypatch):
    # No turn may overlap a query. On Python 3.14, one point leaves the query's lock held, and the node waits this long.
    monkeypatch.setattr("aegis_replication._server.node.node._QUERY_WAIT_SECONDS", 0.5)
    CALLS[name](db)

    assert not swallowed(lambda: CALLS[name](db), kind)


@pytest.mark.parametrize(("kind", "key"), [(UUID, UUID(int=1)), (tuple[str, int], ("tea", 1))])
def test_value_error_of_a_signal_handler_is_not_taken_for_an_invalid_key(kind, key):
    codec = KeyCodec(b"items/", kind)
    stored = codec.encode(key)

    assert not swallowed(lambda: codec.decode(stored), ValueError)


def test_error_of_a_query_is_command_failed_after_at_most_three_runs(db):
    RUNS.clear()

    with pytest.raises(sync.CommandFailed, match="KeyError"):
        db.machine(Prices).of("coffee")

    assert len(RUNS) <= 3


def test_failing_query_runs_at_most_twice_on_a_thread_that_handles_no_signals(db):
    RUNS.clear()

    with ThreadPoolExecutor(1) as thread, pytest.raises(sync.CommandFailed, match="KeyError"):
        thread.submit(db.machine(Prices).of, "coffee").result()

    assert len(RUNS) <= 2


@pytest.mark.parametrize(("name", "error"), [("leave", "SystemExit"), ("refuse", "Refused")])
def test_any_exception_of_a_query_is_command_failed(db, name, error):
    assert error in str(failure_of(getattr(db.machine(Prices), name)))


def test_query_that_needs_the_journal_is_answered_without_a_request(db):
    db.machine(Shelves).clear()
    before = db._inner._exchange._next_number

    assert db.machine(Shelves).size() == 0
    assert db._inner._exchange._next_number == before


@pytest.mark.parametrize("kind", [TimeoutError, TimeLimitExceeded])
def test_transact_does_not_retry_an_exception_that_interrupts_its_call(db, monkeypatch, kind):
    def interrupt(*_):
        monkeypatch.undo()
        raise kind

    def work(tx):
        attempts.append(tx.get_many(["hot", "k"]))
        if len(attempts) == 1:
            with ThreadPoolExecutor(1) as other:
                other.submit(db.increment, "hot").result()
            monkeypatch.setattr(_Job, "wait", interrupt)
            tx.count(prefix="k")

    attempts = []
    with pytest.raises(kind):
        db.transact(work)

    assert len(attempts) == 1


def interrupt_when_done(call):
    """Run `call`, and raise a handler's exception in it as soon as its work on the event loop has finished."""

    def wait(job):
        patches.undo()
        job.wait()
        raise TimeLimitExceeded

    with pytest.MonkeyPatch.context() as patches, pytest.raises(TimeLimitExceeded):  # noqa: PT012
        patches.setattr(_Job, "wait", wait)
        call()


def test_interrupted_get_of_a_watch_loses_no_change(db):
    with db.watch("watched") as watch:
        db.put("watched", "first")
        interrupt_when_done(watch.get)
        db.put("watched", "second")

        assert watch.get().value == b"first"


@pytest.mark.parametrize("timeout", [None, 60])
def test_get_of_a_watch_waits_again_if_another_reader_takes_the_change(db, monkeypatch, timeout):
    def take_when_done(job):
        monkeypatch.undo()
        job.wait()
        assert watch.get().value == b"first"
        db.put("shared", "second")

    with db.watch("shared") as watch:
        db.put("shared", "first")
        monkeypatch.setattr(_Job, "wait", take_when_done)

        assert watch.get(timeout=timeout).value == b"second"


def test_interrupted_changed_of_a_mirror_keeps_the_notification(db):
    with db.mirror("mirrored") as mirror:
        db.put("mirrored", "value")
        interrupt_when_done(mirror.changed)

        assert mirror.changed(timeout=10)
        assert not mirror.changed(timeout=0.001)


def test_observe_continues_after_an_interruption_without_repeating_a_leader(db, monkeypatch):
    def interrupt(job):
        monkeypatch.undo()
        raise TimeLimitExceeded

    election = db.election("observed")
    with closing(election.observe()) as leaders:
        assert next(leaders) is None
        with election.campaign("first"):
            interrupt_when_done(lambda: next(leaders))
            assert next(leaders).value == b"first"
            monkeypatch.setattr(_Job, "wait", interrupt)
            with pytest.raises(TimeLimitExceeded):
                next(leaders)
        assert next(leaders) is None
    assert list(leaders) == []


@quick("db")
@pytest.mark.parametrize("make", [sync.open, lambda path: sync.LocalCluster(1, directory=path)], ids=["db", "cluster"])
@pytest.mark.usefixtures("small_segments")
def test_interrupted_entry_releases_the_directory(tmp_path, make):
    interrupt_when_done(make(tmp_path).__enter__)

    with make(tmp_path) as opened:
        db = opened if isinstance(opened, sync.Database) else opened.client()
        assert db.increment("count") == 1


def test_node_does_not_wait_for_a_reader_that_is_suspended_at_any_point_of_an_event_stream():
    def push_from_another_thread(frame, event, _):
        if frame.f_globals is vars(event_streams):
            pushed.append(Drained(True))
            node.submit(stream.push, pushed[-1:]).result(10)

    stream, pushed = event_streams.EventStream(1000), []
    with ThreadPoolExecutor(1) as node:
        previous = sys.getprofile()
        sys.setprofile(push_from_another_thread)
        try:
            first = next(stream)
        finally:
            sys.setprofile(previous)
    stream.close()

    assert len(pushed) > 5
    assert [first, *stream] == pushed


def test_signal_handler_can_make_a_call_before_the_interrupted_one_has_woken_the_loop(monkeypatch):
    def call_first(thread):
        monkeypatch.setattr(LoopThread, "_send_wake_byte", send)
        results.append(thread.call(asyncio.sleep(0, "inner")))
        send(thread)

    send, results = LoopThread._send_wake_byte, []
    monkeypatch.setattr(LoopThread, "_send_wake_byte", call_first)
    thread = LoopThread("idle")
    thread.start()

    results.append(thread.call(asyncio.sleep(0, "outer")))
    thread.stop()

    assert results == ["inner", "outer"]


def test_query_lock_that_was_never_released_delays_only_one_turn(db):
    db.node.query_lock.acquire()

    db.put("l", "v")

    assert not db.node.query_lock.locked()


def test_saved_exit_method_releases_no_slot_of_another_thread(db):
    slots = db.semaphore("slots", 2)
    acquire, release = slots.__enter__, slots.__exit__
    own = acquire()
    with ThreadPoolExecutor(1) as thread:
        other = thread.submit(acquire).result()
        thread.submit(release, None, None, None).result()

    assert own.is_valid
    release(None, None, None)
    assert not own.is_valid
    assert not other.is_valid
