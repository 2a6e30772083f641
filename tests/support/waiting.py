"""Wait for conditions in a cluster of real processes. The deadlines only detect hangs."""

import sys
import time
from collections.abc import Callable
from typing import Any

from aegis_replication._tools.harness.processes import LocalProcesses

HUNG_SECONDS = 120.0 if sys.platform == "win32" else 60.0  # a process starts several times slower under Wine


def until(what: str, look: Callable[[], Any]) -> Any:
    """Return the first true value that `look` gives."""
    deadline = time.monotonic() + HUNG_SECONDS
    while not (found := look()):
        assert time.monotonic() < deadline, f"hung: {what}"
        time.sleep(0.05)
    return found


def group_of(cluster: LocalProcesses, name: str) -> dict[str, Any]:
    """Return the status of a node's replica, as soon as the node answers."""
    return until(f"{name} answers", lambda: cluster.status([name])[name])["groups"]["1"]


def start_all(cluster: LocalProcesses) -> str:
    """Start the nodes, and return the leader once all follow it. With "calm" nodes, it remains the leader."""
    cluster.start()
    cluster.wait_leader()
    cluster.wait_caught_up()
    return cluster.wait_leader()
