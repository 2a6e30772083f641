"""The workload "register": many clients get, put, compare-and-set and increment a few keys."""

import asyncio
import time
from collections.abc import Awaitable, Sequence
from concurrent.futures import ThreadPoolExecutor
from random import Random
from typing import Any, Final

from aegis_replication._base.loop_thread import background_thread
from aegis_replication._base.short_paths import running_loop
from aegis_replication._client.client import Client
from aegis_replication._tools.verify.history import History, Kind, Outcome, Record, Result
from aegis_replication.errors import DeadlineExceeded, OutcomeUnknown, Retryable, SessionExpired

TIMEOUT_SECONDS: Final = 10.0
"""The request timeout. It is long because each unknown outcome makes the history more expensive to check."""

PAUSE_SECONDS_MAX: Final = 0.02
_VALUE_SPACING: Final = 1_000  # every put and cas writes a number of its own, far enough from the next for increments


class RegisterClient:
    """A client that sends one random request at a time, with its own connection and session."""

    def __init__(self, name: str, database: Client, keys: Sequence[str], history: History, random: Random) -> None:
        self.name = name
        self._database = database
        self._keys = keys
        self._history = history
        self._random = random
        # The last value seen for each key, used as the expected value of a compare-and-set.
        self._last_seen_values: dict[str, str | None] = {}
        self._write_count = 0
        self.short_calls = 0  # that have succeeded on a blocking caller's thread, without the event loop

    async def run_one(self) -> None:
        """Send and record one random request. A compare-and-set of a key whose value is unknown becomes a read."""
        key, chance = self._random.choice(self._keys), self._random.random()
        if chance >= 0.85:
            await self._record(key, "increment", self._increment(key), by=1)
        elif chance >= 0.6 and key in self._last_seen_values:
            value, expect = self._new_value(), self._last_seen_values.pop(key)
            await self._record(key, "cas", self._compare_and_set(key, value, expect), value=value, expect=expect)
        elif 0.4 <= chance < 0.6:
            value = self._new_value()
            await self._record(key, "put", self._put(key, value), value=value)
        else:
            await self.read(key)

    async def read(self, key: str) -> None:
        """Perform and record a linearizable read."""
        await self._record(key, "get", self._get(key))

    async def _get(self, key: str) -> str | None:
        found = await self._database.get(key)
        self._last_seen_values[key] = None if found is None else found.value.decode()
        return self._last_seen_values[key]

    async def _put(self, key: str, value: str) -> None:
        await self._database.put(key, value)
        self._last_seen_values[key] = value

    async def _compare_and_set(self, key: str, value: str, expect: str | None) -> bool:
        swap = await self._database.cas(key, value, expect=expect, expect_version=0 if expect is None else None)
        if swap:
            self._last_seen_values[key] = value
        return swap.succeeded

    async def _increment(self, key: str) -> int:
        total = await self._database.increment(key)
        self._last_seen_values[key] = str(total)
        return total

    def _new_value(self) -> str:
        """Return a value that is unique across all clients."""
        self._write_count += 1
        return str((int(self.name[1:]) * 10_000_000 + self._write_count) * _VALUE_SPACING)

    async def _record(self, key: str, op: Kind, asking: Awaitable[Result], **arguments: Any) -> None:
        called = time.monotonic_ns()
        result: Result = None
        outcome: Outcome
        try:
            result = await asking
            outcome = "ok"
            self.short_calls += running_loop() is None
        except OutcomeUnknown, SessionExpired, DeadlineExceeded:
            outcome = "unknown"
        except Retryable:  # nobody could be reached, or took it: it had no effect
            outcome = "failed"
        returned = time.monotonic_ns() if outcome == "ok" else None
        self._history.records.append(Record(self.name, key, op, called, outcome, returned, result=result, **arguments))


class BlockingRegisterClient(RegisterClient):
    """A client whose calls block a thread of its own, and take the short paths, exactly as the blocking API's do."""

    def __init__(self, name: str, database: Client, keys: Sequence[str], history: History, random: Random) -> None:
        super().__init__(name, database, keys, history, random)
        self._thread = ThreadPoolExecutor(1)

    async def run_one(self) -> None:
        await asyncio.wrap_future(self._thread.submit(background_thread().call_short, super().run_one()))

    async def close(self) -> None:
        """Close the connection, which ends a pending call, and stop the thread."""
        await asyncio.to_thread(background_thread().call_close, self._database.close())
        self._thread.shutdown(wait=False)
