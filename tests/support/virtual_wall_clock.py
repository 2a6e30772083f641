"""A fixture that makes the nodes' wall clock follow virtual time, in every test of a module that imports it."""

import asyncio
import time
from types import SimpleNamespace

import pytest


@pytest.fixture(autouse=True)
def _wall_clock_in_virtual_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give nodes a wall clock that is years away from the clients'."""

    def seconds() -> float:
        return 10**9 + asyncio.get_running_loop().time()

    clock = SimpleNamespace(**vars(time) | {"time": seconds, "time_ns": lambda: int(seconds() * 1e9)})
    monkeypatch.setattr("aegis_replication._server.node.node.time", clock)
