"""The workload "register": many clients get, put, compare-and-set and increment a few keys."""

import asyncio
import time
from collections.abc import Awaitable, Sequence
from random import Random
from typing import Final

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
        self._is_ending = False

    def end(self) -> None:
        """Stop after the current request."""
        self._is_ending = True

    async def run(self) -> None:
        """Send requests until `end` is called."""
        while not self._is_ending:
            await self.ask(self._random.choice(self._keys))
            await asyncio.sleep(self._random.uniform(0.0, PAUSE_SECONDS_MAX))

    async def ask(self, key: str) -> None:
        """Send and record one random request for `key`."""
        chance = self._random.random()
        if chance < 0.4:
            await self.read(key)
        elif chance < 0.6:
            await self._put(key)
        elif chance < 0.85:
            await self._compare_and_set(key)
        else:
            await self._increment(key)

    async def read(self, key: str) -> None:
        """Perform and record a linearizable read."""

        async def get() -> Result:
            found = await self._database.get(key)
            self._last_seen_values[key] = None if found is None else found.value.decode()
            return self._last_seen_values[key]

        await self._record(key, "get", get())

    async def _put(self, key: str) -> None:
        value = self._new_value()

        async def put() -> Result:
            await self._database.put(key, value)
            self._last_seen_values[key] = value
            return None

        await self._record(key, "put", put(), value=value)

    async def _compare_and_set(self, key: str) -> None:
        if key not in self._last_seen_values:
            await self.read(key)
            return
        value, expect = self._new_value(), self._last_seen_values.pop(key)

        async def compare_and_set() -> Result:
            if expect is None:
                swap = await self._database.cas(key, value, expect_version=0)
            else:
                swap = await self._database.cas(key, value, expect=expect)
            if swap:
                self._last_seen_values[key] = value
            return swap.succeeded

        await self._record(key, "cas", compare_and_set(), value=value, expect=expect)

    async def _increment(self, key: str) -> None:
        async def increment() -> Result:
            total = await self._database.increment(key)
            self._last_seen_values[key] = str(total)
            return total

        await self._record(key, "increment", increment(), by=1)

    def _new_value(self) -> str:
        """Return a value that is unique across all clients."""
        self._write_count += 1
        return str((int(self.name[1:]) * 10_000_000 + self._write_count) * _VALUE_SPACING)

    async def _record(
        self,
        key: str,
        op: Kind,
        asking: Awaitable[Result],
        *,
        value: str | None = None,
        expect: str | None = None,
        by: int | None = None,
    ) -> None:
        called = time.monotonic_ns()
        result: Result = None
        outcome: Outcome
        try:
            result = await asking
            outcome = "ok"
        except (OutcomeUnknown, SessionExpired, DeadlineExceeded):
            outcome = "unknown"
        except Retryable:  # nobody could be reached, or took it: it had no effect
            outcome = "failed"
        returned = time.monotonic_ns() if outcome == "ok" else None
        self._history.records.append(Record(self.name, key, op, called, outcome, returned, value, expect, by, result))
