"""Fixtures of the tests that need root. `make test-networks` runs them."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.fixture(scope="module")
def own_network():
    """Move this thread, and the processes that it starts, into a new network namespace that has only loopback."""
    if sys.platform != "linux" or os.geteuid() != 0:
        pytest.skip("needs root on Linux")
    if shutil.which("ip") is None:
        pytest.skip("needs ip, from iproute2")
    with Path("/proc/thread-self/ns/net").open("rb") as original:
        try:
            os.unshare(os.CLONE_NEWNET)
        except OSError as error:
            pytest.skip(f"this machine refuses a network namespace: {error.strerror}")
        try:
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            yield
        finally:
            os.setns(original, os.CLONE_NEWNET)
