"""A node's port for HTTP: it limits connections, and makes at most one answer in a turn of the event loop."""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final, Protocol

from msgspec.structs import replace

from aegis_replication._base.forks import call_after_fork
from aegis_replication._base.ids import NodeId
from aegis_replication._core.auth.rights import Rights
from aegis_replication._core.auth.rules import digest_of
from aegis_replication._server.http.answer import HttpResponse, Page, Request, error
from aegis_replication._server.http.connection import HttpConnection, HttpLimits
from aegis_replication.transport.addresses import Address, is_loopback, parse_address
from aegis_replication.transport.base import Origin
from aegis_replication.transport.listening import Port, listen
from aegis_replication.transport.reporting import Reporter
from aegis_replication.transport.sockets import close_copy
from aegis_replication.transport.tls import Credentials
from aegis_replication.transport.tls_layer import with_tls

log = logging.getLogger("aegis.node")


_NO_PAGES: Final[Mapping[str, Page]] = {}
_LIMITS: Final = HttpLimits()
_TLS_REQUIRED: Final = error(400, "this port requires TLS: use https://")
_NO_CERTIFICATE: Final = error(403, "this page requires a certificate: present one created by `aegis cert client`")
_LOGIN_REQUIRED: Final = error(401, "present a user's token or certificate", ("WWW-Authenticate", "Bearer"))
_PROBE_PATHS: Final = ("/livez", "/readyz")  # orchestrators ask for these, and can't show a certificate
_SIGN_IN_PATH: Final = "/ui"  # holds no data, and asks a browser's user for a token


class PageGuard(Protocol):
    """The access control interface that pages use."""

    def identify(self, origin: Origin, digest: bytes) -> Rights | None:
        """Return the rights of a caller whose token has `digest`; None for an unauthenticated caller."""

    def note_stranger(self, origin: Origin, digest: bytes) -> float:
        """Count and log an unauthenticated request, and return the delay of its refusal in seconds."""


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
        self.guard: Callable[[], PageGuard | None] = lambda: None  # None until there is a node to tell about
        self.background_job: Callable[[], Coroutine[Any, Any, None]] | None = None  # runs while the port listens
        self.address = listen  # the bound address, once started
        self.connections: set[HttpConnection] = set()
        self.requests: Counter[tuple[str, int]] = Counter()  # by path ("other" if there is no such page) and status
        self.refused: Counter[str] = Counter()  # by reason: refused, garbage, late, stalled, surplus
        self._failed_paths: set[str] = set()  # the paths of pages whose failure was logged
        self.report: Reporter
        self._is_loopback = is_loopback(parse_address(listen, what=setting, any_port=True))
        self._port: Port | None = None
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

    async def stop(self) -> None:
        """Close everything at once. Callers lose nothing but an answer."""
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
        call_after_fork(writer.transport, close_copy)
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
        elif guard is None or guard.identify(origin, digest) is not None:
            return await self._find_page(request), 0.0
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
