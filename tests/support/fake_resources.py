"""An external resource in memory, with hooks before and after each of its steps."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

Hook = Callable[[], Awaitable[object]]


async def fail(error: BaseException | None = None) -> None:
    """Raise `error`, by default that of a lost connection."""
    raise error or ConnectionError("the resource is unreachable")


class FakeResource:
    """A list of rows. `once` holds hooks by step, such as "before commit"; `always` runs at all other steps."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.rows: list[str] = []
        self.active: dict[str, list[str]] = {}
        self.prepared: dict[str, list[str]] = {}
        self.once: dict[str, Hook] = {}
        self.always: Hook | None = None

    async def begin(self, xid: str) -> list[str]:
        async with self._step("begin"):
            return self.active.setdefault(xid, [])

    async def prepare(self, xid: str) -> None:
        async with self._step("prepare"):
            self.prepared[xid] = self.active.pop(xid)

    async def commit(self, xid: str) -> None:
        async with self._step("commit"):
            self.rows += self.prepared.pop(xid, [])

    async def rollback(self, xid: str) -> None:
        async with self._step("rollback"):
            self.active.pop(xid, None)
            self.prepared.pop(xid, None)

    async def recover(self) -> list[str]:
        async with self._step("recover"):
            return [*self.prepared]

    async def reaches(self, step: str) -> None:
        """Wait until the next call reaches `step`."""
        barrier = asyncio.Barrier(2)
        self.once[step] = barrier.wait
        await barrier.wait()

    @asynccontextmanager
    async def _step(self, method: str) -> AsyncIterator[None]:
        if hook := self.once.pop(f"before {method}", self.always):
            await hook()
        yield
        if hook := self.once.pop(f"after {method}", self.always):
            await hook()
