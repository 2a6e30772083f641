"""TLS between a socket's transport and a protocol, for connections that are dialed and those that are accepted.

OpenSSL does the TLS. The event loops' own layers aren't used: they take 256 KiB for each connection before its first
byte, hide a connection from its port's limits until the handshake is complete, and can't share a port with plain
callers.
"""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final, cast

from aegis_replication._base.ids import NodeId
from aegis_replication._base.system import tcp
from aegis_replication.errors import Refused
from aegis_replication.transport.keepalive import LayeredProtocol
from aegis_replication.transport.names import is_ip_address
from aegis_replication.transport.sockets import as_transport, remote_address
from aegis_replication.transport.tls import Certified, Credentials, PortKind, node_mismatch, parse_subject, ssl_reason

HANDSHAKE_BYTES_MAX: Final = 32 * 1024  # that a caller's part of the TLS handshake may take
HANDSHAKES_MAX: Final = 1024  # unfinished on one port; the oldest gives way
STEPS_PER_TURN: Final = 2  # of one port's handshakes; each computes for up to a few milliseconds

_RECORD_BYTES: Final = 16 * 1024  # the most that one TLS record holds
_SLICE_BYTES: Final = 64 * 1024  # given to OpenSSL at a time: its buffers never shrink
# The start of a TLS handshake. As the length of a plain handshake it would be far above the limit.
_TLS_RECORD_PREFIXES: Final = (b"\x16\x03\x01", b"\x16\x03\x02", b"\x16\x03\x03")
_NO_TLS_MESSAGE: Final = (
    "no response to the TLS handshake; the node may have been started without --tls-cert, or be down behind a proxy"
)


def certified_of(transport: asyncio.BaseTransport) -> Certified | None:
    """Return what the other side of a connection has proved; None if it showed no certificate with name and role."""
    return cast(Certified | None, transport.get_extra_info("certified"))


def subject_error_of(transport: asyncio.BaseTransport) -> str:
    """Return why the subject of the other side's certificate is invalid; "" if it is valid, or there is none."""
    return transport.get_extra_info("subject_error") or ""


def is_encrypted(transport: asyncio.BaseTransport) -> bool:
    """Return whether a connection has completed a TLS handshake."""
    return bool(transport.get_extra_info("is_encrypted"))


async def open_connection[P: asyncio.Protocol](
    factory: Callable[[], P],
    host: str,
    port: int,
    credentials: Credentials | None,
    node: NodeId = "",
    server_name: str = "",
) -> P:
    """Connect to `node`, or to any node if it is empty, and return the protocol that `factory` has made.

    With `credentials` the protocol is made once the node has proved itself. If they only prefer TLS and the other side
    speaks none, a plain connection is made; never after a refused certificate. `server_name` is the host before
    its lookup, by which proxies route. Raises OSError, or Refused.
    """
    if credentials is not None:
        context = credentials.current().dialing
        transport, layer = await tcp.connect(lambda: _DialedTlsLayer(factory, context, node, server_name), host, port)
        try:
            await layer.is_decided.wait()
        except BaseException:
            transport.abort()
            raise
        if layer.is_encrypted:
            return cast(P, layer.protocol)
        if layer.failure or layer.was_answered:
            raise layer.failure or ConnectionError("closed during the TLS handshake")
        if credentials.is_required:
            raise ConnectionError(_NO_TLS_MESSAGE)
    return (await tcp.connect(factory, host, port))[1]


async def take_over[P: asyncio.Protocol](
    transport: asyncio.Transport, factory: Callable[[], P], credentials: Credentials | None, node: NodeId
) -> P:
    """Hand a tunnel to `node` over to the protocol that `factory` makes, and return that. Raises OSError, or Refused.

    If the tunnel is encrypted, so is the connection within it, which the relaying node therefore can't read.
    """
    if credentials is None or not is_encrypted(transport):
        transport.set_protocol(protocol := factory())
        protocol.connection_made(transport)
        return protocol
    transport.set_protocol(layer := _DialedTlsLayer(factory, credentials.current().dialing, node, ""))
    layer.connection_made(transport)
    await layer.is_decided.wait()
    if not layer.is_encrypted:
        raise layer.failure or ConnectionError("closed during the TLS handshake")
    return cast(P, layer.protocol)


def wrap_blocking(
    plain: socket.socket, credentials: Credentials, server_name: str = ""
) -> tuple[ssl.SSLSocket, Certified | None]:
    """Shake hands on a blocking socket to a node; return it encrypted, and who the node is. Raises OSError, Refused."""
    try:
        wrapped = credentials.current().dialing.wrap_socket(plain, server_hostname=_sni(server_name))
    except ssl.SSLEOFError, ssl.SSLZeroReturnError, ConnectionResetError:
        raise ConnectionError(_NO_TLS_MESSAGE) from None
    except ssl.SSLError as error:
        raise explain_failure(error) from None
    certified, subject_error = _read_peer_identity(wrapped)
    if reason := subject_error or node_mismatch(certified):
        wrapped.close()
        raise Refused(f"TLS: {reason}")
    return wrapped, certified


def with_tls(
    factory: Callable[[], asyncio.Protocol],
    credentials: Credentials | None,
    on_refused: Callable[[str], None],
    *,
    port: PortKind = "clients",
) -> Callable[[], asyncio.Protocol]:
    """Return the protocol factory for a port. With `credentials` callers may speak TLS or not: the protocols judge.

    A protocol gets its connection before the first byte, so the port's limits and deadlines cover the TLS handshake.
    `on_refused` is called with a line for the log when a handshake fails.
    """
    return factory if credentials is None else _Acceptor(factory, credentials, on_refused, port)


@dataclass(eq=False)
class _Acceptor:
    """The protocol factory of a port with TLS, and its unfinished handshakes."""

    _factory: Callable[[], asyncio.Protocol]
    _credentials: Credentials
    on_refused: Callable[[str], None]
    _port_kind: PortKind
    _unfinished_handshakes: dict[_AcceptedTlsLayer, None] = field(default_factory=dict)  # the oldest first
    _ready_handshakes: dict[_AcceptedTlsLayer, None] = field(default_factory=dict)  # with bytes for a next step
    _is_scheduled: bool = False

    def __call__(self) -> asyncio.Protocol:
        """Return the protocol for a new connection."""
        return _AcceptedTlsLayer(self._factory(), self)

    def context(self) -> ssl.SSLContext:
        """Return the context for a new handshake."""
        return self._credentials.current().accepting[self._port_kind]

    def enqueue(self, layer: _AcceptedTlsLayer) -> None:
        """Take the next step of a handshake soon. Hundreds in one turn of the event loop would cost an election."""
        self._unfinished_handshakes[layer] = self._ready_handshakes[layer] = None
        if len(self._unfinished_handshakes) > HANDSHAKES_MAX:
            next(iter(self._unfinished_handshakes)).drop(f"more than {HANDSHAKES_MAX} unfinished TLS handshakes")
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._advance_handshakes)

    def forget(self, layer: _AcceptedTlsLayer) -> None:
        """Forget a connection that has ended, or completed its handshake."""
        self._unfinished_handshakes.pop(layer, None)
        self._ready_handshakes.pop(layer, None)

    def _advance_handshakes(self) -> None:
        """Advance the handshakes that have waited longest, and come back in the next turn."""
        self._is_scheduled = bool(self._ready_handshakes)
        if self._is_scheduled:
            asyncio.get_running_loop().call_soon(self._advance_handshakes)
        for layer in list(islice(self._ready_handshakes, STEPS_PER_TURN)):
            self._ready_handshakes.pop(layer, None)
            layer.advance_handshake()


class _TlsLayer(asyncio.Protocol, asyncio.Transport):
    """The protocol of a socket's transport, and the transport of `protocol`. Flow control passes straight through."""

    protocol: asyncio.Protocol
    _socket: asyncio.Transport
    _tls: ssl.SSLObject

    def __init__(self) -> None:
        self.is_encrypted = False  # the handshake has succeeded
        self.certified: Certified | None = None
        self.subject_error = ""
        self.failure: Exception | None = None
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()

    def _shake_hands(self) -> bool:
        """Advance the handshake, and return whether it is complete. Raises SSLError when it fails."""
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        finally:
            self._flush()
        self.certified, self.subject_error = _read_peer_identity(self._tls)
        return True

    def _flush(self) -> None:
        """Send the bytes that OpenSSL has made."""
        if (data := self._outgoing.read()) and not self._socket.is_closing():
            self._socket.write(data)

    def _decrypt(self, data: bytes) -> None:
        """Hand the content of all complete records to the protocol in one call."""
        incoming, read, parts = self._incoming, self._tls.read, []
        try:
            for start in range(0, len(data) or 1, _SLICE_BYTES):
                incoming.write(data[start : start + _SLICE_BYTES])
                try:
                    while incoming.pending:
                        if not (part := read(_RECORD_BYTES)):
                            raise ssl.SSLZeroReturnError
                        parts.append(part)
                except ssl.SSLWantReadError:
                    pass
        except ssl.SSLZeroReturnError:  # the other side has closed
            if parts:
                self.protocol.data_received(b"".join(parts))
            self.close()
        except ssl.SSLError as error:
            self.failure = explain_failure(error)
            self._socket.abort()
        else:
            if parts:
                self.protocol.data_received(b"".join(parts))
            elif data and isinstance(self.protocol, LayeredProtocol):  # at 1 Mbit/s, a record takes an election timeout
                self.protocol.on_incomplete_read(len(data))

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt `data` and send it at once. It is dropped if the connection is closing."""
        if self._socket.is_closing():
            return
        if len(data) > _SLICE_BYTES:
            for start in range(0, len(data), _SLICE_BYTES):
                self.write(memoryview(data)[start : start + _SLICE_BYTES])
            return
        try:
            self._tls.write(data)
        except ssl.SSLError as error:
            self.failure = explain_failure(error)
            self._socket.abort()
        else:
            self._socket.write(self._outgoing.read())

    def close(self) -> None:
        """Send buffered data and TLS's closing alert, then close. The other side's alert isn't awaited."""
        if self.is_encrypted and not self._socket.is_closing():
            with contextlib.suppress(ssl.SSLError):
                self._tls.unwrap()
            self._flush()
        self._socket.close()

    def abort(self) -> None:
        """Close at once."""
        self._socket.abort()

    def set_protocol(self, protocol: Any) -> None:
        """Hand the connection to another protocol."""
        self.protocol = protocol

    def is_closing(self) -> bool:
        """Return whether the socket is closing or closed."""
        return self._socket.is_closing()

    def can_write_eof(self) -> bool:
        """Return False: this layer closes both directions together."""
        return False

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return what the handshake has shown, or a fact of the socket."""
        if name in ("certified", "is_encrypted", "subject_error"):
            return getattr(self, name)
        if name == "peercert" and self.is_encrypted:
            return self._tls.getpeercert()
        return self._socket.get_extra_info(name, default)

    def get_write_buffer_size(self) -> int:
        """Return how many bytes wait for the socket."""
        return self._socket.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the socket's limits for waiting bytes."""
        self._socket.set_write_buffer_limits(high, low)

    def pause_reading(self) -> None:
        """Read nothing from the socket for now."""
        self._socket.pause_reading()

    def resume_reading(self) -> None:
        """Read from the socket again."""
        self._socket.resume_reading()

    def pause_writing(self) -> None:
        """Tell the protocol that the socket is full."""
        self.protocol.pause_writing()

    def resume_writing(self) -> None:
        """Tell the protocol that the socket takes more."""
        self.protocol.resume_writing()

    def eof_received(self) -> bool | None:
        """Tell the protocol that the other side sends nothing more."""
        return self.protocol.eof_received()


class _DialedTlsLayer(_TlsLayer):
    """A connection to a node. Its protocol is made, and can send, only when the node's certificate is good."""

    def __init__(
        self, factory: Callable[[], asyncio.Protocol], context: ssl.SSLContext, node: NodeId, server_name: str
    ) -> None:
        super().__init__()
        self.protocol = asyncio.Protocol()
        self.is_decided = asyncio.Event()  # the handshake is complete, or the connection is
        self.was_answered = False
        self._factory, self._node = factory, node
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=_sni(server_name))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin the handshake."""
        self._socket = as_transport(transport)
        self._shake_hands()

    def data_received(self, data: bytes) -> None:
        """Take the node's part of the handshake, and then its records."""
        if self.is_encrypted:
            self._decrypt(data)
            return
        self.was_answered = True
        self._incoming.write(data)
        try:
            if not self._shake_hands():
                return
            if reason := self.subject_error or node_mismatch(self.certified, self._node):
                self.failure = Refused(f"TLS: {reason}")
        except ssl.SSLError as error:
            self.failure = explain_failure(error)
        self.is_decided.set()
        if self.failure:
            self._socket.close()
            return
        self.is_encrypted = True
        self.protocol = self._factory()
        self.protocol.connection_made(self)
        self._decrypt(b"")

    def connection_lost(self, error: Exception | None) -> None:
        """Tell the protocol why the connection has ended. In TLS 1.3 a refusal comes after the caller's handshake."""
        self.is_decided.set()
        self.protocol.connection_lost(self.failure or error)


class _AcceptedTlsLayer(_TlsLayer):
    """A caller's connection. Its first three bytes decide whether it is TLS or plain."""

    def __init__(self, protocol: asyncio.Protocol, acceptor: _Acceptor) -> None:
        super().__init__()
        self.protocol = protocol
        self._acceptor = acceptor
        self._is_plain = False
        self._first_bytes = b""  # the caller's first three bytes
        self._handshake_bytes = 0
        self._excess = b""  # the part of the last read that lies beyond HANDSHAKE_BYTES_MAX
        self._early_writes = b""  # written by the protocol before it could be sent: a refusal at most

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Hand the connection to the protocol, which counts it and keeps its deadlines."""
        self._socket = as_transport(transport)
        self.protocol.connection_made(self)

    def data_received(self, data: bytes) -> None:
        """Take the caller's first bytes, its part of the handshake, and then its records or plain bytes."""
        if self.is_encrypted:
            self._decrypt(data)
            return
        if len(self._first_bytes) < 3:
            data = self._first_bytes + data
            self._first_bytes = data[:3]
            if len(data) < 3:
                return
            self._is_plain = self._first_bytes not in _TLS_RECORD_PREFIXES
            self._send_early_writes()
        if self._is_plain:
            self.protocol.data_received(data)
            return
        room = HANDSHAKE_BYTES_MAX - self._handshake_bytes
        data, self._excess = data[:room], data[room:]
        self._handshake_bytes += len(data)
        if self.failure:
            self._drop_if_oversized()
            return
        if self._excess:
            # In TLS 1.3, a large request may arrive together with the end of the handshake. Only the next step can
            # tell that from an oversized handshake, and nothing more is read until then.
            self._socket.pause_reading()
        self._incoming.write(data)
        self._acceptor.enqueue(self)

    def advance_handshake(self) -> None:
        """Advance the handshake with the bytes that have come."""
        if self._socket.is_closing():
            return
        if not hasattr(self, "_tls"):
            self._tls = self._acceptor.context().wrap_bio(self._incoming, self._outgoing, server_side=True)
        try:
            self.is_encrypted = self._shake_hands()
        except ssl.SSLError as error:
            # The caller closes, or the port's deadline does: a close from here could overtake the alert as a reset.
            self._refuse(explain_failure(error))
        if not self.is_encrypted:
            self._drop_if_oversized()
            return
        self._acceptor.forget(self)
        excess, self._excess = self._excess, b""
        if excess:
            self._socket.resume_reading()
        self._send_early_writes()
        self._decrypt(excess)

    def _drop_if_oversized(self) -> None:
        """Close the connection if the bytes that a handshake may take have not completed it."""
        if self._excess:
            self.drop(f"a TLS handshake of more than {HANDSHAKE_BYTES_MAX:,} bytes")

    def drop(self, reason: str) -> None:
        """Close a connection whose handshake is above a limit."""
        self._refuse(Refused(reason))
        self._acceptor.forget(self)
        self._socket.abort()

    def _refuse(self, failure: Exception) -> None:
        """Tell the port, once, why this caller is refused."""
        if not self.failure:
            self.failure = failure
            self._acceptor.on_refused(f"refused {remote_address(self._socket)}: {failure}")

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send `data` as the caller speaks, or keep it until that is known."""
        if self.is_encrypted:
            super().write(data)
        elif not self._is_plain:
            self._early_writes += data
        elif not self._socket.is_closing():
            self._socket.write(data)

    def _send_early_writes(self) -> None:
        """Write again what the protocol wrote too early."""
        early, self._early_writes = self._early_writes, b""
        if early:
            self.write(early)

    def connection_lost(self, error: Exception | None) -> None:
        """Tell the protocol, and free OpenSSL's memory now: nodes seldom collect cycles."""
        self._acceptor.forget(self)
        protocol, self.protocol = self.protocol, asyncio.Protocol()
        protocol.connection_lost(error)


def _sni(host: str) -> str | None:
    """Return the server name indication for `host`. RFC 6066 §3 allows neither IP addresses nor a trailing dot."""
    return None if not host or is_ip_address(host) else host.removesuffix(".")


def _read_peer_identity(tls: ssl.SSLObject | ssl.SSLSocket) -> tuple[Certified | None, str]:
    """Return `parse_subject` of the other side's verified certificate; None and "" if there is no certificate."""
    try:
        certificate: dict[str, Any] = tls.getpeercert() or {}
    except ValueError, ssl.SSLError:
        return None, "the certificate holds text that can't be decoded: issue it again"
    return parse_subject(certificate.get("subject", ())) if certificate else (None, "")


def explain_failure(error: ssl.SSLError) -> Exception:
    """Return Refused for an error that lasts until somebody changes a certificate or setting; else ConnectionError."""
    reason = ssl_reason(error)
    if isinstance(error, ssl.SSLCertVerificationError):
        return Refused(f"TLS: its certificate is not accepted ({reason}): it must be valid, and issued by a trusted CA")
    # The ssl module has no type or constant for these failures, only OpenSSL's name of the reason.
    alert = reason.partition("alert ")[2]
    if "certificate" in alert or alert in ("unknown ca", "decrypt error"):
        return Refused(
            f"TLS: it refuses this side's certificate ({alert}): present a valid one issued by a CA that it trusts"
        )
    if "version" in reason or "protocol" in reason:
        return Refused(
            f"TLS: no version in common ({reason}): check the port, and the minimum TLS version of both sides"
        )
    return ConnectionError(f"TLS: {reason}")
