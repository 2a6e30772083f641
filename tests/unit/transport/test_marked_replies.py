"""A client port sends a status only to the clients that know it."""

from typing import Any

import pytest

from aegis_replication._core.protocol import wire


@pytest.mark.parametrize(
    ("features", "status"), [(0, wire.INVALID), (wire.READS_MARKED_REFUSALS, wire.CONTEXT_TOO_OLD)]
)
async def test_only_a_client_that_announces_it_gets_a_marked_refusal(sandbox: Any, features: int, status: int) -> None:
    port = await sandbox.clients_port()
    hello = wire.Hello("client", wire.PROTOCOL_LOWEST, wire.PROTOCOL_HIGHEST, features=features)
    client = await sandbox.stranger(port.address, wire.encode_hello(hello))
    await client.hello()
    [connection] = port.connections

    port.reply(connection, wire.encode_reply(7, wire.CONTEXT_TOO_OLD, b"\xa0"), 0)

    expected = wire.encode_reply(7, status, b"\xa0")
    assert await client.read(len(expected)) == expected
