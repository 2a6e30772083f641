"""Connections to a node that runs on another event loop of the same program."""

import asyncio
from unittest.mock import Mock

import pytest

from aegis_replication._client.rpc.local_ports import LocalDialer, LocalPort
from aegis_replication._core.protocol import wire
from aegis_replication.transport.memory_clients import MemoryClientPort


@pytest.mark.parametrize(("is_closed", "expected"), [(False, ["n1 stops"]), (True, [])])
def test_stop_of_the_node_is_reported_unless_the_connection_was_closed(is_closed, expected):
    port, reasons = MemoryClientPort(wire.Hello("client", wire.PROTOCOL_LOWEST, wire.PROTOCOL_HIGHEST, node="n1")), []
    # The loops take turns on this thread, so that the order of events is fixed.
    with asyncio.Runner() as node, asyncio.Runner() as client:
        node.run(port.start(Mock()))
        dialer = LocalDialer({"n1": LocalPort(port, node.get_loop())})
        dialing = client.get_loop().create_task(
            dialer.dial("n1", timeout=60, on_replies=Mock(), on_lost=reasons.append)
        )
        while not dialing.done():
            client.run(asyncio.sleep(0))
            node.run(asyncio.sleep(0))
        connection = dialing.result()

        node.run(port.stop())
        if is_closed:
            connection.close()
        client.run(asyncio.sleep(0))

    assert reasons == expected
