"""Fixtures of the tests that need root. `make test-networks` runs them."""

import ctypes
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

_CLONE_NEWNET = 0x40000000


@pytest.fixture(scope="module")
def own_network():
    """Move this thread, and the processes that it starts, into a new network namespace that has only loopback."""
    if sys.platform != "linux" or os.geteuid() != 0:
        pytest.skip("needs root on Linux")
    if shutil.which("ip") is None:
        pytest.skip("needs ip, from iproute2")
    libc = ctypes.CDLL(None, use_errno=True)  # os.unshare needs Python 3.12
    with Path("/proc/thread-self/ns/net").open("rb") as original:
        if libc.unshare(_CLONE_NEWNET):
            pytest.skip(f"this machine refuses a network namespace: {os.strerror(ctypes.get_errno())}")
        try:
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            yield
        finally:
            assert libc.setns(original.fileno(), _CLONE_NEWNET) == 0, os.strerror(ctypes.get_errno())
