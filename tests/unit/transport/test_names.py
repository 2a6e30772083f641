"""Tests of DNS lookups: a hung lookup delays only its own name, and every address of a name is tried."""

import asyncio
import socket
from typing import Any

import pytest

from aegis_replication._core.protocol.wire import Hello
from aegis_replication.errors import ConfigError, Refused, Unavailable
from aegis_replication.transport.client_connection import connect_tcp
from aegis_replication.transport.dialing import first_connected
from aegis_replication.transport.listening import listen, take_port
from aegis_replication.transport.names import LOOKUPS_MAX, NAMES, Names
from tests.support import variants
from tests.support.free_ports import NOBODY

CLIENT = Hello("client", 2, 2)


def port_of(address: str) -> str:
    return address.rpartition(":")[2]


async def connect(address: str, *, timeout: float = 60.0) -> Any:
    return await connect_tcp(address, CLIENT, timeout=timeout, on_replies=lambda _: None, on_lost=lambda _: None)


# --- names ----------------------------------------------------------------------------------------------------------


async def test_concurrent_lookups_of_one_name_are_shared(name_server: Any, until: Any) -> None:
    names = Names()
    name_server.silent.add("n3.test")

    callers = [asyncio.ensure_future(names.find("n3.test")) for _ in range(10)]
    await until(lambda: name_server.asked)
    name_server.ended.set()
    answers = await asyncio.gather(*callers, return_exceptions=True)

    assert name_server.asked == ["n3.test"]
    assert all(isinstance(answer, socket.gaierror) for answer in answers)


async def test_cached_addresses_are_used_while_dns_hangs(name_server: Any) -> None:
    names = Names()
    name_server.addresses["n1.test"] = ["127.0.0.1"]
    await names.find("n1.test")
    name_server.silent.add("n1.test")

    assert await names.find("n1.test") == ("127.0.0.1",)
    assert names.is_lookup_running("n1.test")


async def test_cached_addresses_survive_temporary_dns_errors_but_not_nxdomain(
    name_server: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aegis_replication.transport.names.FALLBACK_SECONDS", 60.0)
    names = Names()
    name_server.addresses["n1.test"] = ["127.0.0.1"]
    await names.find("n1.test")

    name_server.errors["n1.test"] = socket.EAI_AGAIN
    assert await names.find("n1.test") == ("127.0.0.1",)
    name_server.errors["n1.test"] = socket.EAI_NONAME
    with pytest.raises(socket.gaierror):
        await names.find("n1.test")

    name_server.errors["n1.test"] = socket.EAI_AGAIN
    with pytest.raises(socket.gaierror):
        await names.find("n1.test")


@pytest.mark.long
async def test_concurrent_lookups_are_limited(name_server: Any, until: Any) -> None:
    names = Names()
    hosts = [f"n{number}.test" for number in range(LOOKUPS_MAX)]
    name_server.silent.update(hosts)
    callers = [asyncio.ensure_future(names.find(host)) for host in hosts]
    await until(lambda: len(name_server.asked) == LOOKUPS_MAX)

    with pytest.raises(OSError, match="256 other names are being looked up"):
        await names.find("one-more.test")

    name_server.ended.set()
    await asyncio.gather(*callers, return_exceptions=True)


async def test_pending_lookup_is_restarted_after_fork(name_server: Any, until: Any) -> None:
    names = Names()
    name_server.silent.add("n1.test")
    caller = asyncio.ensure_future(names.find("n1.test"))
    await until(lambda: name_server.asked)

    names.reset_after_fork()  # as in the child, where the thread that looks the name up is missing
    name_server.silent.clear()
    name_server.addresses["n1.test"] = ["127.0.0.1"]

    assert await names.find("n1.test") == ("127.0.0.1",)
    caller.cancel()


async def test_connect_timeout_covers_hung_dns_lookup(name_server: Any, until: Any) -> None:
    name_server.silent.add("n3.test")
    await until(lambda: not NAMES.is_lookup_running("n3.test"))  # the lookup of an earlier test would be shared

    with pytest.raises(Unavailable, match=r"the DNS lookup of n3\.test timed out after 0\.05 s"):
        await connect("n3.test:7480", timeout=0.05)


async def test_invalid_host_name_raises_unavailable() -> None:
    with pytest.raises(Unavailable, match="is not a valid host name"):
        await connect(f"{'a' * 63}.{'ü' * 63}.test:7480")


@variants.quick("asyncio")
async def test_hung_dns_lookups_do_not_block_other_peers(name_server: Any, sandbox: Any, until: Any) -> None:
    silent = {f"n{number}": f"n{number}.test:1" for number in range(3, 13)}  # more than a loop has threads
    name_server.silent.update(f"n{number}.test" for number in range(3, 13))
    name_server.addresses["n2.test"] = ["127.0.0.1"]
    second = await sandbox.peers_port({"n1": NOBODY}, own=sandbox.own("n2"))
    first = await sandbox.peers_port({**silent, "n2": f"n2.test:{port_of(second.address)}"})

    await until(lambda: first.connected() == {"n2"})


# --- all addresses of a name ----------------------------------------------------------------------------------------


class Connection:
    def __init__(self, address: str) -> None:
        self.address = address
        self.is_closed = False

    def close(self) -> None:
        self.is_closed = True


async def test_next_address_is_tried_while_first_connect_hangs() -> None:
    async def connect_to(address: str, port: int) -> Connection:
        if address == "silent":
            await asyncio.Event().wait()
        return Connection(address)

    assert (await first_connected(["silent", "good"], 1, connect_to)).address == "good"


async def test_losing_parallel_connection_is_closed() -> None:
    made: list[Connection] = []
    both = asyncio.Event()

    async def connect_to(address: str, port: int) -> Connection:
        made.append(Connection(address))
        if len(made) == 2:
            both.set()
        await both.wait()
        return made[-1] if address == "late" else made[0]

    winner = await first_connected(["early", "late"], 1, connect_to)
    await asyncio.sleep(0)

    assert [connection.is_closed for connection in made] == [connection is not winner for connection in made]


async def test_transient_error_is_raised_when_all_addresses_fail() -> None:
    async def connect_to(address: str, port: int) -> Connection:
        raise Refused("another cluster") if address == "wrong" else ConnectionRefusedError("nobody there")

    with pytest.raises(ConnectionRefusedError):
        await first_connected(["wrong", "down"], 1, connect_to)


@pytest.mark.linux
async def test_client_skips_foreign_server_at_first_address(name_server: Any, sandbox: Any) -> None:
    port = await sandbox.clients_port()
    stranger = await listen(asyncio.Protocol, f"127.0.0.2:{port_of(port.address)}", what="stranger", backlog=1)
    name_server.addresses["n1.test"] = ["127.0.0.2", "127.0.0.1"]

    connection = await connect(f"n1.test:{port_of(port.address)}")

    assert connection.hello.node == "n1"
    connection.close()
    stranger.close()


@variants.quick("asyncio")
@pytest.mark.linux
async def test_peer_skips_foreign_server_at_first_address(name_server: Any, sandbox: Any, until: Any) -> None:
    class Closing(asyncio.Protocol):
        def connection_made(self, transport: Any) -> None:
            transport.abort()

    second = await sandbox.peers_port({"n1": NOBODY}, own=sandbox.own("n2"))
    stranger = await listen(Closing, f"127.0.0.2:{port_of(second.address)}", what="stranger", backlog=1)
    name_server.addresses["n2.test"] = ["127.0.0.2", "127.0.0.1"]

    first = await sandbox.peers_port({"n2": f"n2.test:{port_of(second.address)}"})

    await until(lambda: first.connected() == {"n2"})
    stranger.close()


# --- listening ------------------------------------------------------------------------------------------------------


async def test_address_in_use_raises_config_error() -> None:
    port = await listen(asyncio.Protocol, "127.0.0.1:0", what="peer address", backlog=1)

    with pytest.raises(ConfigError, match=rf"= '{port.address}': cannot listen there \(Address already in use"):
        await listen(asyncio.Protocol, port.address, what="peer address", backlog=1)

    port.close()


@pytest.mark.linux
async def test_listen_binds_every_local_address_of_a_name(name_server: Any) -> None:
    name_server.addresses["n1.test"] = ["192.0.2.1", "127.0.0.1", "127.0.0.2"]  # the first is nowhere

    port = await listen(asyncio.Protocol, "n1.test:0", what="peer address", backlog=1)

    for host in ("127.0.0.1", "127.0.0.2"):
        _, writer = await asyncio.open_connection(host, port.number)
        writer.close()
    port.close()


async def test_listening_on_non_local_name_raises_config_error(name_server: Any) -> None:
    name_server.addresses["n1.test"] = ["192.0.2.1"]

    with pytest.raises(ConfigError, match=r"peer address = 'n1\.test:0'.*give an address of this machine"):
        await take_port("n1.test:0", what="peer address")


@pytest.mark.parametrize(("host", "is_warned"), [("n1.test", True), ("localhost", False), ("127.0.0.1", False)])
async def test_listening_on_a_machine_name_that_resolves_to_loopback_warns(
    name_server: Any, caplog: pytest.LogCaptureFixture, host: str, is_warned: bool
) -> None:
    name_server.addresses[host] = ["127.0.0.1"]

    (await take_port(f"{host}:0", what="peer address")).close()

    assert (f"{host} stands for 127.0.0.1 here, so no other machine can connect" in caplog.text) == is_warned


@variants.quick("asyncio")
async def test_reserved_port_refuses_connections_until_it_serves() -> None:
    port = await take_port("127.0.0.1:0", what="peer address")

    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection("127.0.0.1", port.number)

    port.close()
