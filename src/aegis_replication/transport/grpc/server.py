"""The gRPC server behind one port of a node: it takes over connections that speak HTTP/2, and serves their streams."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Final

import grpc

from aegis_replication._base.descriptors import descriptors_max
from aegis_replication.errors import ProtocolError
from aegis_replication.transport.grpc.health import Context, Health
from aegis_replication.transport.grpc.messages import METHOD, SERVICE
from aegis_replication.transport.grpc.relay import Relay, bound_socket, new_target, socket_address
from aegis_replication.transport.grpc.runtime import OPTIONS, start_grpc
from aegis_replication.transport.grpc.stream import ENDED, StreamTransport
from aegis_replication.transport.handshake import HANDSHAKE_SECONDS
from aegis_replication.transport.keepalive import LayeredProtocol
from aegis_replication.transport.sockets import first_of_busiest, remote_address

DESCRIPTORS_EACH: Final = 3  # of a connection: its own, and both ends of its Unix socket
UNUSED_MAX: Final = 1024  # connections without a stream, such as those of health checks
STREAMS_MAX: Final = 128  # on one connection
STRANGER_BYTES_MAX: Final = 16 * 1024  # from a caller that TLS doesn't admit, once it has a stream
STOP_SECONDS: Final = 0.25  # for calls to send their last bytes

_SERVER_OPTIONS: Final = (
    *OPTIONS,
    ("grpc.max_concurrent_streams", STREAMS_MAX),
    ("grpc.server_handshake_timeout_ms", int(HANDSHAKE_SECONDS * 1000)),
    ("grpc.max_connection_idle_ms", 60_000),
    # By default gRPC hangs up on callers that ping more often than every 5 minutes, as proxies and most clients do.
    ("grpc.http2.max_ping_strikes", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", 0),
    ("grpc.keepalive_permit_without_calls", 1),
)


_SEGMENT_BYTES: Final = 500  # a shorter read may be one of HTTP/2's own frames, which no message follows


class _Connection(Relay, LayeredProtocol):
    """A caller's HTTP/2 connection. A stranger, whom TLS does not admit, is served only health checks."""

    def __init__(self, remote: str, on_refused: Callable[[str], None], *, is_stranger: bool) -> None:
        super().__init__()
        self.remote = remote  # the IP address it comes from
        self.target = new_target()  # by which gRPC knows the caller
        self.protocols: list[asyncio.Protocol] = []  # of its streams
        self.is_stranger = is_stranger
        self._on_refused = on_refused
        self._received_bytes = 0

    def data_received(self, data: bytes) -> None:
        """Count `data`, and pass it on to gRPC."""
        self._received_bytes += len(data)
        super().data_received(data)
        self.enforce_stranger_byte_limit()
        self.on_incomplete_read(len(data))

    def on_incomplete_read(self, size_bytes: int) -> None:
        """Tell the streams that bytes are arriving, because gRPC passes on only whole messages."""
        for protocol in self.protocols if size_bytes >= _SEGMENT_BYTES else ():
            if isinstance(protocol, LayeredProtocol):
                protocol.on_incomplete_read(size_bytes)

    def enforce_stranger_byte_limit(self) -> None:
        """Close the connection of a stranger that sends much. gRPC would keep an unfinished message for each stream."""
        is_too_much = self.is_stranger and self.protocols and self._received_bytes > STRANGER_BYTES_MAX
        if is_too_much and not self.transport.is_closing():
            self._on_refused(f"refused {self.remote}: over {STRANGER_BYTES_MAX:,} bytes without a valid certificate")
            self.abort()


class GrpcServer:
    """Gives each stream to a protocol of `factory`, as a listening socket does with each connection.

    The port counts and limits streams as it does connections. That leaves the connections without a stream, and
    those of strangers: of too many, the oldest from the address with the most is closed, so they can't keep a peer or a
    client out. `on_refused` gets a line for the log when a stranger is cut off.
    """

    def __init__(self, factory: Callable[[], asyncio.Protocol], on_refused: Callable[[str], None]) -> None:
        self.health = Health()
        self.unused: dict[_Connection, None] = {}  # connections without a stream or of strangers, the oldest first
        self._protocol_factory, self._on_refused = factory, on_refused
        self._target = ""
        self._server: grpc.aio.Server | None = None
        self._connections: dict[str, _Connection] = {}  # by target
        self._tasks: set[asyncio.Task[None]] = set()

    @contextlib.asynccontextmanager
    async def starting(self) -> AsyncIterator[None]:
        """Get ready for `adopt`, and stop again if the block fails. Raises ConfigError after a fork."""
        start_grpc()
        service = grpc.method_handlers_generic_handler(
            SERVICE, {METHOD: grpc.stream_stream_rpc_method_handler(self._exchange)}
        )
        self._target = new_target()
        self._server = grpc.aio.server(handlers=[service, self.health.handler()], options=_SERVER_OPTIONS)
        self._server.add_insecure_port(self._target)
        try:
            await self._server.start()
            yield
        except BaseException:
            await self.stop()
            raise

    async def stop(self) -> None:
        """End all calls, and close all connections."""
        server, self._server = self._server, None
        if server is None:
            return
        await server.stop(STOP_SECONDS)
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=STOP_SECONDS)
        for connection in self._connections.values():
            connection.abort()
        await asyncio.gather(*self._tasks)

    def adopt_connection(self, transport: asyncio.Transport, first: bytes, *, is_stranger: bool) -> None:
        """Take over a connection that speaks HTTP/2, of which the bytes `first` were read already."""
        connection = _Connection(remote_address(transport), self._on_refused, is_stranger=is_stranger)
        transport.set_protocol(connection)
        connection.connection_made(transport)
        connection.data_received(first)
        self._connections[connection.target] = connection
        self._track_idle_connection(connection)
        task = asyncio.create_task(self._relay(connection))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _relay(self, connection: _Connection) -> None:
        """Connect a caller with grpc.aio, and forget the caller once either side has ended."""
        try:
            with contextlib.ExitStack() as unless_connected:
                near = unless_connected.enter_context(bound_socket(connection.target))
                near.connect(socket_address(self._target))  # a Unix socket connects at once, or not at all
                unless_connected.pop_all()
            inside = await connection.join(near)
            await inside.ended.wait()
            await connection.ended.wait()
        except OSError:  # no descriptor is left: the caller dials again
            pass
        finally:
            connection.abort()
            del self._connections[connection.target]
            self.unused.pop(connection, None)

    def _track_idle_connection(self, connection: _Connection) -> None:
        """Count a connection that has no stream. Such ones get an eighth of the process's descriptors at most."""
        self.unused[connection] = None
        if len(self.unused) > min(UNUSED_MAX, descriptors_max() // (8 * DESCRIPTORS_EACH)):
            oldest = first_of_busiest(self.unused, lambda each: each.remote)
            del self.unused[oldest]
            oldest.abort()

    async def _exchange(self, messages: AsyncIterator[bytes], context: Context) -> None:
        """Serve one stream. It ends with the status OK also when the node closes it, which tells that from a cut."""
        with contextlib.suppress(*ENDED):
            await context.send_initial_metadata(())
        connection = self._connections.get(context.peer())
        if connection is None or connection.transport.is_closing():
            await context.abort(grpc.StatusCode.UNAVAILABLE, "connect to the node's port")
        if not connection.is_stranger:
            self.unused.pop(connection, None)
        connection.protocols.append(protocol := self._protocol_factory())
        stream = StreamTransport(protocol, connection.transport)
        try:
            protocol.connection_made(stream)
            connection.enforce_stranger_byte_limit()
            await stream.pump(messages, context.write)
        finally:
            stream.abort()
            protocol.connection_lost(stream.error)
            connection.protocols.remove(protocol)
            if not connection.protocols and not connection.ended.is_set():
                self._track_idle_connection(connection)
        if isinstance(stream.error, ProtocolError):
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(stream.error))
