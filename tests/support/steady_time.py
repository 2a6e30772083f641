"""An event loop whose clock leaves out stalls, so that a busy machine causes no election and no timeout.

Waiting takes real time, so sockets, disks and threads work as usual. Run as a program, this file runs the program that
its first argument names on such loops.
"""

import asyncio
import runpy
import selectors
import socket
import sys
from typing import Any

from aegis_replication._base import clock

WORK_SECONDS_MAX = 0.001  # that the work of one iteration takes on the loop's clock

real_seconds = clock.now_seconds


class _Selector(selectors.DefaultSelector):
    """Keeps the clock: a wait counts up to its timeout, and the work between two waits up to WORK_SECONDS_MAX."""

    def __init__(self) -> None:
        super().__init__()
        self._woke = (real_seconds(),) * 2  # when the last wait ended, on this clock and on the real one

    def now(self) -> float:
        steady, real = self._woke
        return steady + min(real_seconds() - real, WORK_SECONDS_MAX)

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        steady, began = self.now(), real_seconds()
        ready = super().select(timeout)
        ended = real_seconds()
        self._woke = (steady + (ended - began if timeout is None else min(ended - began, timeout)), ended)
        return ready


class SteadyLoop(asyncio.SelectorEventLoop):
    """An event loop on which no timer is late by more than WORK_SECONDS_MAX for each iteration."""

    def __init__(self) -> None:
        super().__init__(_Selector())
        self._accepted: set[socket.socket] = set()  # connections that have no transport yet

    def time(self) -> float:
        return self._selector.now() if self._selector else real_seconds()

    def _accept_connection2(self, factory: Any, connection: socket.socket, *more: Any) -> Any:
        """Close a connection whose server has closed since it was accepted.

        asyncio leaves it to the garbage collector, whose ResourceWarning would fail whichever test runs then.
        """
        accept = super()._accept_connection2
        self._accepted.add(connection)

        async def accept_or_close() -> None:
            self._accepted.remove(connection)
            if all(each.sockets for each in more if isinstance(each, asyncio.Server)):
                await accept(factory, connection, *more)
            else:
                connection.close()

        return accept_or_close()

    def close(self) -> None:
        super().close()
        for connection in self._accepted:
            connection.close()


def _node_seconds() -> float:
    """Return the time of the running SteadyLoop, and the real time anywhere else."""
    loop = asyncio._get_running_loop()
    return loop.time() if isinstance(loop, SteadyLoop) else real_seconds()


def install() -> None:
    """Make each new event loop of asyncio in this process a SteadyLoop, whose clock its nodes read too."""
    asyncio.new_event_loop = asyncio.events.new_event_loop = SteadyLoop
    for name, module in [*sys.modules.items()]:
        if name.startswith("aegis_replication.") and vars(module).get("now_seconds") is real_seconds:
            module.now_seconds = _node_seconds


if __name__ == "__main__":
    install()
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
