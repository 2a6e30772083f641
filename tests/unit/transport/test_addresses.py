"""Tests of address parsing and loopback detection."""

import pytest

from aegis_replication.errors import ConfigError
from aegis_replication.transport.addresses import Address, is_loopback, parse_address
from tests.support import variants


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("127.0.0.1:7001", "127.0.0.1", 7001),
        ("node-1.example:1", "node-1.example", 1),
        ("[::1]:65535", "::1", 65535),
        ("[fe80::1%eth0]:80", "fe80::1%eth0", 80),
    ],
)
def test_address_round_trips_through_parse_and_str(text: str, host: str, port: int) -> None:
    address = parse_address(text, what="listen")

    assert address == (host, port)
    assert str(address) == text


@variants.quick("[]:7")
@pytest.mark.parametrize(
    "text",
    [
        "",
        ":",
        "host",
        "host:",
        ":1",
        "host:0",
        "host:-1",
        "host:65536",
        "host:1e3",
        "host: 1",
        "::1:7",
        "[]:7",
        "//host:1",
        "me@host:1",
        "a,b:1",
        "n1=host:1",
        "*:1",
        " host:1",
        "“host:1",
    ],
)
def test_invalid_address_error_names_setting_and_gives_example(text: str) -> None:
    with pytest.raises(ConfigError, match=r"listen = .*127\.0\.0\.1:7001"):
        parse_address(text, what="listen")


def test_port_0_is_accepted_for_listening() -> None:
    assert parse_address("127.0.0.1:0", what="listen", any_port=True) == ("127.0.0.1", 0)


@variants.quick("example.org-False")
@pytest.mark.parametrize(
    ("host", "expected"),
    [("127.0.0.1", True), ("127.9.9.9", True), ("::1", True), ("localhost", True), ("LOCALHOST", True),
     ("localhost.", True), ("::ffff:127.0.0.1", True), ("::ffff:10.0.0.1", False), ("0.0.0.0", False),
     ("::", False), ("10.0.0.1", False), ("example.org", False)],
)  # fmt: skip
def test_is_loopback_recognizes_only_loopback_hosts(host: str, expected: bool) -> None:
    assert is_loopback(Address(host, 1)) == expected
