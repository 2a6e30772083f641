"""A fake HTTP caller that feeds bytes directly into a port's protocol, without a socket or a real clock."""

import asyncio
import json
from typing import Any

import h11

from aegis_replication._server.http.port import HttpPort


class FakeTransport(asyncio.Transport):
    """The connection's other end, in memory. `takes` is False for a caller that reads nothing."""

    def __init__(self) -> None:
        super().__init__()
        self.written = bytearray()
        self.is_ended = False
        self.closed = asyncio.Event()
        self.protocol: Any = None
        self.takes = True

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return ("10.0.0.9", 1234) if name == "peername" else default

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        assert high == 0, "an answer counts as taken only when all of it is"

    def write(self, data: bytes) -> None:
        self.written += data
        if not self.takes:
            self.protocol.pause_writing()

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self.is_ended = True

    def is_closing(self) -> bool:
        return self.closed.is_set()

    def pause_reading(self) -> None:
        pass

    def resume_reading(self) -> None:
        pass

    def abort(self) -> None:
        self.closed.set()

    close = abort


class Caller:
    """One connection to `port`."""

    def __init__(self, client_port: HttpPort, *, takes: bool = True) -> None:
        self.transport = FakeTransport()
        self.transport.takes = takes
        self.protocol = self.transport.protocol = client_port.accept()
        self.protocol.connection_made(self.transport)

    def send(self, data: bytes) -> None:
        self.protocol.data_received(data)

    def leave(self) -> None:
        """Signal the end of the input."""
        self.protocol.eof_received()

    @property
    def is_closed(self) -> bool:
        return self.transport.is_closing()

    async def closed(self) -> float:
        """Wait until the port has closed the connection, and return the loop's time."""
        await self.transport.closed.wait()
        return asyncio.get_running_loop().time()

    async def settle(self) -> None:
        """Let the port do all work that needs no waiting."""
        for _ in range(20):
            await asyncio.sleep(0)

    def answers(self, *methods: str) -> list[tuple[int, dict[str, str], bytes]]:
        """Parse the HTTP responses so far into status, headers and body. The requests are GETs by default."""
        found, client = [], h11.Connection(h11.CLIENT)
        client.receive_data(bytes(self.transport.written))
        if self.is_closed or self.transport.is_ended:
            client.receive_data(b"")
        for method in methods or ("GET",) * 1000:
            if not client.trailing_data[0]:
                break
            client.send(h11.Request(method=method, target="/", headers=[("Host", "x")]))
            client.send(h11.EndOfMessage())
            response = client.next_event()
            assert isinstance(response, h11.Response), response
            body = b""
            while isinstance(event := client.next_event(), h11.Data):
                body += event.data
            assert isinstance(event, h11.EndOfMessage), event
            found.append((response.status_code, {k.decode(): v.decode() for k, v in response.headers}, bytes(body)))
            if client.their_state is not h11.DONE:
                break
            client.start_next_cycle()
        return found

    def answer(self, *methods: str) -> tuple[int, dict[str, str], Any]:
        """Return the only response, with its body decoded from JSON."""
        [(status, headers, body)] = self.answers(*methods)
        return status, headers, json.loads(body) if body else None


def get(path: str, *headers: str, method: str = "GET") -> bytes:
    """Return a well-formed GET request."""
    lines = [f"{method} {path} HTTP/1.1", "Host: localhost", *headers]
    return "\r\n".join(lines).encode() + b"\r\n\r\n"
