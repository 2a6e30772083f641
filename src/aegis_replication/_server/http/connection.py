"""One HTTP connection: requests are answered in order, within limits of bytes and time."""

import asyncio
import logging
from collections import Counter
from contextlib import suppress
from email.utils import formatdate
from typing import Final, Protocol

import h11
import msgspec

from aegis_replication._server.http.answer import HttpResponse, Request, error
from aegis_replication.transport.reporting import Reporter
from aegis_replication.transport.sockets import as_transport, remote_address
from aegis_replication.transport.tls_layer import certified_of, is_encrypted, subject_error_of

_READ_BYTES: Final = 4096
# A connection that is closed before all bytes of the caller were read loses its last answer.
_LINGER_SECONDS: Final = 1.0
_LINGER_READS: Final = 16


class HttpLimits(msgspec.Struct, frozen=True):
    """Resource limits per HTTP caller and per port."""

    connections: int = 64
    connections_per_address: int = 32  # so that one machine can't keep probes and monitors out
    surplus: int = 16  # excess callers that get a refusal at a time; the rest are closed silently
    head_bytes: int = 8192  # of a request line and its headers
    head_seconds: float = 5.0  # from a connection's beginning, or a request's first byte, to the end of its head
    idle_seconds: float = 75.0  # between two requests; a monitor that asks once a minute keeps its connection
    write_seconds: float = 10.0  # for a caller to take an answer


class Port(Protocol):
    """The interface of the accepting port, as used by a connection."""

    report: Reporter
    connections: set["HttpConnection"]
    refused: Counter[str]

    @property
    def limits(self) -> HttpLimits:
        """The port's resource limits."""

    async def answer(self, request: Request) -> HttpResponse:
        """Return the answer to a request."""


class HttpConnection:
    """One caller. `start` begins a task that runs until the connection is closed."""

    __slots__ = ("_h11", "_is_head_request", "_port", "_reader", "_writer", "remote", "task")

    task: asyncio.Task[None]

    def __init__(self, port: Port, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._port, self._reader, self._writer = port, reader, writer
        self._h11 = h11.Connection(h11.SERVER, max_incomplete_event_size=port.limits.head_bytes)
        self._is_head_request = False  # a HEAD request
        self.remote = remote_address(as_transport(writer.transport))
        writer.transport.set_write_buffer_limits(high=0)  # so `drain` returns when the system has all bytes

    def start(self, refusal: HttpResponse | None) -> None:
        """Answer requests, or send `refusal` and close."""
        self.task = asyncio.get_running_loop().create_task(self._run(refusal))

    async def _run(self, refusal: HttpResponse | None) -> None:
        """Serve the caller, or turn it away, and close the connection."""
        try:
            await (self._serve() if refusal is None else self._send_final_response(refusal))
        except (OSError, TimeoutError):
            pass  # the caller has left, or takes no answer, which was counted already
        finally:
            self._port.connections.discard(self)
            self._writer.transport.abort()

    async def _serve(self) -> None:
        """Answer requests until the caller leaves or breaks a limit."""
        limits, is_first = self._port.limits, True
        while True:
            try:
                request = await self._next_request(limits.head_seconds if is_first else limits.idle_seconds)
            except TimeoutError:
                if is_first or self._has_partial_request:
                    self._record_refusal("late", f"the request headers didn't arrive within {limits.head_seconds:g} s")
                    await self._send_final_response(
                        error(408, f"send the request line and headers within {limits.head_seconds:g} s")
                    )
                return
            except h11.RemoteProtocolError as malformed:
                # h11's text quotes the line, which may hold a token.
                self._record_refusal("garbage", "not an HTTP/1.1 request")
                await self._send_final_response(self._bad_request_response(malformed))
                return
            if request is None:
                return
            await self._send(await self._port.answer(request))
            if self._h11.our_state is not h11.DONE or self._h11.their_state is not h11.DONE:
                await self._linger()
                return
            self._h11.start_next_cycle()
            is_first = self._is_head_request = False

    @property
    def _has_partial_request(self) -> bool:
        """Whether a request has begun that isn't complete."""
        return bool(self._h11.trailing_data[0])

    async def _next_request(self, timeout_seconds: float) -> Request | None:
        """Return the next request as soon as its head is complete; None when the caller has left.

        The caller has `timeout_seconds` until the first byte, and `head_seconds` from then on. Raises TimeoutError
        when it takes longer.
        """
        until = asyncio.get_running_loop().time() + timeout_seconds
        had_begun = False
        while True:
            event = self._h11.next_event()
            if isinstance(event, h11.Request):
                return self._read_head(event)
            if event is not h11.NEED_DATA:
                return None
            if self._has_partial_request and not had_begun:
                had_begun = True
                until = min(until, asyncio.get_running_loop().time() + self._port.limits.head_seconds)
            async with asyncio.timeout_at(until):
                data = await self._reader.read(_READ_BYTES)
            self._h11.receive_data(data)
            if not data and not self._has_partial_request:
                return None

    def _read_head(self, event: h11.Request) -> Request:
        """Return the request whose head h11 has parsed."""
        headers = {name: value.decode("latin-1") for name, value in event.headers}
        has_body = headers.get(b"content-length", "0") != "0" or b"transfer-encoding" in headers
        if not has_body:
            self._h11.next_event()  # the end of the request
        self._is_head_request = event.method == b"HEAD"
        target = event.target.decode("latin-1")
        if "://" in target:  # an absolute URL, as sent to proxies
            target = "/" + target.partition("://")[2].partition("/")[2]
        path, _, query = target.partition("?")
        scheme, _, token = headers.get(b"authorization", "").partition(" ")
        return Request(
            event.method.decode("latin-1"),
            path,
            query,
            headers.get(b"host", ""),
            headers.get(b"accept", ""),
            has_body,
            is_encrypted(self._writer.transport),
            certified_of(self._writer.transport),
            self.remote,
            token.strip().encode() if scheme.lower() == "bearer" else b"",
            subject_error_of(self._writer.transport),
        )

    def _bad_request_response(self, malformed: h11.RemoteProtocolError) -> HttpResponse:
        """Return an answer that tells the caller why its bytes are no request."""
        status = malformed.error_status_hint
        if status == 431:
            return error(431, f"the request line and headers must not exceed {self._port.limits.head_bytes} bytes")
        return error(status, f"not an HTTP/1.1 request: {malformed}")

    def _record_refusal(self, reason: str, text: str) -> None:
        """Count and log a connection that is about to be closed."""
        self._port.refused[reason] += 1
        self._port.report.log_rate_limited(reason, f"closed {self.remote}: {text}", logging.INFO)

    async def _send_final_response(self, answer: HttpResponse) -> None:
        """Send a last answer, if one can still be sent."""
        if self._h11.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            await self._send(answer)
            await self._linger()

    async def _send(self, answer: HttpResponse) -> None:
        """Send an answer. Raises TimeoutError when the caller doesn't take it, and OSError when it has left."""
        headers = [
            ("Date", formatdate(usegmt=True)),
            ("Content-Type", answer.content_type),
            ("Content-Length", str(len(answer.body))),
            ("Cache-Control", "no-store"),
            ("X-Content-Type-Options", "nosniff"),
            *answer.headers,
        ]
        if self._h11.their_state is not h11.DONE:  # what the caller still sends isn't read
            headers.append(("Connection", "close"))
        response = h11.Response(status_code=answer.status, headers=headers)
        packets = [self._h11.send(response)]
        if not self._is_head_request:
            packets.append(self._h11.send(h11.Data(data=answer.body)))
        packets.append(self._h11.send(h11.EndOfMessage()))
        if self._writer.transport.is_closing():  # uvloop raises RuntimeError for a write to a closed one
            raise ConnectionResetError("the client disconnected before the response")
        self._writer.write(b"".join(packets))
        try:
            async with asyncio.timeout(self._port.limits.write_seconds):
                await self._writer.drain()
        except TimeoutError:
            self._record_refusal("stalled", "the client doesn't read responses")
            raise

    async def _linger(self) -> None:
        """Stop sending, and read briefly until the caller closes, so that the last response is not lost."""
        if self._writer.can_write_eof():
            self._writer.write_eof()
        with suppress(TimeoutError):
            async with asyncio.timeout(_LINGER_SECONDS):
                for _ in range(_LINGER_READS):
                    if not await self._reader.read(_READ_BYTES):
                        return
