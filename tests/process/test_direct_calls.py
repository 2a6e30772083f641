"""A lone blocking call uses the caller's own socket, and keeps every guarantee of a call through the event loop."""

import os
import signal
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from typing import Any

import pytest

from aegis_replication import sync
from aegis_replication._client.rpc import direct, leadership, timeouts
from aegis_replication._client.rpc.channel import SocketChannel
from aegis_replication._client.rpc.link import Link
from aegis_replication._client.rpc.writer import Writer
from aegis_replication._tools.harness.processes import LocalProcesses, local_sharding
from aegis_replication.errors import NotAnInteger, OutcomeUnknown, PermissionDenied, Unavailable
from tests.support.free_ports import free_ports
from tests.support.interruptions import DROPS_COROUTINES, Interrupted, interrupted_at, swallowed
from tests.support.variants import long
from tests.support.waiting import start_all, until

pytestmark = pytest.mark.usefixtures("small_segments")

HUNG_SECONDS = 60.0


@pytest.fixture(autouse=True)
def early_channels(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(direct, "CALLS_BEFORE_CHANNEL", 1)
    monkeypatch.setattr(direct, "CALLS_AFTER_OVERLAP", 3)


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with LocalProcesses(tmp_path_factory.mktemp("direct"), count=1, ports=free_ports(2)) as cluster:
        cluster.start_and_wait()
        yield cluster.url


@pytest.fixture
def db(url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[sync.Client]:
    """A client whose calls leave their channel neither for a late reply nor for the periodic refresh of addresses."""
    monkeypatch.setattr(timeouts, "LEADER_TIMEOUT_MIN_SECONDS", HUNG_SECONDS)
    monkeypatch.setattr(timeouts, "LEADER_TIMEOUT_MAX_SECONDS", HUNG_SECONDS)
    monkeypatch.setattr(leadership, "ADDRESS_REFRESH_SECONDS", HUNG_SECONDS)
    with sync.connect(url, timeout=HUNG_SECONDS) as db:
        db.delete("n")
        yield db


def is_direct(db: sync.Client, call: Callable[[], Any]) -> bool:
    """Make a call, and return whether it has bypassed the event loop."""
    before = db._inner._exchange._next_number
    call()
    return db._inner._exchange._next_number == before


def warm_up(db: sync.Client, key: str = "warm") -> Link:
    """Write `key` until a write is direct, and return a link with a channel."""
    until("a write is direct", lambda: any(is_direct(db, lambda: db.put(key, "")) for _ in range(20)))
    return next(link for link in db._inner._exchange.links.all() if link.channels)


def socket_of(link: Link) -> socket.socket:
    return link.channels[None]._socket


def after_next_send(monkeypatch: pytest.MonkeyPatch, action: Callable[[], Any]) -> None:
    """Call `action` when the next direct request has been answered, and lose that reply."""

    def lose(channel: SocketChannel, deadline: float) -> None:
        monkeypatch.setattr(SocketChannel, "_reply", reply)
        channel._reply(deadline)
        action()

    reply = SocketChannel._reply
    monkeypatch.setattr(SocketChannel, "_reply", lose)


@pytest.mark.long
def test_short_program_opens_no_second_connection(url, monkeypatch):
    monkeypatch.setattr(direct, "CALLS_BEFORE_CHANNEL", 8)

    with sync.connect(url, timeout=HUNG_SECONDS) as db:
        for _ in range(7):
            db.get("n")

        assert not any(link.channels for link in db._inner._exchange.links.all())
        assert warm_up(db).channels


@pytest.mark.parametrize("has_mutant", [False, True])
def test_write_whose_reply_is_lost_is_applied_once(db, monkeypatch, has_mutant):
    def resume_under_a_new_sequence(writer, command, body, session, timeout, name):
        session.skip_sequence()
        call = resume(writer, command, body, session, timeout, name)
        call.encode_again()
        return call

    resume = Writer.resume
    if has_mutant:
        monkeypatch.setattr(Writer, "resume", resume_under_a_new_sequence)
    warm_up(db)
    after_next_send(monkeypatch, lambda: None)

    assert db.increment("n") == (2 if has_mutant else 1)


@DROPS_COROUTINES
def test_interrupt_at_any_point_leaves_no_reply_or_sequence_for_the_next_call(db):
    for point in count():
        link = warm_up(db)
        assert len(link.channels) == 1
        with suppress(Interrupted), interrupted_at(point):
            db.put("interrupted", "")
            db.get("interrupted")
            break

        assert db.increment("n") == point + 1
        assert db.get("n").value == b"%d" % (point + 1)
    assert point > 40


@pytest.mark.long
@DROPS_COROUTINES
@pytest.mark.parametrize("kind", [TimeoutError, *long(ValueError, RuntimeError)])
def test_exception_of_a_signal_handler_reaches_the_caller_from_any_point(db, kind):
    for call in (lambda: db.put("k", ""), lambda: db.get("k")):
        assert not swallowed(call, kind, prepare=lambda: warm_up(db))


@pytest.mark.long
@DROPS_COROUTINES
def test_exception_of_a_signal_handler_reaches_a_caller_that_opens_a_channel(db):
    assert not swallowed(lambda: db.put("k", ""), TimeoutError, prepare=lambda: warm_up(db).close_channel())


def test_request_that_the_socket_takes_in_parts_arrives_whole(db, monkeypatch):
    def send_a_little(held, data):
        if next(turns) % 2:
            raise BlockingIOError
        return send(held, data[:1000])

    held, send, turns = socket_of(warm_up(db)), socket.socket.send, count()
    monkeypatch.setattr(socket.socket, "send", lambda each, data: (send_a_little if each is held else send)(each, data))

    until("a write is direct", lambda: is_direct(db, lambda: db.put("large", "v" * 20_000)))

    assert db.get("large").value == b"v" * 20_000


def test_refusal_raises_its_usual_error_and_keeps_the_channel(db):
    link = warm_up(db)
    held = socket_of(link)

    with pytest.raises(NotAnInteger):
        db.increment("warm")

    assert socket_of(warm_up(db)) is held


def test_write_under_an_expired_session_opens_a_new_one(db):
    warm_up(db)
    writer = db._inner._dispatcher.unsharded.direct_writer
    expired = writer.session
    expired.id = expired.id[::-1]  # the node knows no such session

    totals = [db.increment("n", timeout=10) for _ in range(10)]

    assert totals == list(range(1, 11))
    assert writer.session is not expired


def test_socket_that_was_closed_while_idle_is_replaced(db):
    socket_of(warm_up(db)).shutdown(socket.SHUT_RDWR)

    assert db.increment("n") == 1
    until("a read is direct", lambda: is_direct(db, lambda: db.get("n")))


def test_idle_channel_is_closed_after_its_lifetime(db, monkeypatch):
    monkeypatch.setattr(direct, "CHANNEL_SECONDS", 0.2)
    opened, begin = [], SocketChannel.__init__
    monkeypatch.setattr(SocketChannel, "__init__", lambda *args: (begin(*args), opened.append(args[0]))[0])

    until("a channel is opened", lambda: db.get("n") or opened)

    until("it is closed", lambda: opened[0]._socket.fileno() == -1)


def test_close_during_a_direct_write_raises_outcome_unknown_and_closes_the_socket(db, monkeypatch):
    held = socket_of(warm_up(db))
    after_next_send(monkeypatch, db.close)

    with pytest.raises(OutcomeUnknown, match="closed"):
        until("a write is direct", lambda: not db.increment("n"))

    assert held.fileno() == -1


def test_close_closes_the_idle_socket(db):
    held = socket_of(warm_up(db))

    db.close()

    assert held.fileno() == -1
    with pytest.raises(Unavailable, match="closed"):
        db.get("n")


def test_calls_go_through_the_loop_for_a_while_after_two_have_overlapped(db, monkeypatch):
    def reply_after_another_call(channel, deadline):
        monkeypatch.setattr(SocketChannel, "_reply", reply)
        with ThreadPoolExecutor(1) as other:
            other.submit(db.get, "n").result()
        return reply(channel, deadline)

    warm_up(db)
    reply = SocketChannel._reply
    monkeypatch.setattr(SocketChannel, "_reply", reply_after_another_call)
    until("a get is direct", lambda: db.get("n") or SocketChannel._reply is reply)

    assert not any(is_direct(db, lambda: db.get("n")) for _ in range(direct.CALLS_AFTER_OVERLAP))
    warm_up(db)


def test_threads_see_each_increment_once_and_share_one_channel(db):
    def work(_):
        totals = []
        for _ in range(100):
            totals.append(db.increment("n"))
            assert int(db.get("n").value) >= totals[-1]
        return totals

    link = warm_up(db)
    with ThreadPoolExecutor(3) as pool:
        totals = [total for part in pool.map(work, range(3)) for total in part]

    assert sorted(totals) == list(range(1, 301))
    assert len(link.channels) <= 1


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_uses_neither_the_socket_nor_the_session_of_its_parent(db):
    held = socket_of(warm_up(db))

    if not (child := os.fork()):
        try:
            os._exit(socket_of(warm_up(db)) is held or db.increment("n") != 1)
        finally:
            os._exit(2)

    assert os.waitpid(child, 0)[1] == 0
    assert db.increment("n") == 2


def test_channel_over_tls_follows_a_change_of_the_token(cluster_of):
    cluster = cluster_of(count=1, tls=True)
    cluster.start_and_wait()
    with sync.connect(cluster.url, tls=cluster.tls, timeout=HUNG_SECONDS) as db:
        warm_up(db)
        db.add_user("root", role="admin")
        reader = db.add_user("reader", role="read")
        until("a read is direct", lambda: is_direct(db, lambda: db.get("warm")))

        db._thread.call_function(db._inner._log_in, reader)

        with pytest.raises(PermissionDenied, match="reader"):
            db.put("warm", "")


@pytest.mark.parametrize("shards", [None, pytest.param(4, marks=pytest.mark.long)])
def test_direct_calls_leave_a_paused_leader(cluster_of, shards):
    cluster = cluster_of(sharding=local_sharding(shards, 3))
    if shards:
        cluster.start_and_wait()
    else:
        start_all(cluster)
    with sync.connect(cluster.url, timeout=HUNG_SECONDS) as db:
        leader = cluster.nodes[warm_up(db, "{n}warm").node]

        os.kill(leader.pid, signal.SIGSTOP)

        assert [db.increment("{n}") for _ in range(20)] == list(range(1, 21))
        warm_up(db, "{n}warm")
        assert db.get("{n}").value == b"20"
