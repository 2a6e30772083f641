"""The gRPC side of the port. Its connections are relayed to grpc.aio through a Unix socket."""

import asyncio
import zlib
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, Final

import grpc
from google.protobuf.message import DecodeError

from aegis_replication._gateway.api import Api, Method, unimplemented_status
from aegis_replication._gateway.budget import SMALL_BYTES, Share
from aegis_replication._gateway.health import GRPC_HANDLERS
from aegis_replication._gateway.requests import MESSAGE_BYTES_MAX, decompress
from aegis_replication._gateway.schema import Proto, Stream
from aegis_replication._gateway.security import token_of
from aegis_replication._gateway.statuses import REQUEST_TOO_LARGE, EtcdError, Status, invalid, status_of
from aegis_replication.errors import AegisError
from aegis_replication.transport.grpc.relay import Relay, bound_socket, new_target, socket_address
from aegis_replication.transport.grpc.runtime import start_grpc
from aegis_replication.transport.grpc.stream import ENDED

STREAMS_MAX: Final = 20_000
"""The streaming calls of one connection. Further ones are refused, so that they leave room for unary calls."""

_CALLS_MAX: Final = 2 * STREAMS_MAX  # beyond HTTP/2's limit, clients queue their calls without an error
# gRPC refuses a longer message unread, in its own words. Up to this size, `_parse` does it in etcd's.
_RECEIVED_BYTES_MAX: Final = 8 * MESSAGE_BYTES_MAX
_TOO_MANY_STREAMS: Final = Status(
    grpc.StatusCode.RESOURCE_EXHAUSTED, "aegis: this connection has too many streams: close some, or open another one"
)
_GRPC_SERVER_OPTIONS: Final = (
    ("grpc.max_receive_message_length", _RECEIVED_BYTES_MAX),
    ("grpc.max_concurrent_streams", _CALLS_MAX),
    # By default gRPC cancels calls if over 1,000 arrive at once, as they do when a client reconnects.
    ("grpc.server.max_pending_requests", _CALLS_MAX),
    ("grpc.server.max_pending_requests_hard_limit", _CALLS_MAX),
    ("grpc.compression_enabled_algorithms_bitset", 0b101),  # none and gzip
    ("grpc.per_message_decompression", 0),  # `_parse` does it, and stops at the size limit
    ("grpc.server_handshake_timeout_ms", 10_000),
    ("grpc.enable_channelz", 0),
    # By default gRPC disconnects callers that ping as often as etcd's clients do.
    ("grpc.http2.max_ping_strikes", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", 0),
    ("grpc.keepalive_permit_without_calls", 1),
)


class GrpcFront(grpc.GenericRpcHandler):
    """Serves the API on the connections that it adopts."""

    def __init__(self, api: Api, certificate_tokens: Mapping[str, str]) -> None:
        self._api, self._certificate_tokens = api, certificate_tokens
        self._connections: dict[str, Relay] = {}  # by the address under which gRPC knows the caller
        self._stream_counts: Counter[str] = Counter()  # by the same address
        self._tasks: set[asyncio.Task[None]] = set()
        self._handlers: dict[str, Any] = {f"/{each.package}.{each.name}": self._handler(each) for each in api.methods}
        self._handlers |= GRPC_HANDLERS
        start_grpc()
        self._target = new_target()
        self._server = grpc.aio.server(handlers=[self], options=_GRPC_SERVER_OPTIONS)
        self._server.add_insecure_port(self._target)

    async def start(self) -> None:
        """Get ready to adopt connections."""
        await self._server.start()

    async def stop(self) -> None:
        """End all calls. The port has closed their connections."""
        await asyncio.gather(*self._tasks)
        await self._server.stop(1.0)

    def adopt_connection(self) -> asyncio.Protocol:
        """Return the protocol for a connection that speaks HTTP/2."""
        connection = Relay()
        task = asyncio.create_task(self._relay(connection))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return connection

    async def _relay(self, connection: Relay) -> None:
        """Connect a caller with grpc.aio until the caller's connection ends."""
        peer = new_target()
        self._connections[peer] = connection
        try:
            with suppress(OSError):  # no descriptor is left: the caller dials again
                with ExitStack() as unless_connected:
                    near = unless_connected.enter_context(bound_socket(peer))
                    near.connect(socket_address(self._target))
                    unless_connected.pop_all()
                await connection.join(near)
                await connection.ended.wait()
        finally:
            connection.abort()
            del self._connections[peer]

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        """Return the handler of a call."""
        path = handler_call_details.method
        return self._handlers.get(path) or grpc.stream_stream_rpc_method_handler(partial(_refuse_unknown_method, path))

    def _handler(self, method: Method) -> Any:
        """Return the gRPC handler of a method."""
        if method.is_stream:
            return grpc.stream_stream_rpc_method_handler(partial(self._serve_stream, method))
        return grpc.unary_unary_rpc_method_handler(partial(self._serve_unary, method))

    async def _serve_unary(self, method: Method, message: bytes, context: Any) -> Any:
        """Serve a unary call."""
        with ExitStack() as until_sent:
            until_sent.callback((share := Share(self._api.budget)).release)
            try:
                response = await self._api.call(method, self._caller_token(context), _parse(method, message), share)
            except AegisError as error:
                status = status_of(error)
            else:
                encoded = response.SerializeToString()
                if len(encoded) > SMALL_BYTES and (connection := self._connections.get(context.peer())):
                    share.hold_until_read(len(encoded), connection.abort)
                    _call_when_sent(until_sent.pop_all().close)
                return encoded
        # The exception of `abort` is in a cycle with this frame. So it must hold neither the request nor its error.
        del message
        return await context.abort(*status)

    async def _serve_stream(self, method: Method, messages: AsyncIterator[bytes], context: Any) -> None:
        """Serve a streaming call."""
        stream = Stream(
            _parse_stream(method, messages),
            lambda response: context.write(response.SerializeToString()),
            dict(context.invocation_metadata()).get("hasleader") == "true",
        )
        peer = context.peer()
        self._stream_counts[peer] += 1
        try:
            if self._stream_counts[peer] > STREAMS_MAX:
                raise EtcdError(_TOO_MANY_STREAMS)
            await self._api.stream(method, self._caller_token(context), stream)
            return
        except AegisError as error:
            status = status_of(error)
        except ENDED:
            return
        finally:
            self._stream_counts[peer] -= 1
            if not self._stream_counts[peer]:
                del self._stream_counts[peer]
        del stream  # as in `_serve_unary`
        await context.abort(*status)

    def _caller_token(self, context: Any) -> str:
        """Return the caller's token. Raises EtcdError for a connection that didn't come through the port."""
        connection = self._connections.get(context.peer())
        if connection is None:
            raise EtcdError(Status(grpc.StatusCode.UNAVAILABLE, "aegis: connect to the gateway's port"))
        metadata = dict(context.invocation_metadata())
        shown = metadata.get("token") or metadata.get("authorization", "")
        return token_of(shown, connection.transport, self._certificate_tokens)


def _call_when_sent(callback: Callable[[], None]) -> None:
    """In a unary handler: call `callback` when gRPC has sent the response, or the call has ended otherwise."""
    call = asyncio.current_task()
    assert call is not None, "gRPC runs each call in a task"
    call.add_done_callback(lambda _: callback())


def _parse(method: Method, message: bytes) -> Proto:
    """Decode a request. Raises EtcdError if it is malformed, or too large before or after decompression."""
    if len(message) > MESSAGE_BYTES_MAX:
        raise EtcdError(REQUEST_TOO_LARGE)
    try:
        return method.request.FromString(decompress(message))
    except DecodeError, zlib.error:
        raise EtcdError(invalid(f"aegis: the {method.request.__name__} is malformed or nested too deeply")) from None


async def _parse_stream(method: Method, messages: AsyncIterator[bytes]) -> AsyncIterator[Proto]:
    """Decode the requests of a stream. Unlike a generator expression, this leaves those of a refused one untouched."""
    async for message in messages:
        yield _parse(method, message)


async def _refuse_unknown_method(path: str, messages: AsyncIterator[bytes], context: Any) -> None:
    """End the call of an unknown method."""
    await context.abort(*unimplemented_status(path))
