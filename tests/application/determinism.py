"""Virtual clocks and seeded randomness for the whole process, so that a seed determines a run of nodes and clients."""

import asyncio
import gc
import os
import random
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from random import Random
from typing import Any
from unittest.mock import patch

import aegis_replication._server.local  # noqa: F401  # imported during a run, it would keep that run's clock
from tests.support.virtual_time import VirtualLoop

EPOCH_SECONDS = 1_800_000_000  # the wall clock's reading when the loop's is 0


class _NumberedTask(asyncio.Task):
    """A task that hashes by its number instead of its address, so that sets of tasks have a repeatable order."""

    def __init__(self, number: int, coroutine: Any, **options: Any) -> None:
        self._number = number
        super().__init__(coroutine, **options)

    def __hash__(self) -> int:
        return self._number


class _Loop(VirtualLoop):
    """A VirtualLoop that does the work of threads itself."""

    def read_clock(self) -> float:
        self.now += 1e-6  # so that a deadline passes which rounding has put just behind its timer
        return self.now

    def run_in_executor(self, executor: object, work: Callable[..., Any], *arguments: Any) -> asyncio.Task[Any]:
        async def work_here() -> Any:
            return work(*arguments)

        return self.create_task(work_here())


@contextmanager
def deterministic_runner(seed: int) -> Iterator[asyncio.Runner]:
    """Yield a runner in virtual time. During the block, all clocks follow it, and all entropy comes from `seed`."""
    loop, entropy, seed_generator = _Loop(), Random(f"entropy {seed}"), Random.seed
    numbers = count()
    loop.set_task_factory(lambda _, coroutine, **options: _NumberedTask(next(numbers), coroutine, loop=loop, **options))
    replacements = [
        (time, "monotonic", loop.read_clock),
        (time, "time", lambda: EPOCH_SECONDS + loop.now),
        (time, "time_ns", lambda: EPOCH_SECONDS * 10**9 + int(loop.now * 1e9)),
        (os, "urandom", entropy.randbytes),
        (random, "_urandom", entropy.randbytes),  # the source of `secrets`
        (Random, "seed", lambda self, a=None: seed_generator(self, entropy.getrandbits(64) if a is None else a)),
    ]
    for name, module in [*sys.modules.items()]:
        if name.startswith("aegis_replication.") and "now_seconds" in vars(module):
            replacements.append((module, "now_seconds", loop.read_clock))
    with ExitStack() as stack:
        gc.collect()
        gc.disable()  # a collection runs finalizers, at a moment that depends on earlier runs
        stack.callback(gc.enable)
        for replacement in replacements:
            stack.enter_context(patch.object(*replacement))
        yield stack.enter_context(asyncio.Runner(loop_factory=lambda: loop))
