"""Addresses as users write them, "host:port", and which of them others can connect to."""

import re
import socket
from ipaddress import IPv4Address, ip_address
from typing import Final, NamedTuple

from aegis_replication.errors import ConfigError

_INVALID_HOST_CHARACTERS: Final = re.compile(r"[\s/\\@,;=*?#\"'“”]")
"""Characters that may surround or separate addresses, but never occur in a host name."""


class Address(NamedTuple):
    """A host, by name or IP address, and a port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_address(text: str, *, what: str, any_port: bool = False) -> Address:
    """Return the address that `text` names, such as "host:7001" or "[::1]:7001".

    Port 0, which lets the system choose, is allowed only with `any_port`. Raises ConfigError when `text` is no address;
    `what` names it there.
    """
    host, colon, port_text = str(text).rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    if bracketed:
        host = host[1:-1]
    port = int(port_text) if port_text.isascii() and port_text.isdecimal() and len(port_text) <= 5 else -1
    is_name = host != "" if bracketed else all(0 < len(label) < 64 for label in host.removesuffix(".").split("."))
    is_name = is_name and not _INVALID_HOST_CHARACTERS.search(host)
    if not colon or not is_name or (":" in host and not bracketed) or not (0 if any_port else 1) <= port <= 65535:
        raise ConfigError(f"{what} = {text!r}: must be host:port, such as '127.0.0.1:7001' or '[::1]:7001'")
    return Address(host, port)


def is_loopback(address: Address) -> bool:
    """Return whether only programs of this machine can connect to a port at `address`."""
    if address.host.removesuffix(".").lower() == "localhost":
        return True
    try:
        found = ip_address(address.host)
    except ValueError:
        return False
    return (getattr(found, "ipv4_mapped", None) or found).is_loopback


def is_wildcard(host: str) -> bool:
    """Return whether `host` stands for all addresses of a machine, as 0.0.0.0 does.

    A connection to such an address reaches the local machine.
    """
    try:
        address = ip_address(host)
    except ValueError:
        try:
            return socket.inet_aton(host) == bytes(4)  # "0" and "0.0" are 0.0.0.0, too
        except OSError:
            return False
    return address.is_unspecified or getattr(address, "ipv4_mapped", None) == IPv4Address(0)


def is_unreachable(text: str) -> bool:
    """Return whether `text` is a "host:port" that others cannot connect to. Older versions advertise these."""
    try:
        host, port = parse_address(text, what="address", any_port=True)
    except ConfigError:
        return False
    return not port or is_wildcard(host)


def with_port(text: str, port: int) -> str:
    """Return the "host:port" in `text`, with `port` in place of 0."""
    address = parse_address(text, what="address", any_port=True)
    return str(address if address.port else address._replace(port=port))


def advertised_address(listen: str, beside: str) -> str:
    """Return the address at which others reach a port that listens at `listen`; "" when it isn't known.

    A port that listens on all addresses is reached at the host of `beside`, another port of the same node. A loopback
    address there is of no help: on each machine it stands for that machine.
    """
    host, port = parse_address(listen, what="address", any_port=True)
    if is_wildcard(host):
        host = parse_address(beside, what="address", any_port=True).host if beside else ""
        if not host or is_wildcard(host) or is_loopback(Address(host, port)):
            return ""
    return str(Address(host, port)) if port else ""
