"""The tunnels of a client port: their number, their buffers and their end."""

import asyncio
from typing import Any

import pytest

from aegis_replication._core.protocol import wire
from aegis_replication.transport.accepted_client import PortLimits
from tests.support.free_ports import NOBODY

FLOOD = bytes(32 * 2**20)  # more than the kernel's buffers take


@pytest.fixture
def transport_kind() -> str:
    return "tcp"


async def ask(sandbox: Any, port: Any, address: str) -> tuple[Any, int]:
    """Return a new client whose connection is to become a tunnel to `address`, and the status of the reply."""
    client = await sandbox.client(port.address)
    port.open_tunnel(max(port.connections), 7, address)
    (size,) = wire.LENGTH.unpack(await client.read(wire.LENGTH.size))
    return client, wire.decode_reply(await client.read(size))[1]


async def member(sandbox: Any) -> tuple[str, "asyncio.Queue[Any]"]:
    """Return the address of a server that does nothing, and the queue of its connections."""
    accepted: asyncio.Queue[Any] = asyncio.Queue()

    async def serve(connection: Any) -> None:
        accepted.put_nowait(connection)
        await asyncio.Event().wait()

    return await sandbox.server(serve), accepted


async def test_tunnel_beyond_the_limit_is_refused_until_one_has_ended(sandbox: Any, until: Any) -> None:
    port, (address, accepted) = await sandbox.clients_port(limits=PortLimits(tunnels=1)), await member(sandbox)
    first, status = await ask(sandbox, port, address)

    assert (status, (await ask(sandbox, port, address))[1]) == (wire.OK, wire.REFUSED)
    first.close()
    assert await (await accepted.get()).read_to_end() == b""
    await until(lambda: not port.tunnels)
    assert (await ask(sandbox, port, address))[1] == wire.OK


async def test_tunnel_to_a_stopped_member_is_refused(sandbox: Any) -> None:
    client, status = await ask(sandbox, await sandbox.clients_port(), NOBODY)

    assert (status, await client.read_to_end()) == (wire.REFUSED, b"")


async def test_tunnel_outlasts_the_deadlines_of_its_port_and_ends_with_the_member(sandbox: Any) -> None:
    port, (address, accepted) = await sandbox.clients_port(), await member(sandbox)
    client, _ = await ask(sandbox, port, address)
    far = await accepted.get()

    for _ in range(2 * port.limits.handshake):
        port.check_deadlines()
    await far.send(b"last")
    far.close()

    assert await client.read_to_end() == b"last"


@pytest.mark.long
@pytest.mark.parametrize("is_from_client", [True, False])
async def test_tunnel_reads_one_side_only_while_the_other_takes_its_bytes(
    sandbox: Any, until: Any, is_from_client: bool
) -> None:
    port, (address, accepted) = await sandbox.clients_port(), await member(sandbox)
    client, _ = await ask(sandbox, port, address)
    far, (relayed,) = await accepted.get(), port.tunnels
    sides = [(client, relayed.transport), (far, relayed._tunnel.transport)]
    (sender, incoming), (receiver, outgoing) = sides if is_from_client else reversed(sides)

    sending = asyncio.create_task(sender.send(FLOOD))
    await until(lambda: not incoming.is_reading())

    assert outgoing.get_write_buffer_size() < 2 * 2**20
    assert len(await receiver.read(len(FLOOD))) == len(FLOOD)
    await sending
