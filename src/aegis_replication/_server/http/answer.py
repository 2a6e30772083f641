"""HTTP requests and responses."""

from collections.abc import Awaitable, Callable
from typing import Any, TypeAlias

import msgspec

from aegis_replication.transport.tls import Certified

JSON_CONTENT_TYPE = "application/json"
TEXT_CONTENT_TYPE = "text/plain; charset=utf-8"


class Request(msgspec.Struct, frozen=True):
    """The parts of an HTTP request that pages look at."""

    method: str = "GET"
    path: str = "/"
    query: str = ""  # the query string
    host: str = ""
    accept: str = ""
    has_body: bool = False
    is_encrypted: bool = False
    certified: Certified | None = None  # by the caller's certificate
    address: str = "?"  # of the caller
    token: bytes = b""  # from the header Authorization
    subject_error: str = ""  # why the subject of the caller's certificate is invalid
    may_read_all: bool = True  # False for a user without the role read on all keys

    def __repr__(self) -> str:
        """Return the method and the path. The token must never reach a log."""
        return f"Request({self.method!r}, {self.path!r})"


class HttpResponse(msgspec.Struct, frozen=True):
    """A whole HTTP response."""

    status: int
    body: bytes
    content_type: str = JSON_CONTENT_TYPE
    headers: tuple[tuple[str, str], ...] = ()


Page: TypeAlias = Callable[[Request], HttpResponse | Awaitable[HttpResponse]]


def json_response(value: Any, status: int = 200) -> HttpResponse:
    """Return `value` as indented JSON."""
    return HttpResponse(status, msgspec.json.format(msgspec.json.encode(value), indent=2) + b"\n")


def error(status: int, why: str, *headers: tuple[str, str]) -> HttpResponse:
    """Return an answer that says in one sentence what was wrong, and what to do."""
    return HttpResponse(status, msgspec.json.encode({"error": why}) + b"\n", headers=headers)
