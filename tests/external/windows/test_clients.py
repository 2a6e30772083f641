"""Clients and ports on Windows: the proactor loop, Ctrl-C, and locations with drives."""

import asyncio
import socket
import struct
import time
from contextlib import ExitStack, closing

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication._base import clock
from aegis_replication._base.loop_thread import LoopThread
from aegis_replication.contrib._grammar import parse
from aegis_replication.transport.listening import listen
from aegis_replication.transport.tls_layer import open_connection
from tests.support.certificate_sets import Certificates
from tests.support.consoles import CTRL_C, Console
from tests.support.free_ports import NOBODY, addresses
from tests.support.waiting import HUNG_SECONDS, until

BLOCKED = """
import socket
from aegis_replication import sync
from aegis_replication._base.system.waiting import READABLE, wait_for_socket
with sync.open() as db:
    jobs = db.queue("jobs", str)
    jobs.get(timeout=0)  # so that Ctrl-C doesn't arrive during an import
    try:
        print("waiting")
        {wait}
    except KeyboardInterrupt:
        print("interrupted, and then wrote version", db.put("k", "v"))
"""

# Unlike the tests' own process, this has the unchanged default loop.
THREE_NODES = """
import asyncio, sys
import aegis_replication as aegis
from aegis_replication import sync

def count(url):
    with sync.connect(url, tls=aegis.Tls("certs/shop.crt"), timeout=60) as db:
        return [db.increment("count") for _ in range(40)][-1]  # enough calls for the caller's own connection

async def main():
    peers, clients = dict(zip("abc", sys.argv[1:4])), dict(zip("abc", sys.argv[4:]))
    nodes = [
        aegis.open(
            "memory", node_id=name, peers=peers, listen=clients[name], tls=aegis.Tls(f"certs/{name}.crt"), timeout=60
        )
        for name in peers
    ]
    await asyncio.gather(*(node.start() for node in nodes))
    url = ",".join(clients.values()).replace("127.0.0.1", "localhost")
    print(type(asyncio.get_running_loop()).__name__, await asyncio.to_thread(count, url))
    await nodes[0].close()
    async with aegis.connect(url, tls=aegis.Tls("certs/shop.crt"), timeout=60) as db:
        print(await db.increment("count"))
    await asyncio.gather(*(node.close() for node in nodes))

asyncio.run(main())
"""


class Echo(asyncio.Protocol):
    def connection_made(self, transport):
        self.transport, self.lost = transport, asyncio.Event()

    def data_received(self, data):
        self.transport.write(data)
        self.transport.close()

    def connection_lost(self, error):
        self.lost.set()


def test_async_and_blocking_clients_use_a_cluster_with_tls_through_the_end_of_a_node(tmp_path):
    certificates = Certificates(tmp_path / "certs")
    for role, name in [("node", "a"), ("node", "b"), ("node", "c"), ("client", "shop")]:
        certificates.good(role, name)
    (tmp_path / "program.py").write_text(THREE_NODES)

    with closing(Console(tmp_path, "program", "program.py", *addresses(6))) as console:
        assert console.process.wait(2 * HUNG_SECONDS) == 0, console.output

    assert {"ProactorEventLoop 40", "41"} <= {*console.output.splitlines()}
    assert "Traceback" not in console.output


@pytest.mark.parametrize(
    "wait",
    ["jobs.get()", "pair = socket.socketpair(); wait_for_socket(pair[0], READABLE, 3600)"],
    ids=["on the loop", "on a socket"],
)
def test_ctrl_c_interrupts_a_blocking_call(tmp_path, wait):
    (tmp_path / "program.py").write_text(BLOCKED.format(wait=wait))

    with closing(Console(tmp_path, "program", "program.py")) as console:
        until("the program waits", lambda: "waiting" in console.output or console.process.poll() is not None)
        console.press(CTRL_C)

        assert console.process.wait(HUNG_SECONDS) == 0, console.output
    assert "interrupted, and then wrote" in console.output


async def test_port_accepts_connections_after_a_failed_accept(monkeypatch):
    proactor, errors = asyncio.get_running_loop()._proactor, [OSError(0, "the caller has left", None, 64)]
    accept = proactor.accept

    def fail_once(listener):
        if errors:
            raise errors.pop()
        return accept(listener)

    monkeypatch.setattr(proactor, "accept", fail_once)

    with closing(await listen(Echo, "127.0.0.1:0", what="address", backlog=8)) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port.number)
        writer.write(b"hello")

        assert await reader.read() == b"hello"
        assert not errors
        writer.close()
        await writer.wait_closed()


async def test_connection_that_the_other_side_resets_is_closed_without_a_traceback(caplog):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        dialed = await open_connection(Echo, *listener.getsockname(), None)
        with listener.accept()[0] as accepted:
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("HH", 1, 0))

    await dialed.lost.wait()

    assert dialed.transport.get_extra_info("socket").fileno() == -1
    assert caplog.records == []


def test_background_loop_serves_more_sockets_than_select_takes():
    async def receive_all(pairs):
        loop = asyncio.get_running_loop()
        reads = asyncio.gather(*(loop.sock_recv(end, 1) for pair in pairs for end in pair))
        await asyncio.sleep(0)
        for first, second in pairs:
            first.send(b"x")
            second.send(b"x")
        return await reads

    thread = LoopThread("many sockets")
    thread.start()
    with ExitStack() as opened:
        pairs = [[*map(opened.enter_context, socket.socketpair())] for _ in range(260)]
        opened.callback(thread.stop)
        for pair in pairs:
            for end in pair:
                end.setblocking(False)

        assert thread.call(receive_all(pairs)) == [b"x"] * 520


def test_refused_connection_is_reported_in_the_manuals_words():
    with sync.connect(NOBODY, timeout=1) as db, pytest.raises(aegis.AegisError, match="Connection refused"):
        db.get("k")


def test_grpc_is_refused_in_one_line():
    with pytest.raises(aegis.ConfigError, match=r"^[^\n]*runs on Linux only: use TCP$"):
        sync.connect(f"grpc://{NOBODY}")


def test_clock_of_leases_is_the_performance_counter():
    assert time.perf_counter() <= clock.now_seconds() <= time.perf_counter()


@pytest.mark.parametrize(
    ("location", "directory"),
    [
        (r"C:\my shop\data", r"C:\my shop\data"),
        ("C:/shop/data?timeout=2", "C:/shop/data"),
        ("aegis:///C:/my%20shop/data?timeout=2", "C:/my shop/data"),
        (r"aegis://C:\shop/data", r"C:\shop/data"),
        ("aegis://c:7480", None),
    ],
)
def test_location_with_a_drive_is_a_directory(location, directory):
    found = parse(location)

    assert (found.place if found.is_directory else None) == directory


def test_host_of_one_letter_is_not_taken_for_a_drive():
    with pytest.raises(aegis.ConfigError, match="neither a URL nor a plain path"):
        parse("c:7480")
