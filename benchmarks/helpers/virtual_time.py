"""Processes on virtual time: asyncio event loops in one thread, with their cores and the TCP connections between them.

An iteration of a loop runs for real, and its process's clock advances by the CPU time that it takes. A system call
isn't made, but is charged its measured cost. Iterations run in the order of their virtual start times.
"""

import asyncio
import errno
import time
from collections.abc import Callable, Coroutine
from contextvars import Context
from heapq import heappop, heappush, heapreplace
from itertools import count
from math import inf
from typing import Any

import msgspec

START_SECONDS = 1_000_000.0  # on all virtual clocks


class Cost(msgspec.Struct, frozen=True):
    """The seconds that an operation takes: a fixed part, and a part for each byte."""

    fixed: float = 0.0
    per_byte: float = 0.0

    def of(self, size: int) -> float:
        """Return the seconds for `size` bytes."""
        return self.fixed + self.per_byte * size


class IoCosts(msgspec.Struct, frozen=True):
    """The costs of system calls. `delivery` and `flush_wait` are waiting time, and the others are CPU time."""

    send: Cost
    wake: Cost  # of a process that sleeps until a packet or a timer is due
    receive: Cost
    delivery: Cost  # from the end of a send until the receiver wakes
    flush: Cost
    flush_wait: Cost


def install_clocks() -> None:
    """Make the `time` module read the running loop's clock. Call it before aegis_replication is imported."""

    def seconds(*_: object) -> float:
        loop = asyncio._get_running_loop()
        return START_SECONDS if loop is None else loop.time()

    for name in ("monotonic", "perf_counter", "clock_gettime", "time"):
        setattr(time, name, seconds)
        setattr(time, f"{name}_ns", lambda *_: int(seconds() * 1e9))


class World:
    """The scheduler of all processes.

    Each process has its own core, unless all share `shared_cores`. `meter` returns the CPU seconds used so far.
    `network_seconds` is added to the delivery of each packet.
    """

    def __init__(
        self,
        costs: IoCosts,
        *,
        shared_cores: int = 0,
        network_seconds: float = 0.0,
        meter: Callable[[], float] = time.thread_time,
    ) -> None:
        self.costs, self.network_seconds, self.meter = costs, network_seconds, meter
        self.now = START_SECONDS
        self.listeners: dict[int, tuple[Process, Callable[[], asyncio.Protocol]]] = {}  # by port
        self.order = count()  # breaks ties in heaps
        self._cores_free_at = [self.now] * shared_cores  # a heap
        self._due: list[tuple[float, float, int, Process]] = []  # a heap of (start, ready since, order, process)

    def schedule(self, process: Process, at: float) -> None:
        """Run an iteration of `process` at `at` or as soon as it is free, unless an earlier one is scheduled."""
        at = max(at, process.busy_until)
        if at < process.due_at:
            process.due_at = at
            heappush(self._due, (at, at, next(self.order), process))

    def run(self, seconds: float) -> None:
        """Advance the virtual time by `seconds`."""
        end, due, cores = self.now + seconds, self._due, self._cores_free_at
        while due and due[0][0] < end:
            start, ready_since, order, process = heappop(due)
            if ready_since != process.due_at or process.is_closed():
                continue
            if cores and cores[0] > start:
                heappush(due, (cores[0], ready_since, order, process))
                continue
            self.now, used = start, process.cpu_seconds
            process.iterate(start)
            if cores:
                heapreplace(cores, start + process.cpu_seconds - used)
        self.now = end


class Process(asyncio.AbstractEventLoop):
    """The event loop of one virtual process. An error in a callback is raised by `World.run`."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.cpu_seconds = 0.0
        self.packets = 0  # writes to sockets
        self.busy_until = world.now
        self.due_at = inf  # of the next iteration; -inf during one
        self.sockets: dict[Socket, None] = {}
        self.unsent: dict[Socket, list[bytes]] = {}  # until the end of this iteration
        self._meter = world.meter
        self._offset = 0.0  # from the meter to the clock, during an iteration
        self._waited = 0.0  # seconds of this iteration without a core
        self._ready: list[asyncio.Handle] = []
        self._timers: list[tuple[float, int, asyncio.Handle]] = []
        self._arrivals: list[tuple[float, int, Socket, bytes]] = []
        self._is_killed = False

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Start a task from outside the process."""
        task = self.create_task(work)
        self.world.schedule(self, self.world.now)
        return task

    def kill(self) -> None:
        """End the process, and close its ports and connections as the kernel would."""
        self._is_killed, world = True, self.world
        world.listeners = {port: listener for port, listener in world.listeners.items() if listener[0] is not self}
        for socket in self.sockets:
            socket.peer.process.deliver(socket.peer, b"", max(world.now, socket.last_arrival))

    def charge(self, cpu_seconds: float, wait_seconds: float = 0.0) -> None:
        """Advance the clock for a system call that computes, and then blocks without using a core."""
        self._offset += cpu_seconds + wait_seconds
        self._waited += wait_seconds

    def deliver(self, socket: Socket, data: bytes, at: float) -> None:
        """Make `data` readable on one of this process's sockets at the time `at`. Empty data ends the connection."""
        heappush(self._arrivals, (at, next(self.world.order), socket, data))
        self.world.schedule(self, at)

    def iterate(self, start: float) -> None:
        """Run the ready callbacks and due timers, and read each readable socket once."""
        costs, timers, arrivals = self.world.costs, self._timers, self._arrivals
        ready, self._ready, self.due_at = self._ready, [], -inf
        while timers and timers[0][0] <= start:
            ready.append(heappop(timers)[2])
        readable: dict[Socket, list[bytes]] = {}
        while arrivals and arrivals[0][0] <= start:
            _, _, socket, data = heappop(arrivals)
            readable.setdefault(socket, []).append(data)
        asyncio._set_running_loop(self)
        try:
            self._waited = 0.0
            self._offset = start - self._meter() + (costs.wake.fixed if start > self.busy_until else 0.0)
            for handle in ready:
                if not handle._cancelled:
                    handle._context.run(handle._callback, *handle._args)
            for socket, parts in readable.items():
                socket.read(parts)
            while self.unsent:
                socket, parts = self.unsent.popitem()
                socket.send(b"".join(parts))
            self.busy_until = self.time()
        finally:
            asyncio._set_running_loop(None)
        self.cpu_seconds += self.busy_until - start - self._waited
        while timers and timers[0][2].cancelled():
            heappop(timers)
        self.due_at = inf
        next_at = start if self._ready else min(timers[0][0] if timers else inf, arrivals[0][0] if arrivals else inf)
        self.world.schedule(self, next_at)

    # --- asyncio's interface ---

    def time(self) -> float:
        """Return the process's clock."""
        return self._offset + self._meter()

    def call_soon(self, callback: Callable[..., Any], *args: Any, context: Context | None = None) -> asyncio.Handle:
        """Call `callback` in the next iteration."""
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        return handle

    def call_at(
        self, when: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """Call `callback` in the first iteration that starts at `when` or later."""
        handle = asyncio.Handle(callback, args, self, context)
        heappush(self._timers, (when, next(self.world.order), handle))
        return handle

    def call_later(
        self, delay: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """Call `callback` after `delay` seconds."""
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def create_future(self) -> asyncio.Future[Any]:
        """Return a new future of this loop."""
        return asyncio.Future(loop=self)

    def create_task(self, coro: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        """Return a new task of this loop."""
        return asyncio.Task(coro, loop=self, **options)

    def run_in_executor(self, executor: object, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        """Call `func` in the next iteration, on the process's own core."""

        async def call() -> Any:
            return func(*args)

        return self.create_task(call())

    async def create_connection(
        self, factory: Callable[[], asyncio.Protocol], host: str, port: int
    ) -> tuple[Socket, asyncio.Protocol]:
        """Connect to the virtual process that listens at `port`. Raises ConnectionRefusedError if there is none."""
        if port not in self.world.listeners:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "no virtual process listens there")
        near, far = Socket(self, factory), Socket(*self.world.listeners[port])
        near.peer, far.peer = far, near
        return near, near.open()

    def is_closed(self) -> bool:
        """Return whether the process was killed."""
        return self._is_killed

    def get_debug(self) -> bool:
        """Return False: futures record no tracebacks."""
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Ignore tasks that are collected before they have ended."""


class Socket(asyncio.Transport):
    """One end of a connection without a bandwidth limit. The accepting end opens when its first bytes arrive.

    As in uvloop, writes leave at the end of the iteration, unless the limit of the write buffer is 0.
    """

    peer: Socket

    def __init__(self, process: Process, factory: Callable[[], asyncio.Protocol]) -> None:
        super().__init__({"peername": ("127.0.0.1", 0)})
        self.process, self._factory = process, factory
        self.last_arrival = 0.0  # at the peer
        self._protocol: asyncio.Protocol | None = None
        self._is_buffered, self._is_closing = True, False
        process.sockets[self] = None

    def open(self) -> asyncio.Protocol:
        """Create the protocol, and return it."""
        self._protocol = self._factory()
        self._protocol.connection_made(self)
        return self._protocol

    def read(self, parts: list[bytes]) -> None:
        """Pass all bytes that have arrived to the protocol. An empty last part ends the connection."""
        protocol, data = self._protocol or self.open(), b"".join(parts)
        self.process.charge(self.process.world.costs.receive.of(len(data)))
        if data and not self._is_closing:
            protocol.data_received(data)
        if not parts[-1]:
            self.abort()

    def send(self, data: bytes) -> None:
        """Put `data` on the network."""
        process, world = self.process, self.process.world
        process.packets += 1
        process.charge(world.costs.send.of(len(data)))
        arrival = process.time() + world.costs.delivery.of(len(data)) + world.network_seconds
        self.last_arrival = max(arrival, self.last_arrival)
        self.peer.process.deliver(self.peer, data, self.last_arrival)

    # --- asyncio's interface ---

    def write(self, data: bytes) -> None:
        """Send `data`, now or at the end of the iteration."""
        if self._is_closing:
            return
        if self._is_buffered:
            self.process.unsent.setdefault(self, []).append(data)
        else:
            self.send(data)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Send each write at once if `high` is 0."""
        self._is_buffered = high != 0

    def get_write_buffer_size(self) -> int:
        """Return 0: the network accepts all bytes."""
        return 0

    def is_closing(self) -> bool:
        """Return whether this end was closed."""
        return self._is_closing

    def close(self) -> None:
        """Send the buffered bytes, and end the connection."""
        if self._is_closing:
            return
        self._is_closing = True
        if parts := self.process.unsent.pop(self, None):
            self.send(b"".join(parts))
        self.send(b"")
        del self.process.sockets[self]
        self.process.call_soon(self._protocol.connection_lost, None)

    abort = close


class Port:
    """A virtual port, with the interface of `transport.listening.Port`."""

    def __init__(self, address: str) -> None:
        self.address, self.number = address, int(address.rpartition(":")[2])

    async def serve(self, factory: Callable[[], asyncio.Protocol], *, backlog: int) -> None:
        """Accept connections in the running process."""
        process = asyncio.get_running_loop()
        self._world = process.world
        self._world.listeners[self.number] = process, factory

    def close(self) -> None:
        """Stop accepting connections."""
        del self._world.listeners[self.number]
