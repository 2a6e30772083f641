"""A fixture that runs real nodes in virtual time. It applies to every test of a module that imports it."""

import asyncio
import sys
from collections.abc import Callable
from typing import Any

import pytest

import aegis_replication._server.local  # noqa: F401  # imported during a test, it would keep the patched clock
from aegis_replication.storage import flush
from tests.support.virtual_time import VirtualLoop


@pytest.fixture(autouse=True)
def _nodes_in_virtual_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give nodes the event loop's clock, and do the work of their threads and flush helpers on the loop."""

    def now_seconds() -> float:
        loop = asyncio.get_running_loop()
        loop.now += 1e-6  # so that a deadline passes which rounding has put just behind its timer
        return loop.now

    async def work_here(work: Callable[..., Any], *arguments: Any) -> Any:
        return work(*arguments)

    for name, module in [*sys.modules.items()]:
        if name.startswith(("aegis_replication._server.node.", "aegis_replication._base.clock")) and hasattr(
            module, "now_seconds"
        ):
            monkeypatch.setattr(module, "now_seconds", now_seconds)
    # A node with a storage engine always starts a helper. While that flushes, virtual time would jump past any timeout.
    monkeypatch.setattr(flush, "can_flush_in_background", lambda: False)
    monkeypatch.setattr(VirtualLoop, "run_in_executor", lambda loop, _, *call: loop.create_task(work_here(*call)))
