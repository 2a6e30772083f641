"""Tests of HTTP clients that disconnect before their response, over real connections on both event loops."""

import asyncio
import socket
import struct

import pytest

from aegis_replication._server.http.answer import json_response
from aegis_replication._server.http.port import HttpPort
from aegis_replication.cli.loops import loop_factory

CLOSE_WITH_RESET = struct.pack("ii", 1, 0)
HUNG_SECONDS = 60.0  # says "hung", measures nothing


async def callers_leave(client_port: HttpPort, count: int) -> list[BaseException | None]:
    """Send requests on connections that are reset at once, and return the exception of each connection's task.

    Responses are produced one at a time, so the port notices the later resets before it responds to them.
    """
    loop = asyncio.get_running_loop()
    client_port.open()
    callers = []
    with socket.create_server(("127.0.0.1", 0)) as listener:
        for _ in range(count):
            callers.append(socket.create_connection(listener.getsockname()))
            await loop.connect_accepted_socket(client_port.accept, listener.accept()[0])
    tasks = [connection.task for connection in client_port.connections]
    for caller in callers:
        caller.sendall(b"GET /page HTTP/1.1\r\nHost: localhost\r\n\r\n")
        caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, CLOSE_WITH_RESET)
        caller.close()
    async with asyncio.timeout(HUNG_SECONDS):
        await asyncio.wait(tasks)
    return [task.exception() for task in tasks]


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_disconnect_before_the_response_raises_no_error(loop: str) -> None:
    if loop == "uvloop":
        pytest.importorskip("uvloop")
    client_port = HttpPort("n1", {"/page": lambda _request: json_response({})}, listen="127.0.0.1:0")

    with asyncio.Runner(loop_factory=loop_factory(loop)) as runner:
        raised = runner.run(callers_leave(client_port, 5))

    assert raised == [None] * 5
    assert client_port.requests == {("/page", 200): 5}
    assert not client_port.connections
