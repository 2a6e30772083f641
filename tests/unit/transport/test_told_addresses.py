"""Tests of the addresses that a node advertises to clients and peers."""

from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from aegis_replication._core.protocol.wire import Hello
from aegis_replication._server.assembly import make_node
from aegis_replication.config.loading import load_config
from aegis_replication.errors import ConfigError
from aegis_replication.transport.addresses import advertised_address, is_unreachable, is_wildcard
from tests.support import variants

PEERS = "n1=10.0.0.1:7481,n2=10.0.0.2:7481,n3=10.0.0.3:7481"


def config_of(**flags: Any) -> Any:
    """Node n1 of three, with these settings of [node]."""
    node = {f"node.{key}": value for key, value in flags.items()}
    settings = {"cluster.node_id": "n1", "cluster.peers": PEERS, "node.insecure": True, **node}
    return load_config(flags=settings, environment={})


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "0", "0.0", "::ffff:0.0.0.0", "0:0:0:0:0:0:0:0"])
def test_is_wildcard_accepts_every_spelling_of_any_address(host: str) -> None:
    assert is_wildcard(host)


@pytest.mark.parametrize("host", ["127.0.0.1", "::1", "n1", "n1.test", "10.0.0.0", "::ffff:10.0.0.1"])
def test_is_wildcard_rejects_specific_hosts(host: str) -> None:
    assert not is_wildcard(host)


@pytest.mark.parametrize("listen", ["0.0.0.0:7480", "[::]:7480"])
def test_wildcard_listener_advertises_the_host_of_its_peer_address(listen: str) -> None:
    assert config_of(listen=listen).advertise == "10.0.0.1:7480"


def test_explicit_advertise_addresses_are_used() -> None:
    assert config_of(listen="0.0.0.0:7480", advertise="db-1.test:80").advertise == "db-1.test:80"
    assert config_of(peer_listen="0.0.0.0:7481", peer_advertise="db-1.test:81").peer_advertise == "db-1.test:81"


def test_no_address_is_derived_from_loopback_or_wildcard_peer_address() -> None:
    assert advertised_address("0.0.0.0:7480", "127.0.0.1:7481") == ""
    assert advertised_address("0.0.0.0:7480", "[::]:7481") == ""
    assert advertised_address("0.0.0.0:7480", "") == ""


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (
            {"advertise": "0.0.0.0:7480"},
            r"node\.advertise = '0\.0\.0\.0:7480': a wildcard address can't be connected to",
        ),
        (
            {"peer_advertise": "[::]:7481"},
            r"node\.peer_advertise = '\[::\]:7481': a wildcard address can't be connected to",
        ),
    ],
)
def test_advertising_a_wildcard_address_raises_config_error(flags: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        config_of(**flags)


def test_wildcard_listener_requires_advertise_if_it_cannot_be_derived() -> None:
    on_loopback = {"cluster.node_id": "a", "cluster.peers": "a=127.0.0.1:1,b=127.0.0.1:2", "node.insecure": True}

    with pytest.raises(ConfigError, match=r"node\.listen = '0\.0\.0\.0:7480': clients can't connect.*--advertise"):
        load_config(flags={**on_loopback, "node.listen": "0.0.0.0:7480"}, environment={})


@variants.quick("uvloop")
async def test_ephemeral_ports_are_advertised_after_binding(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hello = Hello("client", 2, 2, cluster="aegis")
    monkeypatch.setattr("aegis_replication._server.assembly.greet_cluster", AsyncMock(return_value=hello))
    flags = {
        "cluster.node_id": "n1",
        "cluster.join": "127.0.0.1:1",
        "node.data": str(tmp_path / "n1"),
        "node.listen": "127.0.0.1:0",
        "node.peer_listen": "127.0.0.1:0",
    }

    node = await make_node(load_config(flags=flags, environment={}))
    await node.start()
    port, peers, told = node.client_ports[0], node.peer_transport, node.options.peer_info
    await node.stop()

    assert (told.client_address, told.peer_address) == (port.address, peers.address)
    assert not is_unreachable(port.address)
