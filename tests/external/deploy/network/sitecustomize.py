"""Gives a process the network of a container, on loopback. Python imports this module at startup.

The wildcard address and localhost become the host's own loopback address, and other names come from a JSON file.
"""

import json
import os
import socket
from pathlib import Path

_getaddrinfo = socket.getaddrinfo


def getaddrinfo(host, *arguments, **options):
    addresses = json.loads(Path(os.environ["TEST_HOSTS"]).read_bytes())
    addresses["0.0.0.0"] = addresses["localhost"] = os.environ["TEST_ADDRESS"]
    if host not in addresses and not host.startswith("127."):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    return _getaddrinfo(addresses.get(host, host), *arguments, **options)


socket.getaddrinfo = getaddrinfo
if "TEST_HOST_NAME" in os.environ:
    socket.gethostname = lambda: os.environ["TEST_HOST_NAME"]
