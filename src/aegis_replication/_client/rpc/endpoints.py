"""Parse node addresses such as "aegis://n1:7480,n2:7480"."""

import os
from collections.abc import Iterable
from typing import Final

from aegis_replication.errors import InvalidArgument
from aegis_replication.transport.addresses import Address, parse_address
from aegis_replication.transport.kinds import SCHEMES, without_scheme

DEFAULT_PORT: Final = 7480
ENDPOINTS_MAX: Final = 64


def joined_addresses(addresses: str | Iterable[str] | None) -> str:
    """Return the argument of `connect` as one text: a list joined under its scheme, or AEGIS_ENDPOINTS for None."""
    if addresses is None and not (addresses := os.environ.get("AEGIS_ENDPOINTS")):
        raise InvalidArgument("no addresses were given: pass some, such as 'n1:7480,n2:7480', or set AEGIS_ENDPOINTS")
    if isinstance(addresses, str | bytes) or not isinstance(addresses, Iterable):
        return addresses
    listed = list(addresses)
    endpoints = ",".join(endpoint for each in listed for endpoint in parse_endpoints(each))
    schemes = {each.partition("://")[0] + "://" for each in listed if "://" in each}
    if len(schemes) > 1:
        raise InvalidArgument(f"addresses {listed!r} have different schemes: give the same one for all nodes")
    return "".join(schemes) + endpoints


def parse_endpoints(text: str) -> tuple[str, ...]:
    """Return the "host:port" of each node that `text` names. The first or each may have aegis:// or grpc://.

    The default port is 7480. Raises InvalidArgument for another scheme, for anything that isn't an address, and unless
    there are 1 to 64.
    """
    if not isinstance(text, str):
        raise InvalidArgument(f"addresses {text!r}: give text such as 'aegis://n1:7480,n2:7480'")
    if "@" in text:
        raise InvalidArgument(
            "an address must not contain a user or token before '@': use --token-file, or token= in Python"
        )
    scheme, separator, _ = text.partition("://")
    if separator and (not scheme or scheme not in SCHEMES):
        raise InvalidArgument(f"{text!r}: {scheme}:// is not supported; give aegis://host:port,host:port, or grpc://")
    if "://" in (listed := without_scheme(text)):
        raise InvalidArgument(f"addresses {text!r} have different schemes: give the same one for all nodes")
    parts = [part.strip().rstrip("/") for part in listed.split(",") if part.strip()]
    if not 1 <= len(parts) <= ENDPOINTS_MAX:
        raise InvalidArgument(f"{text!r} names {len(parts)} nodes: give 1 to {ENDPOINTS_MAX}, as 'n1:7480,n2:7480'")
    return tuple(dict.fromkeys(_endpoint(part, text) for part in parts))


def _endpoint(part: str, text: str) -> str:
    """Return one address as "host:port". `text` is all that the caller gave, for errors."""
    has_port = ":" in part.rpartition("]")[2]
    try:
        address: Address = parse_address(part if has_port else f"{part}:{DEFAULT_PORT}", what="address")
    except ValueError as error:
        raise InvalidArgument(f"{text!r}: {error}") from None
    return str(address)
