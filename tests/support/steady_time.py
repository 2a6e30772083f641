"""An event loop whose clock leaves out stalls, so that a busy machine causes no election and no timeout.

Waiting takes real time, so sockets, disks and threads work as usual. Run as a program, this file runs the program that
its first argument names on such loops.
"""

import asyncio
import runpy
import selectors
import socket
import sys
from math import inf
from pathlib import Path
from typing import Any

from aegis_replication._base import clock, loop_thread, short_paths

WORK_SECONDS_MAX = 0.001  # that the work of one iteration takes on the loop's clock

real_seconds = clock.now_seconds


if sys.platform == "win32":  # each system's default loop
    _BaseLoop, _BaseSelector = asyncio.ProactorEventLoop, asyncio.IocpProactor
else:
    _BaseLoop, _BaseSelector = asyncio.SelectorEventLoop, selectors.DefaultSelector


class _Selector(_BaseSelector):
    """Keeps the clock: a wait counts up to its timeout, and the work between two waits up to WORK_SECONDS_MAX."""

    def __init__(self) -> None:
        super().__init__()
        # When the present wait or work began, on this clock and on the real one, and how long it may count.
        self._span = (real_seconds(), real_seconds(), WORK_SECONDS_MAX)

    def now(self) -> float:
        steady, real, longest = self._span
        return steady + min(real_seconds() - real, longest)

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self._span = (self.now(), real_seconds(), inf if timeout is None else timeout)
        ready = super().select(timeout)
        self._span = (self.now(), real_seconds(), WORK_SECONDS_MAX)
        return ready


class SteadyLoop(_BaseLoop):
    """An event loop on which no timer is late by more than WORK_SECONDS_MAX for each iteration."""

    def __init__(self) -> None:
        super().__init__(_Selector())
        self._accepted: set[socket.socket] = set()  # connections that have no transport yet

    def time(self) -> float:
        return self._selector.now() if self._selector else real_seconds()

    def _accept_connection2(self, factory: Any, connection: socket.socket, *more: Any, **options: Any) -> Any:
        """Close a connection whose server has closed since it was accepted.

        asyncio leaves it to the garbage collector, whose ResourceWarning would fail whichever test runs then.
        """
        accept = super()._accept_connection2
        self._accepted.add(connection)

        async def accept_or_close() -> None:
            self._accepted.remove(connection)
            if all(each.sockets for each in more if isinstance(each, asyncio.Server)):
                await accept(factory, connection, *more, **options)
            else:
                connection.close()

        return accept_or_close()

    async def sock_accept(self, listener: socket.socket) -> tuple[socket.socket, Any]:
        """Do the same on the proactor loop, for a connection whose task is cancelled before it has resumed."""
        if sys.platform != "win32":
            return await super().sock_accept(listener)
        accepting = self._proactor.accept(listener)
        try:
            return await accepting
        except asyncio.CancelledError:
            if not accepting.cancelled() and accepting.exception() is None:
                accepting.result()[0].close()
            raise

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
    # Blocking calls take their short paths, and read the background loop's clock there.
    short_paths.system_time = lambda: loop_thread.background_thread().loop.time()
    loop_thread.LoopThread._has_system_clock = property(
        lambda thread: thread is loop_thread._background_thread, lambda thread, value: None
    )


if __name__ == "__main__":
    install()
    del sys.argv[0]
    sys.path[0] = str(Path(sys.argv[0]).parent)  # as when Python runs the script
    runpy.run_path(sys.argv[0], run_name="__main__")
