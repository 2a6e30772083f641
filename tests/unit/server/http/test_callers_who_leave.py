"""Is a caller who leaves before its answer no error, on either event loop's real connections?"""

import asyncio
import socket
import struct

import pytest

from aegis_replication._server.http.answer import as_json
from aegis_replication._server.http.port import HttpPort
from aegis_replication.cli.loops import loop_factory

CLOSE_WITH_RESET = struct.pack("ii", 1, 0)
HUNG_SECONDS = 60.0  # says "hung", measures nothing


async def callers_leave(client_port: HttpPort, count: int) -> list[BaseException | None]:
    """Connections that ask and are reset at once; what each one's task raised.

    Answers are made one at a time, so that the port has noticed that the later callers left when their turn comes.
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
def test_callers_who_leave_before_their_answer_raise_nothing(loop: str) -> None:
    if loop == "uvloop":
        pytest.importorskip("uvloop")
    client_port = HttpPort("n1", {"/page": lambda _request: as_json({})}, listen="127.0.0.1:0")

    with asyncio.Runner(loop_factory=loop_factory(loop)) as runner:
        raised = runner.run(callers_leave(client_port, 5))

    assert raised == [None] * 5
    assert client_port.requests == {("/page", 200): 5}
    assert not client_port.connections
