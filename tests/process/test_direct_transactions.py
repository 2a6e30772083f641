"""A lone blocking `transact` reads and commits on the caller's thread, with the outcomes that the event loop gives."""

import os
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import copy_context
from itertools import count
from math import inf
from typing import Any
from unittest.mock import patch

import pytest

from aegis_replication import sync
from aegis_replication._base.loop_thread import LoopThread
from aegis_replication._client.rpc import direct, leadership, timeouts
from aegis_replication._client.rpc.channel import SocketChannel
from aegis_replication._client.rpc.router import Router
from aegis_replication._client.transactions.attempt import Attempt
from aegis_replication._client.transactions.transaction import Transaction, attempt_of
from aegis_replication._core.protocol import wire
from aegis_replication._core.transactions.atomic_commit import TransactionState
from aegis_replication._tools.harness.processes import LocalProcesses, local_sharding
from aegis_replication.errors import (
    Conflict,
    DeadlineExceeded,
    InvalidArgument,
    NotAnInteger,
    OutcomeUnknown,
    TransactionEnded,
)
from tests.support.free_ports import free_ports
from tests.support.interruptions import DROPS_COROUTINES, Interrupted, interrupted_at, swallowed
from tests.support.variants import long
from tests.support.waiting import until

pytestmark = pytest.mark.usefixtures("small_segments")

HUNG_SECONDS = 60.0
A, B = "{t}a", "{t}b"  # in one shard


@pytest.fixture(scope="module", params=[None, 2], ids=["unsharded", "sharded"])
def url(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    directory, sharding = tmp_path_factory.mktemp("direct"), local_sharding(request.param, 1)
    with LocalProcesses(directory, count=1, ports=free_ports(2), sharding=sharding) as cluster:
        cluster.start_and_wait()
        yield cluster.url


@pytest.fixture
def db(url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[sync.Client]:
    """A client whose calls leave their channel neither for a late reply nor for the periodic refresh of addresses."""
    monkeypatch.setattr(direct, "CALLS_BEFORE_CHANNEL", 1)
    monkeypatch.setattr(direct, "CALLS_AFTER_OVERLAP", 3)
    monkeypatch.setattr(timeouts, "LEADER_TIMEOUT_MIN_SECONDS", HUNG_SECONDS)
    monkeypatch.setattr(timeouts, "LEADER_TIMEOUT_MAX_SECONDS", HUNG_SECONDS)
    monkeypatch.setattr(leadership, "ADDRESS_REFRESH_SECONDS", HUNG_SECONDS)
    with sync.connect(url, timeout=HUNG_SECONDS) as db:
        db.delete_range(prefix="{t}")
        warm_up(db)
        yield db


@contextmanager
def loop_calls() -> Iterator[list[object]]:
    """Collect the work that blocking calls pass to the event loop."""
    calls, call = list[object](), LoopThread.call
    with patch.object(LoopThread, "call", lambda *args, **more: (calls.append(args[1]), call(*args, **more))[1]):
        yield calls


def warm_up(db: sync.Client) -> None:
    """Run transactions until one needs no event loop."""

    def is_direct() -> bool:
        with loop_calls() as calls:
            db.transact(lambda tx: tx.increment("{t}warm"))
        return not calls

    until("a transaction is direct", lambda: any(is_direct() for _ in range(20)))


def after_commit_is_answered(monkeypatch: pytest.MonkeyPatch, action: Callable[[], Any]) -> None:
    """Call `action` in place of returning the reply to the next direct write."""

    def lose(channel: SocketChannel, kind: int, *request: Any) -> Any:
        if kind != wire.COMMAND:
            return ask(channel, kind, *request)
        with patch.object(SocketChannel, "_reply", lambda *args: (reply(*args), action(), None)[2]):
            monkeypatch.setattr(SocketChannel, "ask", ask)
            return ask(channel, kind, *request)

    ask, reply = SocketChannel.ask, SocketChannel._reply
    monkeypatch.setattr(SocketChannel, "ask", lose)


def in_thread(function: Callable[..., Any], *arguments: Any) -> Any:
    with ThreadPoolExecutor(1) as other:
        return other.submit(function, *arguments).result()


def test_direct_transactions_have_the_outcomes_of_those_on_the_loop(db, monkeypatch):
    records = db.collection("{t}records/", int)
    direct_works = [
        lambda tx: (tx.get(A), tx.put(A, "1"), tx.put(B, "x", ttl=600), tx.put(B, "2", ttl=600)),
        lambda tx: tx.get(A).value,
        lambda tx: [item.value for item in tx.get_many([A, B])],
        lambda tx: (tx.increment(A, ttl=600), tx.increment(B), tx.increment(B), tx.increment("{t}new", ttl=600)),
        lambda tx: (tx.cas(A, "no", expect="0"), tx.cas(A, "text", expect="2", ttl=600), tx.delete(B)),
        lambda tx: (records.within(tx).put("r", 1, ttl=600), records.within(tx).increment("r")),
        lambda tx: records.within(tx).take("r"),
    ]
    other_works = [
        lambda tx: tx.increment(A),
        lambda tx: tx.put(A, "", ttl=-1),
        lambda tx: (tx.put(A, "1", ttl=600), tx.put(A, "2"), tx.put(B, "3"), tx.put(B, "4", ttl=600)),
        lambda tx: (tx.delete(B), tx.increment(B, ttl=600), tx.increment(A), tx.put(A, "5")),
        lambda tx: (tx.put(B, "6"), tx.count(prefix=B), tx.increment(B)),
        lambda tx: (tx.put(A, "7"), tx.rollback()),
        lambda tx: (tx.put(A, "8"), in_thread(tx.increment, A), tx.increment(A)),
        lambda tx: [tx.put(key, "9") for key in (A, *map(str, range(8)))],
    ]

    def run(is_direct):
        db.delete_range(prefix="{t}")
        for work in direct_works + other_works:
            if is_direct:
                warm_up(db)
            with loop_calls() as calls:
                try:
                    result = db.transact(work)
                except (InvalidArgument, NotAnInteger) as error:
                    result = repr(error)
            assert (not calls) == (is_direct and work in direct_works) or work is other_works[-1]
            items = [item for item in db.scan(prefix="{t}") if item.key != b"{t}warm"]
            yield result, [(item.key, item.value, db.ttl(item.key) < inf) for item in items]

    outcomes = [*run(is_direct=True)]
    monkeypatch.setattr(LoopThread, "call_short", lambda thread, work: thread.call(work))

    assert outcomes == [*run(is_direct=False)]


def test_direct_commit_that_conflicts_runs_again_with_a_reservation(db, url):
    def work(tx):
        tickets.append(attempt_of(tx).ticket)
        total = tx.increment(A)
        if len(tickets) == 1:
            other.put(A, "10")
        return total

    tickets = []
    with sync.connect(url, timeout=HUNG_SECONDS) as other:
        assert db.transact(work) == 11

    assert [ticket is None for ticket in tickets] == [True, False]


def test_transaction_that_only_reads_confirms_its_direct_read(db, monkeypatch):
    kinds, ask = [], SocketChannel.ask
    monkeypatch.setattr(SocketChannel, "ask", lambda *args: (kinds.append(args[1]), ask(*args))[1])

    db.transact(lambda tx: tx.get(A))

    assert kinds == [wire.READ, wire.QUERY]


def test_commit_after_the_deadline_is_aborted(db):
    tx = db.transaction(timeout=HUNG_SECONDS)
    attempt_of(tx).deadline = 0.0

    with pytest.raises(DeadlineExceeded), tx:
        tx.put(A, "late")

    assert (tx.state, db.get(A)) == (TransactionState.ABORTED, None)


def test_commit_whose_reply_is_lost_is_applied_once(db, monkeypatch):
    lost = []
    after_commit_is_answered(monkeypatch, lambda: lost.append(True))

    assert db.transact(lambda tx: tx.increment(A)) == 1
    assert (lost, db.get(A).value) == ([True], b"1")


def test_direct_commit_with_an_unknown_outcome_settles(db, monkeypatch):
    def time_out(router, call, *attempt):
        call.may_have_applied = True
        call.on_unknown(call, error := OutcomeUnknown(call.what, "no reply"))
        db._inner._exchange.fail(call, error)

    after_commit_is_answered(monkeypatch, lambda: None)
    monkeypatch.setattr(Router, "take_over", time_out)

    with pytest.raises(OutcomeUnknown) as raised, db.transaction() as tx:
        tx.put(A, "1")

    assert tx.state is TransactionState.UNKNOWN
    assert raised.value.settle()


def test_conflict_from_a_signal_handler_does_not_repeat_a_commit(db, monkeypatch):
    def handler():
        raise Conflict(b"", "from a handler")

    runs = []
    after_commit_is_answered(monkeypatch, handler)

    with pytest.raises(Conflict, match="from a handler"):
        db.transact(lambda tx: (runs.append(tx), tx.increment(A)))

    assert [tx.state for tx in runs] == [TransactionState.UNKNOWN]
    assert db.get(A).value == b"1"


@DROPS_COROUTINES
@pytest.mark.filterwarnings("ignore:Exception ignored.*SocketChannel.close")  # interrupted as a finalizer
@pytest.mark.parametrize("loses_reply", [False, *long(True)])
@pytest.mark.long
def test_interrupt_at_any_point_leaves_a_truthful_state_and_a_usable_client(db, monkeypatch, loses_reply):
    def work(tx):
        attempts.append(attempt_of(tx))
        tx.get(A)
        tx.put(A, str(point), ttl=600)
        tx.put(B, str(point))

    states = set()
    for point in count():
        warm_up(db)
        attempts, has_returned = [], False
        with monkeypatch.context() as patches, suppress(Interrupted):
            if loses_reply:
                after_commit_is_answered(patches, lambda: None)
            with interrupted_at(point):
                copy_context().run(db.transact, work)
                has_returned = True
        state = attempts[0].state if attempts else TransactionState.PREPARING
        warm_up(db)  # its commits follow the interrupted one in their session

        a, b = (item is not None and item.value == b"%d" % point for item in db.get_many([A, B]))
        assert a == b, point
        assert state is TransactionState.UNKNOWN or a == (state is TransactionState.COMMITTED), point
        assert not a or db.ttl(A) < inf
        states.add(state)
        if has_returned:
            break
    assert {each.name for each in states} == {"PREPARING", "ABORTED", "UNKNOWN", "COMMITTED"}


@DROPS_COROUTINES
def test_interrupted_write_is_buffered_with_its_ttl_or_not_at_all(db):
    for point in count():
        has_returned = False
        with db.transaction() as tx:
            tx.put(A, "permanent")
            with suppress(Interrupted), interrupted_at(point):
                tx.put(B, str(point), ttl=600)
                tx.put(A, "expiring", ttl=600)
                has_returned = True

        assert (db.get(A).value == b"expiring") == (db.ttl(A) < inf)
        assert db.get(B) is None or db.ttl(B) < inf
        if has_returned:
            break
    assert point > 10


@pytest.mark.long
@DROPS_COROUTINES
def test_exception_of_a_signal_handler_leaves_transact_from_any_point(db):
    for work in (lambda tx: tx.increment(A, ttl=600), lambda tx: tx.get(A)):
        call = lambda work=work: copy_context().run(db.transact, work)  # noqa: E731
        assert not swallowed(call, TimeoutError, prepare=lambda: warm_up(db))


@pytest.mark.long
@pytest.mark.parametrize("rival", ["increment", *long("rollback", "commit")])
def test_call_of_another_thread_at_any_line_takes_effect_once_or_raises(db, rival):
    def trace(frame, *_):
        if frame.f_globals["__name__"] in (Attempt.__module__, Transaction.__module__) and next(lines) == point:
            with suppress(TransactionEnded):
                rivals.append(in_thread(getattr(tx, rival), *([A] if rival == "increment" else [])))
        return trace

    for point in count():
        db.put(A, "0")
        lines, rivals, own, previous = count(), [], 0, sys.gettrace()
        tx = db.transaction()
        attempt_of(tx).confirmation.is_deferred = True  # as in `transact`
        with suppress(TransactionEnded):
            try:
                with tx:
                    sys.settrace(trace)
                    tx.increment(A)
                    own = 1
            finally:
                sys.settrace(previous)

        expected = own + (len(rivals) if rival == "increment" else 0)
        assert int(db.get(A).value) == (expected if tx.state is TransactionState.COMMITTED else 0), point
        if next(lines) <= point:
            break
    assert point > 50


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_commits_only_its_own_transactions(db):
    child = None
    try:
        with db.transaction() as tx:
            tx.put(A, "parent")
            if child := os.fork():
                assert os.waitpid(child, 0)[1] == 0
                assert db.get(A) is None
        if not child:
            warm_up(db)
            os._exit(db.transact(lambda tx: tx.increment(B)) != 1)
    finally:
        if child == 0:
            os._exit(2)

    assert [item.value for item in db.get_many([A, B])] == [b"parent", b"1"]
