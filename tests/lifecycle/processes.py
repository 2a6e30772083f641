"""Processes in virtual time. A context variable says to which of them each callback of the event loop belongs."""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextvars import Context, ContextVar
from typing import Any

CURRENT: ContextVar["Process | None"] = ContextVar("process", default=None)
"""The running process. It is None for the operator and the faults, which never fail."""


class Process:
    """One run of a node, a tool or a program. Its callbacks wait while it is paused, and never run once it is dead."""

    def __init__(self, name: str, disks: Sequence[Any], on_event: Callable[[str, "Process"], None]) -> None:
        self.name, self.disks, self._on_event = name, disks, on_event
        self.is_dead = False
        self.is_stray = False  # see `Node`
        self.restart_seconds = 1.0  # from its end until the service manager starts the next one
        self.stop = asyncio.Event()  # set by SIGTERM
        self.exited = asyncio.Event()  # set once it is dead, and another process can use its disks
        self.streams: list[Any] = []  # its ends of connections
        self.storages: list[Any] = []
        self.member: Any = None  # the EmbeddedNode of `aegis node start`
        self.blocked_seconds = 0.0  # within the running callback
        self._pauses = 0
        self._held: list[asyncio.Handle] = []

    def tell(self, kind: str) -> None:
        """Report a packet, a flush or a change of members or leader, at which a fault may strike."""
        if not self.is_dead:
            self._on_event(kind, self)

    def holds(self, callback: asyncio.Handle) -> bool:
        """Return whether `callback` must not run now, and keep it if so."""
        if self.is_dead or self._pauses:
            self._held.append(callback)
        return self.is_dead or self._pauses > 0

    def block(self, seconds: float) -> None:
        """Let the running callback take `seconds` longer. The clock runs ahead until `end_block`."""
        asyncio.get_running_loop().now += seconds
        self.blocked_seconds += seconds

    def end_block(self) -> None:
        """Put the clock back after a blocked callback, and pause until the other processes have caught up."""
        seconds, self.blocked_seconds = self.blocked_seconds, 0.0
        asyncio.get_running_loop().now -= seconds
        self.pause()
        after(seconds, self.resume)

    def pause(self) -> None:
        self._pauses += 1

    def resume(self) -> None:
        self._pauses -= 1
        if not (self._pauses or self.is_dead):
            asyncio.get_running_loop()._ready.extend(self._held)
            self._held.clear()

    def kill(self, *, cuts_power: bool = False) -> None:
        """End the process at this moment, even in the middle of a callback.

        That callback runs to its end, because an exception would let the process clean up. But it sends nothing more,
        and its disks are then put back to what they hold now.
        """
        if self.is_dead:
            return
        self.is_dead = True
        images = [disk.image(after_power_cut=cuts_power) for disk in self.disks]
        for stream in self.streams:
            stream.abort()
        asyncio.get_running_loop().call_soon(self._release, images, context=Context())

    def _release(self, images: list[Any]) -> None:
        for storage in self.storages:
            storage.fail("killed")
            storage.close()
        for disk, image in zip(self.disks, images, strict=True):
            disk.reset(image)
        self.exited.set()


def context_of(process: Process | None) -> Context:
    """Return a context whose callbacks belong to `process`."""
    context = Context()
    context.run(CURRENT.set, process)
    return context


def spawn(work: Coroutine[Any, Any, Any], process: Process | None = None) -> asyncio.Task[Any]:
    """Run `work` as a task of `process`. If it raises, the event loop's exception handler is called at once."""
    task = asyncio.get_running_loop().create_task(work, context=context_of(process))
    task.add_done_callback(lambda _: task.cancelled() or task.result(), context=Context())
    return task


def after(seconds: float, call: Callable[..., object], *arguments: Any) -> None:
    """Call `call` later, whatever happens to the current process."""
    asyncio.get_running_loop().call_later(seconds, call, *arguments, context=Context())


def now() -> float:
    """Return the virtual time in seconds."""
    return asyncio.get_running_loop().time()
