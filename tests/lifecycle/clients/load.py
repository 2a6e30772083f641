"""Calls that arrive at a given rate, whether or not the earlier ones have ended."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from itertools import cycle
from math import inf
from typing import NamedTuple

import aegis_replication as aegis
from tests.lifecycle.clients.programs import OUTAGE
from tests.lifecycle.engines import Put
from tests.lifecycle.nodes import TOKEN
from tests.lifecycle.operator import Operator
from tests.lifecycle.processes import Process, now, spawn


class Result(NamedTuple):
    ended: float
    error: Exception | None


class Load:
    """A program with one client, which gets the `options`. It uses `keys` in turn.

    Without a `value`, it reads. A caller repeats a failed call `retries` times.
    """

    def __init__(
        self, op: Operator, name: str, keys: Sequence[str], value: bytes = b"", retries: int = 0, **options: float
    ) -> None:
        self.process = Process(name, [], lambda kind, process: None)
        self.results: list[Result] = []  # of all attempts, in the order of their ends
        self._op, self._keys, self._value, self._retries = op, keys, value, retries
        self._db = aegis.connect([node.listen for node in op.members], token=TOKEN, **options)

    async def call_each_key(self) -> None:
        await asyncio.gather(*(spawn(self._call(key), self.process) for key in self._keys))

    async def start(self, calls_per_second: float) -> None:
        """Open the sessions, and let calls arrive from now on."""
        await self.call_each_key()
        spawn(self._arrive(calls_per_second, inf), self.process)

    async def burst(self, calls_per_second: float, seconds: float) -> None:
        """Let further calls arrive for a while."""
        await spawn(self._arrive(calls_per_second, now() + seconds), self.process)

    def stop(self) -> None:
        self.process.kill()
        self._op.record.counts += Counter(f"load: {_name_of(each)}" for each in self.results)

    def successes_since(self, time: float) -> int:
        return sum(not each.error for each in self.results if each.ended > time)

    def summary_since(self, time: float) -> str:
        return str(dict(Counter(_name_of(each) for each in self.results if each.ended > time)))

    async def _arrive(self, calls_per_second: float, until: float) -> None:
        keys = cycle(self._keys)
        while now() < until:
            spawn(self._call(next(keys)), self.process)
            await asyncio.sleep(1 / calls_per_second)

    async def _call(self, key: str) -> None:
        for _ in range(1 + self._retries):
            try:
                await (self._write(key) if self._value else self._op.get(self._db, key))
            except OUTAGE as error:
                self._op.record.log(f"{self.process.name}: {type(error).__name__}: {error}")
                self.results.append(Result(now(), error))
            else:
                self.results.append(Result(now(), None))
                return

    async def _write(self, key: str) -> None:
        db, value = self._db, self._value
        await (db.call(Put(key, value)) if self._op.plan.state_machine else db.put(key, value))


def _name_of(result: Result) -> str:
    return type(result.error).__name__ if result.error else "successes"
