"""A node's port for HTTP: it limits connections, and makes at most one answer in a turn of the event loop."""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from email.utils import formatdate
from typing import Any, Final

import h11
import msgspec
from msgspec.structs import replace

from aegis_replication._base.forks import close_transport_on_fork
from aegis_replication._base.ids import NodeId
from aegis_replication._core.auth.rules import digest_of
from aegis_replication._server.http.answer import HttpResponse, Page, Request, error
from aegis_replication._server.node.guard import Guard
from aegis_replication.transport.addresses import Address, is_loopback, parse_address
from aegis_replication.transport.base import Origin
from aegis_replication.transport.listening import Port, listen
from aegis_replication.transport.reporting import Reporter
from aegis_replication.transport.sockets import as_transport, remote_address
from aegis_replication.transport.tls import Credentials
from aegis_replication.transport.tls_layer import certified_of, is_encrypted, subject_error_of, with_tls

log = logging.getLogger("aegis.node")


_NO_PAGES: Final[Mapping[str, Page]] = {}
_TLS_REQUIRED: Final = error(400, "this port requires TLS: use https://")
_NO_CERTIFICATE: Final = error(403, "this page requires a certificate: present one created by `aegis cert client`")
_LOGIN_REQUIRED: Final = error(401, "present a user's token or certificate", ("WWW-Authenticate", "Bearer"))
_PROBE_PATHS: Final = ("/livez", "/readyz")  # orchestrators ask for these, and can't show a certificate
_SIGN_IN_PATH: Final = "/ui"  # holds no data, and asks a browser's user for a token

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


_LIMITS: Final = HttpLimits()


class HttpPort:
    """A node's port for HTTP: `pages` by path, for GET and HEAD.

    While the port listens on loopback, it answers only requests for this machine's own names. Otherwise a page in a
    browser could have its own name point to this machine, and read the answers.
    """

    def __init__(
        self,
        node: NodeId,
        pages: Mapping[str, Page] = _NO_PAGES,
        *,
        listen: str,
        limits: HttpLimits = _LIMITS,
        setting: str = "http",
        credentials: Credentials | None = None,
    ) -> None:
        """`setting` names the setting that holds `listen`, for errors."""
        self.node, self.pages, self.limits = node, pages, limits
        self._setting_name = setting
        self.credentials = credentials
        self.guard: Callable[[], Guard | None] = lambda: None  # None until there is a node to tell about
        self.background_job: Callable[[], Coroutine[Any, Any, None]] | None = None  # runs while the port listens
        self.address = listen  # the bound address, once started
        self.connections: set[HttpConnection] = set()
        self.requests: Counter[tuple[str, int]] = Counter()  # by path ("other" if there is no such page) and status
        self.refused: Counter[str] = Counter()  # by reason: refused, garbage, late, stalled, surplus
        self._failed_paths: set[str] = set()  # the paths of pages whose failure was logged
        self.report: Reporter
        self._is_loopback = is_loopback(parse_address(listen, what=setting, any_port=True))
        self._port: Port | None = None
        self._is_open = False
        self._tasks: list[asyncio.Task[None]] = []
        self._response_lock: asyncio.Lock

    async def start(self) -> None:
        """Listen. Raises ConfigError when this node can't listen at its address."""
        self.open()
        accept = with_tls(self.accept, self.credentials, self._on_tls_refused, port="http")
        self._port = await listen(accept, self.address, what=self._setting_name, backlog=128)
        self.address = self._port.address
        if self.background_job is not None:
            self._tasks = [asyncio.create_task(self.background_job())]

    def open(self) -> None:
        """Prepare to answer on the running event loop. `start` does this too."""
        self.report = Reporter(f"node={self.node} port=http", asyncio.get_running_loop().time)
        self._response_lock = asyncio.Lock()
        self._is_open = True

    async def stop(self) -> None:
        """Close everything at once. Callers lose nothing but an answer."""
        self._is_open = False
        if self._port is not None:
            self._port.close()
            self._port = None
        tasks = [*self._tasks, *(connection.task for connection in self.connections)]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def accept(self) -> asyncio.Protocol:
        """Return the protocol for a new connection."""
        reader = asyncio.StreamReader(limit=self.limits.head_bytes)
        return asyncio.StreamReaderProtocol(reader, self._on_connected)

    def _on_connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve a new connection, or turn it away if there are too many in all, or from its address."""
        if not self._is_open:  # the event loop had accepted it before `stop`
            writer.transport.abort()
            return
        close_transport_on_fork(writer.transport)
        connection = HttpConnection(self, reader, writer)
        alike = sum(each.remote == connection.remote for each in self.connections)
        limits = self.limits
        surplus, limit = max(
            (len(self.connections) - limits.connections, f"{limits.connections} connections"),
            (alike - limits.connections_per_address, f"{limits.connections_per_address} connections from your address"),
        )
        refusal = None
        if surplus >= 0:
            self.refused["surplus"] += 1
            self.report.log_if_changed("surplus", f"rejected {connection.remote}: {len(self.connections)} connections")
            reason = f"{self.node} has reached its limit of {limit}: close some, or try again later"
            refusal = error(503, reason, ("Retry-After", "5"))
        if surplus >= limits.surplus:
            writer.transport.abort()
            return
        self.connections.add(connection)
        connection.start(refusal)

    def _on_tls_refused(self, text: str) -> None:
        """Count and log a caller that is refused for its TLS or its certificate."""
        self.refused["refused"] += 1
        self.report.log_if_changed("stranger", text)

    async def answer(self, request: Request) -> HttpResponse:
        """Return the answer to a request. Each is made in a turn of the event loop of its own."""
        async with self._response_lock:
            await asyncio.sleep(0)
        answer, delay_seconds = await self._answer(request)  # begins in the same turn
        if delay_seconds:
            await asyncio.sleep(delay_seconds)
        self.requests[request.path if request.path in self.pages else "other", answer.status] += 1
        return answer

    async def _answer(self, request: Request) -> tuple[HttpResponse, float]:
        """Return as much of the answer as the caller may see, and for how many seconds it has to wait.

        An unauthenticated probe gets the status alone. That shows whether a token is valid, so a wrong one is a
        failure.
        """
        guard, origin = self.guard(), Origin(request.address, request.certified, request.subject_error)
        is_probe, delay_seconds = request.path in _PROBE_PATHS, 0.0
        digest = request.token and digest_of(request.token)
        if self.credentials and self.credentials.client_refusal(request.certified, is_encrypted=request.is_encrypted):
            if not request.is_encrypted:
                return _TLS_REQUIRED, 0.0
            if not is_probe:
                return error(403, request.subject_error) if request.subject_error else _NO_CERTIFICATE, 0.0
        elif guard is None:
            return await self._find_page(request), 0.0
        elif (rights := guard.identify(origin, digest)) is not None:
            return await self._find_page(replace(request, may_read_all=rights.read.has(b""))), 0.0
        elif digest or not is_probe:
            delay_seconds = guard.note_stranger(origin, digest)
        return await self._answer_unauthenticated(request), delay_seconds

    async def _answer_unauthenticated(self, request: Request) -> HttpResponse:
        """Return a probe's status code without its body, or 401 for any other page."""
        if request.path in _PROBE_PATHS:
            return HttpResponse((await self._find_page(request)).status, b"{}\n")
        if request.path == _SIGN_IN_PATH and (page := await self._find_page(request)).status == 200:
            return replace(page, status=_LOGIN_REQUIRED.status, headers=page.headers + _LOGIN_REQUIRED.headers)
        return _LOGIN_REQUIRED

    async def _find_page(self, request: Request) -> HttpResponse:
        """Return the page that is asked for, or why there is none."""
        if request.method not in ("GET", "HEAD"):
            return error(405, "all pages are read-only: use GET or HEAD", ("Allow", "GET, HEAD"))
        if request.has_body:
            return error(413, "a request must not have a body")
        if self._is_loopback and not _is_local_host_header(request.host):
            return error(421, "this port serves only the local machine: use localhost or its IP address as the host")
        page = self.pages.get(request.path)
        if page is None:
            return error(404, f"no such page; the pages are {', '.join(self.pages)}")
        try:
            answer = page(request)
            return answer if isinstance(answer, HttpResponse) else await answer
        except Exception:  # a bug in a page must not end the node
            if request.path not in self._failed_paths:  # one log line is enough to find the bug
                self._failed_paths.add(request.path)
                log.exception("node=%s port=http: the page %s failed", self.node, request.path)
            return error(500, "this page failed: see the node's log")


def _is_local_host_header(host: str) -> bool:
    """Return whether the header Host names this machine, or is missing, as clients of HTTP/1.0 may leave it out."""
    name, colon, port = host.rpartition(":")
    if not colon or not port.isdigit():
        name = host
    if name.startswith("[") and name.endswith("]"):
        name = name[1:-1]
    return not name or is_loopback(Address(name.lower(), 0))


class HttpConnection:
    """One caller, whose requests are answered in order, within limits of bytes and time. `start` begins its task."""

    __slots__ = ("_h11", "_is_head_request", "_port", "_reader", "_writer", "remote", "task")

    task: asyncio.Task[None]

    def __init__(self, port: HttpPort, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._port, self._reader, self._writer = port, reader, writer
        self._h11 = h11.Connection(h11.SERVER, max_incomplete_event_size=port.limits.head_bytes)
        self._is_head_request = False  # a HEAD request
        self.remote = remote_address(as_transport(writer.transport))
        writer.transport.set_write_buffer_limits(high=0)  # so `drain` returns when the system has all bytes

    def start(self, refusal: HttpResponse | None) -> None:
        """Answer requests, or send `refusal` and close."""
        self.task = asyncio.get_running_loop().create_task(self._run(refusal))
        # A task that is cancelled before its first step would run no `finally`.
        self.task.add_done_callback(self._close)

    async def _run(self, refusal: HttpResponse | None) -> None:
        """Serve the caller, or turn it away."""
        with suppress(OSError, TimeoutError):  # the caller has left, or takes no answer, which was counted already
            await (self._serve() if refusal is None else self._send_final_response(refusal))

    def _close(self, _task: asyncio.Task[None]) -> None:
        """Close the connection, whose task has ended."""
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
