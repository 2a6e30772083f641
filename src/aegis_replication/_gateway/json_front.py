"""The HTTP/1.1 side of the port: the API as JSON, /version and the health checks."""

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec
from aiohttp import web
from aiohttp.http import HttpProcessingError
from grpc import StatusCode

from aegis_replication._base.thread_pool import ThreadPool, run_in_thread
from aegis_replication._gateway.api import Api, Method, unimplemented_status
from aegis_replication._gateway.budget import SMALL_BYTES, Share
from aegis_replication._gateway.health import PROBES, answer_probe
from aegis_replication._gateway.json_codec import BODY_BYTES_MAX, format_response, parse_request, split_objects
from aegis_replication._gateway.members import VERSION
from aegis_replication._gateway.schema import Proto, Stream
from aegis_replication._gateway.security import token_of
from aegis_replication._gateway.statuses import REQUEST_TOO_LARGE, EtcdError, Status, invalid, status_of
from aegis_replication.errors import AegisError

_BODY_TIMEOUT_SECONDS: Final = 60.0
_CHUNK_BYTES: Final = 256 * 1024
_INLINE_BYTES: Final = 256 * 1024  # a larger response is formatted in a thread, so that lease renewals continue
_formatters: Final = ThreadPool(4, "aegis-json")  # for larger responses; more threads would only compete for the GIL
_JSON_HEADERS: Final = {"Content-Type": "application/json"}
_FROM_BROWSER: Final = Status(StatusCode.PERMISSION_DENIED, "aegis: web pages may not call the gateway: omit Origin")
_HTTP_STATUSES: Final = {  # all others are 400
    StatusCode.UNAUTHENTICATED: 401,
    StatusCode.PERMISSION_DENIED: 403,
    StatusCode.NOT_FOUND: 404,
    StatusCode.RESOURCE_EXHAUSTED: 429,
    StatusCode.UNKNOWN: 500,
    StatusCode.UNIMPLEMENTED: 501,
    StatusCode.UNAVAILABLE: 503,
}

# aiohttp would log each malformed request with the offending line, which may hold a token.
_LOG: Final = logging.getLogger("aegis.gateway.http")
_LOG.addFilter(lambda record: not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError)))


class JsonFront:
    """Serves the API on the connections that it adopts."""

    def __init__(self, api: Api, certificate_tokens: Mapping[str, str]) -> None:
        self._api, self._certificate_tokens = api, certificate_tokens
        paths = {method.path: method for method in api.methods}
        paths |= {f"kv/{path}": method for path, method in paths.items() if path.startswith("lease/")}
        self._methods = {f"/{version}/{path}": paths[path] for path in paths for version in ("v3", "v3beta")}
        self._server = web.Server(
            self._handle, handler_cancellation=True, logger=_LOG, access_log=None, auto_decompress=False
        )

    def adopt_connection(self) -> asyncio.Protocol:
        """Return the protocol for a connection that speaks HTTP/1.1."""
        return self._server()

    async def stop(self) -> None:
        """End all calls. The port has closed their connections."""
        await self._server.shutdown(1.0)

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answer one HTTP request."""
        if request.path == "/version":
            return _respond({"etcdserver": VERSION, "etcdcluster": VERSION, "storage": VERSION})
        if request.path == "/health":
            return await self._serve_health()
        if request.path in PROBES:
            return await answer_probe(self._api, request)
        try:
            method = self._route(request)
            if request.headers.get("Expect", "").lower() == "100-continue":
                await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            connection = request.transport or asyncio.BaseTransport()
            token = token_of(request.headers.get("Authorization", ""), connection, self._certificate_tokens)
            return await (self._serve_stream if method.is_stream else self._serve_unary)(method, token, request)
        except AegisError as error:
            return _respond(*_describe_error(error))

    def _route(self, request: web.BaseRequest) -> Method:
        """Return the method that a request calls. Raises EtcdError if its headers rule the call out."""
        method = self._methods.get(request.path)
        if method is None:
            raise EtcdError(unimplemented_status(request.path))
        if request.method != "POST":
            raise EtcdError(Status(StatusCode.UNIMPLEMENTED, "Method Not Allowed"))
        if "Origin" in request.headers:  # otherwise any web page could write to a gateway on loopback
            raise EtcdError(_FROM_BROWSER)
        if (request.content_length or 0) > BODY_BYTES_MAX:
            raise EtcdError(REQUEST_TOO_LARGE)
        return method

    async def _serve_health(self) -> web.Response:
        """Report whether the cluster answers."""
        try:
            await self._api.check_health()
        except AegisError as error:
            return _respond({"health": "false", "reason": status_of(error).text}, 503)
        return _respond({"health": "true", "reason": ""})

    async def _serve_unary(self, method: Method, token: str, request: web.BaseRequest) -> web.StreamResponse:
        """Serve a unary call."""
        try:
            async with asyncio.timeout(_BODY_TIMEOUT_SECONDS):
                text = await anext(split_objects(request.content.iter_any()), b"{}")
        except TimeoutError:
            raise EtcdError(invalid(f"aegis: the body didn't arrive within {_BODY_TIMEOUT_SECONDS:g} s")) from None
        share = Share(self._api.budget)
        try:
            body = await _response_to_json(
                await self._api.call(method, token, parse_request(method.request, text), share)
            )
            if len(body) <= SMALL_BYTES or request.transport is None:
                return web.Response(body=body, headers=_JSON_HEADERS)
            share.hold_until_read(len(body), request.transport.abort)
            return await _send_in_chunks(request, memoryview(body))
        finally:
            share.release()

    async def _serve_stream(self, method: Method, token: str, request: web.BaseRequest) -> web.StreamResponse:
        """Serve a streaming call. Each response is one line and one chunk."""
        output = web.StreamResponse(headers=_JSON_HEADERS)

        async def send(response: Proto) -> None:
            await output.prepare(request)
            await output.write(b'{"result":%b}\n' % await _response_to_json(response))

        requests = (parse_request(method.request, text) async for text in split_objects(request.content.iter_any()))
        stream = Stream(requests, send, request.headers.get("Grpc-Metadata-Hasleader") == "true")
        with suppress(ConnectionError):
            try:
                await self._api.stream(method, token, stream)
            except AegisError as error:
                fields, http_status = _describe_error(error)
                if not output.prepared:
                    return _respond({"error": fields}, http_status)
                await output.write(msgspec.json.encode({"error": fields}) + b"\n")
        return output


async def _send_in_chunks(request: web.BaseRequest, body: memoryview) -> web.StreamResponse:
    """Send a response as fast as the client reads it, so that the connection keeps no copy of it."""
    output = web.StreamResponse(headers=_JSON_HEADERS)
    output.content_length = len(body)
    with suppress(ConnectionError):
        await output.prepare(request)
        for first in range(0, len(body), _CHUNK_BYTES):
            await output.write(bytes(body[first : first + _CHUNK_BYTES]))
    return output


async def _response_to_json(response: Proto) -> bytes:
    """Return a response as JSON."""
    is_large = response.ByteSize() > _INLINE_BYTES
    return await run_in_thread(format_response, response, pool=_formatters) if is_large else format_response(response)


def _describe_error(error: AegisError) -> tuple[dict[str, Any], int]:
    """Return the JSON fields and the HTTP status of an error."""
    code, text = status_of(error)
    return {"code": code.value[0], "message": text}, _HTTP_STATUSES.get(code, 400)


def _respond(fields: Mapping[str, Any], http_status: int = 200) -> web.Response:
    """Return a JSON response."""
    return web.Response(body=msgspec.json.encode(fields), status=http_status, headers=_JSON_HEADERS)
