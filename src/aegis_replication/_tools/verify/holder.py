"""The worker process of the workload "lock". It acquires locks, writes under their fences, and reports each step."""

import asyncio
import time
from contextlib import suppress
from random import Random
from typing import Final

from msgspec.structs import replace

from aegis_replication._client.client import Client
from aegis_replication._client.coordination.lock import Held, Lock
from aegis_replication._tools.verify.lock_history import Fenced, Lost, Released, Trusted, Waiting
from aegis_replication._tools.verify.workers import emit_event, run_worker
from aegis_replication.errors import DeadlineExceeded, LeaseLost, OutcomeUnknown, Retryable, SessionExpired

COUNTER_PREFIX: Final = "count/"
TTL_SECONDS: Final = (1.0, 2.0, 3.0)

_WORK_SECONDS_MAX: Final = 0.05  # between two writes
_RETRY_SECONDS: Final = 0.1


async def contend_for_locks(database: Client, random: Random, names: str) -> None:
    """Hold one lock after another. A former holder often writes again, as one that hasn't noticed its loss would."""
    while True:
        emit_event(Waiting())
        held = None
        try:
            async with _draw_lock(database, random, random.randrange(int(names))) as held:
                await _write_while_holding(database, random, held)
        except LeaseLost:
            assert held is not None, "a waiter that loses its lease must queue again"
            emit_event(Lost(*_event_fields(held)))
        except (Retryable, DeadlineExceeded, SessionExpired):
            await asyncio.sleep(_RETRY_SECONDS)
        if held is not None and (held.lost.is_set() or random.random() < 0.2):
            await _increment_fenced(database, held)


def _draw_lock(database: Client, random: Random, number: int) -> Lock:
    """Return the lock, election or semaphore with this number."""
    name, ttl, timeout = f"name{number}", random.choice(TTL_SECONDS), random.choice((None, None, None, 0.0, 0.3))
    if number % 3 == 1:
        return database.election(name, ttl=ttl).campaign("me", timeout=timeout)
    return database.semaphore(name, 2 if number % 3 else 1, ttl=ttl, timeout=timeout)


async def _write_while_holding(database: Client, random: Random, held: Held) -> None:
    """Write a few times, and sometimes for longer than the ttl."""
    for _ in range(random.choice((1, 2, 4)) if random.random() < 0.98 else 60):
        slot, token, at_ns = _event_fields(held)
        emit_event(Trusted(slot, token, at_ns, at_ns + int(held.lease.remaining * 1e9)))
        await asyncio.sleep(random.uniform(0.0, _WORK_SECONDS_MAX))
        await _increment_fenced(database, held)
    emit_event(Released(*_event_fields(held)))


async def _increment_fenced(database: Client, held: Held) -> None:
    """Increment the slot's counter under the fence. With shards, the counter is mostly in another shard."""
    emit_event(sent := Fenced(*_event_fields(held), "sent"))
    with suppress(OutcomeUnknown, SessionExpired):
        try:
            done = await database.batch().fence(held).increment(COUNTER_PREFIX + sent.slot).commit()
        except LeaseLost:
            emit_event(replace(sent, outcome="refused"))
        except (Retryable, DeadlineExceeded):
            emit_event(replace(sent, outcome="failed"))
        else:
            emit_event(replace(sent, outcome="committed", count=done.results[0]))


def _event_fields(held: Held) -> tuple[str, int, int]:
    """Return the slot without its hash tag's braces, the token and the time."""
    return held.key.translate(None, b"{}").decode(), held.token, time.monotonic_ns()


if __name__ == "__main__":
    run_worker(contend_for_locks)
