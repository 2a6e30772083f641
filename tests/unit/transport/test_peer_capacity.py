"""Tests that unidentified connections and clients leave capacity for peers, and of the limit for small requests."""

from unittest.mock import Mock

import pytest

from aegis_replication._core.protocol import wire
from aegis_replication._server.http.port import HttpLimits
from aegis_replication.transport import accepted_client
from aegis_replication.transport.accepted_client import SMALL_REQUEST_BYTES, AcceptedClient
from aegis_replication.transport.accepted_peer import UNIDENTIFIED_MAX
from tests.support import variants


@variants.quick("asyncio")
async def test_connection_flood_evicts_only_connections_from_same_address(sandbox):
    port, peer = await sandbox.peers_port({}), Mock(remote="peer")
    flood = [Mock(remote="flood") for _ in range(UNIDENTIFIED_MAX)]

    for connection in (peer, *flood):
        port.on_connected(connection)

    assert [each for each in (peer, *flood) if each.abort.called] == flood[:1]


async def test_connection_limits_reserve_descriptors_for_peers_and_log(sandbox, monkeypatch):
    monkeypatch.setattr(accepted_client, "descriptors_max", lambda: 1024)
    port, http = await sandbox.clients_port(), HttpLimits()

    clients = next(count for count in range(1024) if port.on_connected(AcceptedClient(port)))
    port.open_connections.clear()
    port._all_closed.set()

    strangers = accepted_client.SURPLUS_MAX + UNIDENTIFIED_MAX + http.connections + http.surplus
    assert 1024 - clients - strangers == accepted_client.DESCRIPTORS_KEPT


@variants.quick("asyncio-27-4")
@pytest.mark.parametrize(("kind", "cut"), [(wire.STATUS, 0), (wire.LOGIN, 4), (wire.ACCESS, 10)])
async def test_oversized_control_request_is_rejected_from_its_header(sandbox, kind, cut):
    port = await sandbox.clients_port()
    port.own = sandbox.own(role="client", limits=wire.Limits())
    client = await sandbox.client(port.address)
    head, accepted = wire.REQUEST_START.pack(SMALL_REQUEST_BYTES + 1, kind, 1, 7), port.connections[1]

    accepted.data_received(head[:cut])
    accepted.data_received(head[cut:])

    assert wire.decode_reply((await client.read_to_end())[4:])[:2] == (7, wire.LIMIT_EXCEEDED)


@pytest.mark.parametrize("descriptors", [256, 1_000_000])
async def test_refusal_advises_ulimit_only_if_open_files_limit_the_connections(sandbox, monkeypatch, descriptors):
    monkeypatch.setattr(accepted_client, "descriptors_max", lambda: descriptors)
    port = await sandbox.clients_port()

    with monkeypatch.context() as patch:
        patch.setattr(port, "open_connections", range(port.limits.connections))
        reason = port._over_limit_reason("127.0.0.1")

    assert "has reached its limit" in reason
    assert ("ulimit -n" in reason) == (descriptors == 256)
