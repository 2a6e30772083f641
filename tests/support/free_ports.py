"""Free loopback addresses for tests."""

import atexit
import socket

from aegis_replication._tools.harness.processes import free_ports

_held = socket.socket()
_held.bind(("127.0.0.1", 0))
atexit.register(_held.close)

NOBODY = f"127.0.0.1:{_held.getsockname()[1]}"
"""An address that refuses each connection: this process holds the port, and never listens there."""


def addresses(count: int) -> list[str]:
    """Return `count` addresses on which no process listens."""
    return [f"127.0.0.1:{port}" for port in free_ports(count)]
