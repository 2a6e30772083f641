"""A lone blocking query of an engine uses the caller's own socket, and behaves like one through the event loop."""

import os
import signal
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count

import pytest

from aegis_replication import sync
from aegis_replication._client.rpc import direct
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.errors import CommandFailed, DeadlineExceeded, NotYet
from tests.support.free_ports import free_ports
from tests.support.gated_queries import Gated
from tests.support.interruptions import DROPS_COROUTINES, Interrupted, interrupted_at, swallowed
from tests.support.variants import long
from tests.support.waiting import HUNG_SECONDS, start_all, until

pytestmark = pytest.mark.usefixtures("small_segments")


@pytest.fixture(autouse=True)
def early_channels(monkeypatch):
    monkeypatch.setattr(direct, "CALLS_BEFORE_CHANNEL", 1)
    monkeypatch.setattr(direct, "CALLS_BEFORE_CHANNEL_MAX", 1)
    monkeypatch.setattr(direct, "CALLS_AFTER_OVERLAP", 1)


@pytest.fixture(scope="module", params=["ShardedGated", *long("Gated")])
def url(request, tmp_path_factory):
    options = "--state-machine", f"{Gated.__module__}:{request.param}"
    with LocalProcesses(tmp_path_factory.mktemp("direct"), count=1, ports=free_ports(2), options=options) as cluster:
        cluster.start_and_wait()
        yield cluster.url


@pytest.fixture
def db(url):
    with sync.connect(url, timeout=HUNG_SECONDS) as db:
        yield db


def warm_up(db):
    """Query until that has bypassed the event loop, and return the link with the channel."""
    exchange = db._inner._exchange

    def is_direct():
        before = exchange._next_number
        db.query(Gated.node, "k")
        return exchange._next_number == before

    until("a query is direct", lambda: any(is_direct() for _ in range(20)))
    return next(link for link in exchange.links.all() if link.channels)


def runs_in(directory):
    return len([*directory.glob("*.run")])


@contextmanager
def overdue_query(db, directory, **options):
    """Yield the future of a direct query that its leader holds, once the event loop waits for it, and its link."""
    link, calls = warm_up(db), db._inner._exchange.calls
    (gate := directory / link.node).touch()
    with ThreadPoolExecutor() as pool:
        future = pool.submit(db.query, Gated.slow, "k", str(directory), **options)
        try:
            until("the loop waits", lambda: runs_in(directory) and (calls or future.done()))
            yield future, link
        finally:
            gate.unlink()


def test_slow_query_runs_once(db, tmp_path):
    with overdue_query(db, tmp_path) as (future, _):
        db.query(Gated.node, "k")  # a second attempt would precede this one

    assert (future.result(), runs_in(tmp_path)) == ("n1", 1)


def test_slow_query_is_sent_again_if_its_socket_breaks(db, tmp_path):
    channel = warm_up(db).channels[None]

    with overdue_query(db, tmp_path) as (future, _):
        channel._socket.shutdown(socket.SHUT_RDWR)
        until("it runs again", lambda: runs_in(tmp_path) == 2)

    assert future.result() == "n1"


@pytest.mark.long
def test_slow_query_ends_at_its_timeout_and_closes_its_socket(db, tmp_path):
    channel = warm_up(db).channels[None]

    with overdue_query(db, tmp_path, timeout=1.5) as (future, _):
        with pytest.raises(DeadlineExceeded, match=r"Gated\.slow: .* didn't respond: timed out"):
            future.result()

        until("the socket is closed", lambda: channel._socket.fileno() == -1)
        assert runs_in(tmp_path) == 1


def test_refused_query_raises_its_usual_error(db):
    warm_up(db)

    with pytest.raises(CommandFailed, match="Refused"):
        db.query(Gated.refuse, "k")


@pytest.mark.long
def test_query_waits_while_it_raises_not_yet(db):
    warm_up(db)
    with pytest.raises(NotYet):
        db.query(Gated.wait_for_row, "late", timeout=0.5)

    warm_up(db)
    with ThreadPoolExecutor() as pool:
        future = pool.submit(db.query, Gated.wait_for_row, "late")
        db.call(Gated.add, "late")

        assert future.result() == "late"


@pytest.mark.long
@DROPS_COROUTINES
def test_interrupt_at_any_point_leaves_no_reply_for_the_next_query(db):
    db.call(Gated.add, "next")
    for point in count():
        warm_up(db)
        with suppress(Interrupted), interrupted_at(point):
            db.query(Gated.node, "k")
            break

        assert db.query(Gated.wait_for_row, "next") == "next"
    assert point > 20


@pytest.mark.long
@DROPS_COROUTINES
@pytest.mark.parametrize("kind", [TimeoutError, KeyboardInterrupt])
def test_exception_of_a_signal_handler_reaches_the_caller_from_any_point(db, kind):
    assert not swallowed(lambda: db.query(Gated.node, "k"), kind, prepare=lambda: warm_up(db))


@pytest.mark.long
@pytest.mark.parametrize("fault", ["paused", "killed", "deposed"])
def test_slow_query_follows_a_new_leader(cluster_of, tmp_path, fault):
    cluster = cluster_of(options=("--state-machine", f"{Gated.__module__}:Gated"))
    start_all(cluster)
    with sync.connect(cluster.url, timeout=HUNG_SECONDS) as db, overdue_query(db, tmp_path) as (future, link):
        if fault == "deposed":
            with sync.connect(cluster.url, timeout=HUNG_SECONDS) as operator:
                operator.transfer_leader(min(cluster.nodes.keys() - {link.node}))
        else:
            os.kill(cluster.nodes[link.node].pid, signal.SIGSTOP if fault == "paused" else signal.SIGKILL)

        assert future.result() != link.node
