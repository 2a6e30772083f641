"""Selection of TCP or gRPC, and detection of a transport mismatch.

Nothing here imports gRPC before it is asked for.
"""

import asyncio
import importlib.util
from collections.abc import Awaitable, Callable
from typing import Any, Final, Literal, TypeAlias, get_args
from weakref import WeakKeyDictionary

from aegis_replication._base.system import IS_LINUX
from aegis_replication.errors import ConfigError, ProtocolError

TransportKind: TypeAlias = Literal["tcp", "grpc", "both"]
"""A caller with "both" dials by gRPC, and by TCP where a node takes nothing else; a port with "both" serves either."""

SCHEMES: Final[dict[str, TransportKind]] = {"": "tcp", "aegis": "tcp", "grpc": "grpc"}

ITERATIONS: Final[dict[TransportKind, int]] = {"tcp": 0, "grpc": 4, "both": 4}
"""The further iterations of the event loop that a packet needs. A long turn in each would delay heartbeats too much."""

HTTP2_START: Final = b"PRI "  # of a client's preface (RFC 9113 §3.4); as a length it is beyond any handshake's

ONLY_TCP_START: Final = "the node speaks TCP"  # never change it: callers decide by it
ONLY_TCP: Final = f'{ONLY_TCP_START}, not gRPC: connect with aegis://, or start it with [transport] kind = "grpc"'
ONLY_GRPC: Final = 'the node speaks gRPC, not TCP: connect with grpc://, or start it with [transport] kind = "both"'

_SETTINGS, _GOAWAY = 4, 7  # types of HTTP/2 frames
_PROTOCOL_ERROR: Final = 1

Connect: TypeAlias = Callable[[Callable[[], Any]], Awaitable[Any]]
"""Makes one connection, with or without TLS, for the protocol that the given factory makes; returns the protocol."""

closing_streams: WeakKeyDictionary[asyncio.AbstractEventLoop, set[asyncio.Task[None]]] = WeakKeyDictionary()
"""By event loop, the tasks of dialed gRPC streams that were closed and haven't ended yet."""


class OnlyTcp(ConnectionError):
    """A node that was dialed by gRPC has answered that it takes only TCP."""


class SpeaksHttp2(ProtocolError):
    """A connection begins as HTTP/2 instead of with a handshake."""

    received = b""  # all its bytes so far


class StreamCut(ConnectionError):
    """A proxy has ended a gRPC stream that neither the node nor its caller had closed."""


def require_grpc(setting: str) -> None:
    """Raise ConfigError, which names `setting`, if this program can't use gRPC."""
    if not IS_LINUX:
        raise ConfigError(f"{setting}: the gRPC transport runs on Linux only: use TCP")
    if importlib.util.find_spec("grpc") is None:
        raise ConfigError(f"{setting}: grpcio is not installed: python -m pip install 'aegis-replication[grpc]'")
    from aegis_replication.transport.grpc.runtime import check_process

    check_process()


def check_kind(kind: TransportKind, what: str) -> None:
    """Raise ConfigError if `kind`, the value of the setting `what`, is no transport that this program can use."""
    if kind not in get_args(TransportKind):
        raise ConfigError(f"{what} = {kind!r}: must be 'tcp', 'grpc' or 'both'")
    if kind != "tcp":
        require_grpc(f"{what} = {kind!r}")


def dialed_by(kind: TransportKind) -> TransportKind:
    """Return how a node of this `kind` dials other nodes, which may not have changed to gRPC yet."""
    return "tcp" if kind == "tcp" else "both"


def kind_of(addresses: str) -> TransportKind:
    """Return the transport that the scheme of `addresses` names. Raises ConfigError if it can't be used."""
    kind = SCHEMES.get(addresses.partition("://")[0] if "://" in addresses else "")
    if kind is None:
        raise ConfigError(f"{addresses!r}: give host:port, aegis://host:port or grpc://host:port")
    if kind != "tcp":
        require_grpc(addresses)
    return kind


def with_scheme(kind: TransportKind, addresses: str) -> str:
    """Return `addresses` as a client of this `kind` names them. Those for TCP need no scheme."""
    return addresses if kind == "tcp" else f"grpc://{addresses}"


def without_scheme(addresses: str) -> str:
    """Return `addresses` without the scheme of the first, which the others may repeat."""
    scheme, separator, _ = addresses.partition("://")
    return addresses.replace(scheme + separator, "") if separator else addresses


async def wait_streams_closed() -> None:
    """Wait until gRPC has let go of the streams that were closed on this event loop, so that the loop may end."""
    if tasks := closing_streams.get(asyncio.get_running_loop()):
        await asyncio.wait(tasks)


def check_not_http2(received: bytearray) -> None:
    """Raise SpeaksHttp2 if the first bytes of a connection are an HTTP/2 client's, and ProtocolError for a server's."""
    if received.startswith(HTTP2_START):
        error = SpeaksHttp2("the caller speaks gRPC, and this port TCP: see [transport] kind")
        error.received = bytes(received)
        raise error
    if is_http2_answer(received):
        raise ProtocolError('the answer is HTTP/2, as from a proxy: connect with grpc://, or [transport] kind = "grpc"')


def proxy_hint(received: bytearray) -> str:
    """Return a sentence to add to an error if `received` is an answer in HTTP/1, as proxies give to unknown bytes."""
    return " If it is an HTTP/2 proxy, connect with grpc://" if received.startswith(b"HTTP/") else ""


def is_grpc(transport: asyncio.BaseTransport) -> bool:
    """Return whether `transport` is a gRPC stream."""
    return bool(transport.get_extra_info("grpc"))


def http2_refusal() -> bytes:
    """Return the answer of a TCP port to a gRPC caller: the frames that end an HTTP/2 connection and say why."""
    return _http2_frame(_SETTINGS, b"") + _http2_frame(_GOAWAY, _PROTOCOL_ERROR.to_bytes(8) + ONLY_TCP.encode())


def is_http2_answer(data: bytes | bytearray) -> bool:
    """Return whether `data` begins as every HTTP/2 server does, with its settings."""
    return data[:1] == b"\0" and data[3:9] == _http2_frame(_SETTINGS, b"")[3:]


def _http2_frame(frame_type: int, payload: bytes) -> bytes:
    """Return an HTTP/2 frame that belongs to no stream."""
    return len(payload).to_bytes(3) + bytes([frame_type]) + bytes(5) + payload
