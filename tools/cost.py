"""Count the function calls, turns and packets of a write and a read, alone and in a batch.

Three more workloads show the cost for each element of a value: a query and a command of a class whose objects hold
sets, and a large command of an own machine that has a default factory.

The real client and three real nodes run in this process, with logs on disk, the in-memory transport and a virtual
clock. The counts therefore don't depend on the speed or load of the machine. Sockets, TLS and heartbeats are left out.

A call counts if the package is the caller or the callee; built-in functions and resumed coroutines are included. Calls
within other libraries and the frames of comprehensions don't count, because they differ between versions of Python.
"""

import argparse
import asyncio
import gc
import json
import selectors
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass
from types import FrameType
from typing import Any, NamedTuple

import msgspec

BATCH = 64
ELEMENTS = 100
ROUNDS = 4
VALUE = bytes(256)
SEGMENT_BYTES = 2 * 1024 * 1024  # holds all writes of a run, and is quick to preallocate

_PACKAGE = "aegis_replication."


class Cost(NamedTuple):
    """The mean counts for one request or one whole batch, summed over the client and all nodes."""

    calls: float
    turns: float
    packets: float  # between nodes, plus requests and replies
    calls_by_function: dict[str, float]


class VirtualClock(selectors.SelectSelector):
    """A selector that advances its own clock instead of waiting for a timer."""

    seconds = 1000.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Return the files that are ready. If none is, advance the clock by `timeout`."""
        ready = super().select(None if timeout is None else 0)
        if timeout and not ready:
            self.seconds += timeout
        self.seconds += 1e-9  # otherwise a timer that rounding makes early would be rearmed forever
        return ready

    def install(self) -> None:
        """Replace the clocks of the `time` module for the rest of the process."""
        for name in ("monotonic", "perf_counter", "clock_gettime", "time"):
            setattr(time, name, lambda *_: self.seconds)
            setattr(time, f"{name}_ns", lambda *_: int(self.seconds * 1e9))


class SingleThreadLoop(asyncio.SelectorEventLoop):
    """An event loop that runs executor jobs itself, so that no thread races with the virtual clock."""

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        """Call `func` in the next iteration, and return the future of its result."""

        async def call() -> Any:
            return func(*args)

        return self.create_task(call())


class CallCounter:
    """Counts calls by function. A call that leaves the package is charged to the calling function."""

    def __init__(self) -> None:
        self.calls: Counter[str] = Counter()

    def on_event(self, frame: FrameType, event: str, callee: Any) -> None:
        """Count one event of `sys.setprofile`."""
        if event == "c_call" and callee.__name__ != "__enter__":  # a `with` counts once, by its exit
            name = _function_name(frame)
        elif event == "call":
            name = _function_name(frame) or _function_name(frame.f_back)
        else:
            return
        if name:
            self.calls[name] += 1


def _function_name(frame: FrameType | None) -> str:
    """Return the module and name of a frame's function, or "" if it is outside the package."""
    if frame is None or not (module := frame.f_globals.get("__name__", "")).startswith(_PACKAGE):
        return ""
    return f"{module.removeprefix(_PACKAGE)}:{frame.f_code.co_qualname.partition('.<locals>')[0]}"


async def measure(nodes: list[Any], request: Callable[[str], Awaitable[object]], count: int) -> Cost:
    """Return the cost of `count` concurrent requests, including the work that follows their replies."""

    async def run_round() -> None:
        await asyncio.gather(*[request(f"key-{number:02}") for number in range(count)])
        await asyncio.sleep(1e-5)  # returns when all nodes are idle

    def turns() -> int:
        return sum(node.turns for node in nodes)

    def packets() -> int:
        return sum(node.peer_transport.counts["sent"] + 2 * node.notifications.requests for node in nodes)

    for _ in range(ROUNDS):  # warm-up: creates the keys on all nodes, and completes periodic work
        await run_round()
    counter, turns_before, packets_before = CallCounter(), turns(), packets()
    sys.setprofile(counter.on_event)
    try:
        for _ in range(ROUNDS):
            await run_round()
    finally:
        sys.setprofile(None)
    return Cost(
        calls=counter.calls.total() / ROUNDS,
        turns=(turns() - turns_before) / ROUNDS,
        packets=(packets() - packets_before) / ROUNDS,
        calls_by_function={name: calls / ROUNDS for name, calls in sorted(counter.calls.items())},
    )


async def measure_keys(directory: str) -> dict[str, Cost]:
    """Start a cluster in `directory`, and return the cost of each workload on keys."""
    # Imported after `VirtualClock.install`, because the package chooses its clock on import.
    from aegis_replication import LocalCluster
    from aegis_replication.storage.directory import DirectoryStorage

    DirectoryStorage.open.__kwdefaults__["segment_bytes"] = SEGMENT_BYTES
    async with LocalCluster(3, directory=directory, seed=1) as cluster:
        db, nodes = cluster.client(), list(cluster.nodes.values())
        await db.put("first", VALUE)
        await asyncio.sleep(1)  # until the nodes have preallocated their segments
        return {
            "1 write": await measure(nodes, lambda key: db.put(key, VALUE), 1),
            "1 read": await measure(nodes, db.get, 1),
            f"{BATCH} writes": await measure(nodes, lambda key: db.put(key, VALUE), BATCH),
            f"{BATCH} reads": await measure(nodes, db.get, BATCH),
        }


async def measure_class() -> dict[str, Cost]:
    """Return the cost of a query and a command on a list of objects with a set of text and a `__post_init__`."""
    import aegis_replication as aegis

    @dataclass
    class Post:
        likes: int
        tags: set[str]

        def __post_init__(self) -> None:
            assert self.likes >= 0

    class Blog(aegis.StateMachine):
        posts: list[Post]

        def __init__(self) -> None:
            self.posts = [Post(0, {"a", "b", "c"}) for _ in range(ELEMENTS)]

        @aegis.query
        def count(self) -> int:
            return sum(len(post.tags) for post in self.posts)

        @aegis.command
        def like(self) -> None:
            self.posts[0].likes += 1

    async with aegis.LocalCluster(1, machines=[Blog], seed=1) as cluster:
        blog, nodes = cluster.client().machine(Blog), list(cluster.nodes.values())
        return {
            "sets write": await measure(nodes, lambda _: blog.like(), 1),
            "sets read": await measure(nodes, lambda _: blog.count(), 1),
        }


async def measure_own_machine() -> dict[str, Cost]:
    """Return the cost of a command with many rows beside a field that has a default factory."""
    from aegis_replication import LocalCluster
    from aegis_replication.state_machine.base import CommandMachine

    class Load(msgspec.Struct, array_like=True, tag=1):
        rows: list[tuple[int, float]]
        created: float = msgspec.field(default_factory=time.time)

    class Sink(CommandMachine):
        kind = "sink"

        def __init__(self) -> None:
            self.handlers = {Load: lambda _: None}

        def query(self, query: Any) -> None:
            pass

        def freeze(self) -> Iterator[bytes]:
            return iter([b"empty"])

        def restore(self, pieces: Iterable[bytes]) -> None:
            pass

    async with LocalCluster(1, state_machine=Sink, seed=1) as cluster:
        db, command = cluster.client(), Load([(number, 0) for number in range(ELEMENTS)])
        return {"factory": await measure(list(cluster.nodes.values()), lambda _: db.call(command), 1)}


def print_table(costs: dict[str, Cost], *, by_function: bool) -> None:
    """Print one column for each workload, and one row for each count."""
    rows = {name: [getattr(cost, name) for cost in costs.values()] for name in ("calls", "turns", "packets")}
    if by_function:
        for name in sorted({name for cost in costs.values() for name in cost.calls_by_function}):
            rows[name] = [cost.calls_by_function.get(name, 0) for cost in costs.values()]
    print("".join(f"{workload:>11}" for workload in costs))
    for name, counts in rows.items():
        print("".join(f"{count:>11g}" for count in counts), name, sep="  ")


def main() -> None:
    """Measure all workloads and print the counts."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--functions", action="store_true", help="add a row for each function, to compare with diff")
    parser.add_argument("--json", action="store_true", help="print all counts as JSON")
    arguments = parser.parse_args()
    gc.disable()  # finalizers would be charged to whichever function runs
    clock = VirtualClock()
    clock.install()
    with (
        tempfile.TemporaryDirectory(prefix="aegis-cost-") as directory,
        asyncio.Runner(debug=False, loop_factory=lambda: SingleThreadLoop(clock)) as runner,
    ):
        costs = runner.run(measure_keys(directory)) | runner.run(measure_class()) | runner.run(measure_own_machine())
    if arguments.json:
        print(json.dumps({workload: cost._asdict() for workload, cost in costs.items()}))
    else:
        print_table(costs, by_function=arguments.functions)


if __name__ == "__main__":
    main()
