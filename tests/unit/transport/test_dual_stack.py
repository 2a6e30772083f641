"""Tests of the families that a wildcard address serves. Loopback addresses stand in for the wildcards."""

import asyncio
import errno
import socket
from contextlib import closing

import pytest

from aegis_replication.transport import listening

LOOPBACK = {"::": "::1", "0.0.0.0": "127.0.0.1"}


@pytest.fixture
def errors(monkeypatch):
    """The error that binding a wildcard gives, if any."""
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6")
    found, bind = {}, listening._bind

    def bind_loopback(address: str, port: int) -> socket.socket:
        if address in found:
            raise OSError(found[address], "refused")
        return bind(LOOPBACK[address], 0 if found else port)

    monkeypatch.setattr(listening, "_bind", bind_loopback)
    return found


async def served(address: str) -> list[str]:
    with closing(await listening.listen(asyncio.Protocol, address, what="address", backlog=1)) as port:
        assert {each.getsockname()[1] for each in port._sockets} == {port.number}
        return [each.getsockname()[0] for each in port._sockets]


async def test_ipv6_wildcard_serves_both_families_and_ipv4_wildcard_only_its_own(errors):
    assert await served("[::]:0") == ["::1", "127.0.0.1"]
    assert await served("0.0.0.0:0") == ["127.0.0.1"]


async def test_ipv6_wildcard_serves_ipv4_on_a_machine_without_ipv6(errors):
    errors["::"] = errno.EAFNOSUPPORT

    assert await served("[::]:0") == ["127.0.0.1"]


async def test_ipv6_wildcard_leaves_ipv4_to_a_program_that_has_the_port(errors, caplog):
    errors["0.0.0.0"] = errno.EADDRINUSE

    assert await served("[::]:7480") == ["::1"]
    assert "serves only IPv6" in caplog.text
