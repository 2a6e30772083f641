"""Tests of the HTTP port with malformed, slow, oversized and excess requests: errors, limits and fairness."""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest

from aegis_replication._server.http.answer import HttpResponse, json_response
from aegis_replication._server.http.port import HttpLimits, HttpPort
from tests.support import virtual_time
from tests.support.callers import Caller, get

LIMITS = HttpLimits(connections=3, surplus=1)


def broken(accept: str) -> HttpResponse:
    raise ValueError("a bug of ours")


@asynccontextmanager
async def client_port(*, listen: str = "127.0.0.1:0", limits: HttpLimits = LIMITS) -> AsyncIterator[HttpPort]:
    pages = {"/livez": lambda accept: json_response({"alive": True}), "/broken": broken}
    opened = HttpPort("n1", pages, listen=listen, limits=limits)
    opened.open()
    yield opened
    await opened.stop()


def run(test) -> None:
    """Run `test` in virtual time."""
    virtual_time.run(test())


def test_one_connection_serves_consecutive_requests() -> None:
    async def test() -> None:
        async with client_port() as opened:
            caller = Caller(opened)

            for _ in range(3):
                caller.send(get("/livez?verbose"))
                await caller.settle()
            caller.send(get("http://localhost/livez"))
            await caller.settle()

            assert [(status, body) for status, _, body in caller.answers()] == [(200, b'{\n  "alive": true\n}\n')] * 4
            assert not caller.is_closed
            assert opened.requests == {("/livez", 200): 4}

    run(test)


def test_head_has_the_headers_of_get_and_no_body() -> None:
    async def test() -> None:
        async with client_port() as opened:
            first, second = Caller(opened), Caller(opened)

            first.send(get("/livez", method="HEAD") + get("/nothing", method="HEAD") + get("/livez"))
            second.send(get("/livez"))
            await first.settle()

            answers = first.answers("HEAD", "HEAD", "GET")
            [(_, of_get, _)] = second.answers()
            assert [(status, bool(body)) for status, _, body in answers] == [(200, False), (404, False), (200, True)]
            assert {**answers[0][1], "date": ""} == {**of_get, "date": ""}

    run(test)


@pytest.mark.parametrize(
    ("sent", "status", "said"),
    [
        (get("/nothing"), 404, "the pages are /livez"),
        (get("/livez", method="DELETE"), 405, "use GET or HEAD"),
        (get("/livez", "Content-Length: 5", method="POST") + b"12345", 405, "use GET or HEAD"),
        (b"CONNECT localhost:22 HTTP/1.1\r\nHost: localhost\r\n\r\n", 405, "use GET or HEAD"),
        (get("/livez", "Content-Length: 999999999999"), 413, "must not have a body"),
        (get("/livez", "Transfer-Encoding: chunked") + b"FFFFFFFFFFFF\r\n", 413, "must not have a body"),
        (get("/livez", "Content-Length: 1", "Content-Length: 2"), 400, "not an HTTP/1.1 request"),
        (get("/livez", "Transfer-Encoding: gzip"), 501, "not an HTTP/1.1 request"),
        (b"GET /livez HTTP/1.1\r\n\r\n", 400, "Host"),
        (b"GET /livez HTTP/9\r\n\r\n", 400, "not an HTTP/1.1 request"),
        (b"\x16\x03\x01\x02\x00\x01\x00\r\n\r\n", 400, "not an HTTP/1.1 request"),
        (b"GET /a\x00b HTTP/1.1\r\nHost: x\r\n\r\n", 400, "not an HTTP/1.1 request"),
        (get("/livez", "X: " + "y" * 20_000), 431, "8192 bytes"),
        (b"G" * 20_000, 431, "8192 bytes"),
        (b"GET /" + b"x" * 20_000 + b" HTTP/1.1\r\n", 431, "8192 bytes"),
        (get("/livez", *[f"X{number}: y" for number in range(2_000)]), 431, "8192 bytes"),
        (get("/broken"), 500, "see the node's log"),
        (b"GET /livez HTTP/1.1\r\nHost: evil.example\r\n\r\n", 421, "only the local machine"),
        (b"GET /livez HTTP/1.1\r\nHost: evil.example:7482\r\n\r\n", 421, "only the local machine"),
        (b"GET /livez HTTP/1.1\r\nHost: 127.0.0.1.evil.example\r\n\r\n", 421, "only the local machine"),
    ],
)
def test_bad_request_gets_json_error_while_other_clients_are_served(sent: bytes, status: int, said: str) -> None:
    async def test() -> None:
        async with client_port() as opened:
            caller, other = Caller(opened), Caller(opened)

            caller.send(sent)
            await caller.settle()
            other.send(get("/livez"))
            await other.settle()

            answered, headers, body = caller.answer("CONNECT" if sent.startswith(b"CON") else "GET")
            assert (answered, headers["content-type"]) == (status, "application/json")
            assert said in body["error"]
            assert other.answer()[0] == 200

    run(test)


@pytest.mark.parametrize("host", ["localhost", "LOCALHOST:7482", "127.0.0.1:80", "[::1]:7482", "127.8.8.8"])
def test_loopback_port_accepts_local_host_headers(host: str) -> None:
    async def test() -> None:
        async with client_port() as opened:
            caller = Caller(opened)

            caller.send(f"GET /livez HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
            await caller.settle()

            assert caller.answer()[0] == 200

    run(test)


def test_public_port_accepts_any_host_header() -> None:
    async def test() -> None:
        async with client_port(listen="0.0.0.0:0") as opened:
            caller = Caller(opened)

            caller.send(b"GET /livez HTTP/1.1\r\nHost: n1.example\r\n\r\n")
            await caller.settle()

            assert caller.answer()[0] == 200

    run(test)


def test_trickled_headers_do_not_extend_the_header_timeout() -> None:
    async def test() -> None:
        async with client_port() as opened:
            caller, began = Caller(opened), asyncio.get_running_loop().time()

            for byte in get("/livez", "X: " + "y" * 100):
                caller.send(bytes([byte]))
                await asyncio.sleep(1.0)
                if caller.transport.is_ended:
                    break

            assert LIMITS.head_seconds <= asyncio.get_running_loop().time() - began <= LIMITS.head_seconds + 1
            assert caller.answer()[0] == 408
            assert opened.refused == {"late": 1}
            await caller.closed()

    run(test)


def test_silent_connection_is_closed_after_the_header_timeout() -> None:
    async def test() -> None:
        async with client_port() as opened:
            caller, began = Caller(opened), asyncio.get_running_loop().time()

            ended = await caller.closed()

            assert ended - began < LIMITS.head_seconds + 2
            assert not opened.connections

    run(test)


def test_keep_alive_connection_closes_silently_after_the_idle_timeout() -> None:
    async def test() -> None:
        async with client_port() as opened:
            caller = Caller(opened)

            caller.send(get("/livez"))
            await asyncio.sleep(LIMITS.idle_seconds - 1)
            caller.send(get("/livez"))
            await caller.settle()
            began = asyncio.get_running_loop().time()
            ended = await caller.closed()

            assert len(caller.answers()) == 2
            assert ended - began == pytest.approx(LIMITS.idle_seconds, abs=0.1)
            assert not opened.refused

    run(test)


def test_header_timeout_also_applies_to_the_second_request() -> None:
    async def test() -> None:
        async with client_port() as opened:
            caller = Caller(opened)

            caller.send(get("/livez"))
            await asyncio.sleep(20.0)
            caller.send(b"GET /livez")
            began = asyncio.get_running_loop().time()
            ended = await caller.closed()

            assert ended - began < LIMITS.head_seconds + 2
            assert [status for status, _, _ in caller.answers()] == [200, 408]

    run(test)


def test_client_that_never_reads_is_closed_after_the_write_timeout() -> None:
    async def test() -> None:
        async with client_port() as opened:
            caller, began = Caller(opened, takes=False), asyncio.get_running_loop().time()

            caller.send(get("/livez") * 20)
            ended = await caller.closed()

            assert ended - began == pytest.approx(LIMITS.write_seconds, abs=0.1)
            assert len(caller.answers()) == 1  # nothing is made that nobody takes
            assert opened.refused == {"stalled": 1}

    run(test)


def test_half_closed_connection_still_gets_its_response() -> None:
    async def test() -> None:
        async with client_port() as opened:
            caller = Caller(opened)

            caller.send(get("/livez"))
            caller.leave()
            await caller.closed()

            assert caller.answer()[0] == 200
            assert not opened.refused

    run(test)


@pytest.mark.long
def test_port_sends_at_most_one_response_per_loop_iteration() -> None:
    """The node keeps running, however many requests arrive in one read and from however many clients."""

    async def test() -> None:
        async with client_port() as opened:
            callers = [Caller(opened) for _ in range(3)]
            turns, most = 0, 0

            for caller in callers:
                caller.send(get("/livez") * 50)
            while sum(opened.requests.values()) < 150:
                before = sum(opened.requests.values())
                await asyncio.sleep(0)
                turns, most = turns + 1, max(most, sum(opened.requests.values()) - before)

            assert most == 1
            assert [len(caller.answers()) for caller in callers] == [50] * 3

    run(test)


def test_connections_over_the_limit_get_an_error_or_are_closed() -> None:
    async def test() -> None:
        async with client_port() as opened:
            held = [Caller(opened) for _ in range(LIMITS.connections)]
            surplus, more = Caller(opened), Caller(opened)

            await surplus.settle()
            status, headers, body = surplus.answer()
            held[0].send(get("/livez"))
            await held[0].settle()

            assert (status, headers["retry-after"], headers["connection"]) == (503, "5", "close")
            assert "n1 has reached its limit of 3 connections" in body["error"]
            assert more.is_closed
            assert not more.answers()
            assert held[0].answer()[0] == 200
            await surplus.closed()
            held[1].leave()
            await held[1].closed()
            late = Caller(opened)
            late.send(get("/livez"))
            await late.settle()
            assert late.answer()[0] == 200

    run(test)


def test_flood_of_malformed_requests_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)

    async def test() -> None:
        async with client_port(limits=HttpLimits(connections=100, connections_per_address=100)) as opened:
            callers = [Caller(opened) for _ in range(50)]

            for caller in callers:
                caller.send(b"role=leader\x1b[2J nonsense\r\n\r\n")
            for caller in callers:
                await caller.settle()

            assert opened.refused == {"garbage": 50}

    run(test)
    assert len(caplog.records) == 1
    assert caplog.records[0].getMessage().startswith("node=n1 port=http: closed 10.0.0.9: ")


def test_stop_closes_all_connections() -> None:
    async def test() -> None:
        async with client_port() as opened:
            callers = [Caller(opened) for _ in range(3)]
            callers[0].send(b"GET /liv")
            await callers[0].settle()

            await opened.stop()

            assert all(caller.is_closed for caller in callers)
            assert not opened.connections

    run(test)


def test_stop_closes_connections_that_arrive_just_before_and_after_it() -> None:
    async def test() -> None:
        async with client_port() as opened:
            before = Caller(opened)  # its task hasn't begun
            await opened.stop()
            after = Caller(opened)  # the event loop had accepted it before

            assert (before.is_closed, after.is_closed) == (True, True)
            assert not opened.connections

    run(test)


def test_connections_are_limited_per_client_address() -> None:
    async def test() -> None:
        async with client_port(limits=HttpLimits()) as opened:
            callers = [Caller(opened) for _ in range(opened.limits.connections)]

            await callers[-1].settle()

            assert len(opened.connections) < opened.limits.connections
            assert "32 connections from your address" in callers[32].answer()[2]["error"]

    run(test)


def test_token_in_a_malformed_header_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)

    async def test() -> None:
        async with client_port() as opened:
            caller = Caller(opened)
            caller.send(get("/livez", "Authorization: Bearer secret\r"))  # from a file with the line ends of Windows
            await caller.settle()

    run(test)
    assert "not an HTTP/1.1" in caplog.text
    assert "secret" not in caplog.text


@pytest.mark.parametrize("headers", [(), ("Authorization: Bearer guess",)])
def test_probe_counts_as_failed_login_only_with_a_wrong_token(headers: tuple[str, ...]) -> None:
    guard = Mock(identify=lambda *_: None, note_stranger=Mock(return_value=0.0))

    async def test() -> None:
        async with client_port() as opened:
            opened.guard = lambda: guard
            caller = Caller(opened)
            caller.send(get("/livez", *headers))
            await caller.settle()

            assert caller.answer()[0] == 200

    run(test)
    assert guard.note_stranger.call_count == len(headers)
