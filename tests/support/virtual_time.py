"""An event loop whose clock jumps to the next timer, so that tests see seconds pass without waiting."""

import asyncio
import os
import random
import selectors
import tempfile
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from itertools import count
from types import SimpleNamespace
from typing import Any, TypeVar
from unittest.mock import patch

from aegis_replication._client.transactions import tickets

T = TypeVar("T")

# Seeded for each test by tests/conftest.py, and not for each `run`, in which a restarted client would repeat its ids.
ENTROPY = random.Random(0)
# tempfile creates its generator at its first use. Within `run`, that would shift the draws of whichever test is first.
tempfile.TemporaryDirectory().cleanup()


class _Selector(selectors.SelectSelector):
    def __init__(self) -> None:
        super().__init__()
        self.loop: VirtualLoop

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        # The loop's own socket carries only wake-ups and signals, which can wait until the loop is idle.
        if timeout == 0 and len(self._readers) == 1 and not self._writers:
            return []
        ready = super().select(0)
        if not ready and timeout is None:
            raise AssertionError("everybody waits, and no timer is set: this would hang for ever")
        if not ready and timeout:
            self.loop.now += timeout
        return ready


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop in virtual time. Its tasks may wait only for timers and other tasks."""

    def __init__(self) -> None:
        self.now = 1000.0
        selector = _Selector()
        selector.loop = self
        super().__init__(selector)

    def time(self) -> float:
        return self.now


@contextmanager
def _seeded_entropy() -> Iterator[None]:
    """Let `Random()`, `secrets` and `os.urandom` draw from ENTROPY, so that timeouts and ids repeat in each run."""
    seed = random.Random.seed

    def seed_by_default(self: random.Random, a: Any = None, version: int = 2) -> None:
        seed(self, ENTROPY.getrandbits(128) if a is None else a, version)

    with (
        patch.object(random.Random, "seed", seed_by_default),
        patch.object(random, "_urandom", ENTROPY.randbytes),
        patch.object(os, "urandom", ENTROPY.randbytes),
    ):
        yield


def run(main: Coroutine[Any, Any, T]) -> T:
    """Run `main` to its end in virtual time. It patches the whole process, so don't fork or run two at once."""
    with _seeded_entropy(), asyncio.Runner(loop_factory=VirtualLoop) as runner:
        # In virtual time, reservations often have equal ages. Their random owner ids would then decide the order.
        owners = count(1)
        with patch.object(tickets, "secrets", SimpleNamespace(randbits=lambda _: next(owners))):
            return runner.run(main)
