"""The workload "lock": worker processes hold locks, and are checked for mutual exclusion, rising tokens and fences.

A slot is the holder key of a lock, a semaphore or an election. Times are readings of the machine's monotonic clock.
"""

import asyncio
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import pairwise
from random import Random
from typing import Any, Final, Literal, TypeAlias

import msgspec
from msgspec.structs import replace

from aegis_replication._client.client import Client
from aegis_replication._client.coordination.lock import Held, Lock
from aegis_replication._tools.harness.polling import wait_until
from aegis_replication._tools.verify.workers import (
    WorkerPool,
    Workload,
    WorkloadSetup,
    emit_event,
    run_worker,
)
from aegis_replication.errors import DeadlineExceeded, LeaseLost, OutcomeUnknown, Retryable, SessionExpired

COUNTER_PREFIX: Final = "count/"
TTL_SECONDS: Final = (1.0, 2.0, 3.0)

_WORK_SECONDS_MAX: Final = 0.05  # between two writes
_RETRY_SECONDS: Final = 0.1


class _Event(msgspec.Struct, frozen=True, gc=False, tag=True):
    """Something that the holder of `slot` with `token` did at `at_ns`."""

    slot: str
    token: int
    at_ns: int


class Trusted(_Event, frozen=True):
    """The holder's client has promised that the slot stays held until `until_ns`, unless it is released."""

    until_ns: int


class Released(_Event, frozen=True):
    """The holder is about to release the slot."""


class Lost(_Event, frozen=True):
    """The holder's block has raised LeaseLost."""


class Fenced(_Event, frozen=True):
    """A fenced increment of the slot's counter was called. `count` is its result if it was committed."""

    outcome: Literal["sent", "committed", "refused", "failed"]  # "sent" precedes the others, unless the end is unknown
    count: int = 0


class Waiting(msgspec.Struct, frozen=True, gc=False, tag=True):
    """A worker is about to ask for a lock."""


LockEvent: TypeAlias = Trusted | Released | Lost | Fenced | Waiting


class _Acquisition(msgspec.Struct):
    """One acquisition: who made it, when it was known at the latest, and until when it was trusted."""

    worker: str
    acquired_ns: int
    until_ns: int


def find_violations(events: Mapping[str, Iterable[LockEvent]], counters: Mapping[str, int] | None) -> list[str]:
    """Return what is wrong with the events of all workers. `counters` has the final count of each slot, if known."""
    found: list[str] = []
    tenures: defaultdict[str, dict[int, _Acquisition]] = defaultdict(dict)
    writes: defaultdict[str, list[Fenced]] = defaultdict(list)
    for worker, own in events.items():
        for event in own:
            if isinstance(event, Trusted):
                tenure = tenures[event.slot].setdefault(event.token, _Acquisition(worker, event.at_ns, event.at_ns))
                tenure.until_ns = max(tenure.until_ns, event.until_ns)
                if tenure.worker != worker:
                    found.append(f"shared token: {tenure.worker} and {worker} have {event.token} for {event.slot}")
            elif isinstance(event, Released):
                tenure = tenures[event.slot][event.token]
                tenure.until_ns = min(tenure.until_ns, event.at_ns)
            elif isinstance(event, Fenced):
                writes[event.slot].append(event)
    for slot, held in tenures.items():
        found += _overlapping_holders(slot, held)
        found += _stale_fenced_writes(slot, held, writes[slot])
        if counters is not None:
            found += _counter_mismatch(slot, writes[slot], counters.get(slot, 0))
    return found


def _overlapping_holders(slot: str, tenures: Mapping[int, _Acquisition]) -> Iterator[str]:
    """Yield the acquisitions that were made while a holder with a lower token still trusted its lease."""
    for (token, earlier), (next_token, later) in pairwise(sorted(tenures.items())):
        if earlier.acquired_ns < earlier.until_ns > later.acquired_ns:
            yield (
                f"two holders, or a falling token: {later.worker} has {slot} with token {next_token}, and "
                f"{earlier.worker} trusts token {token} for {(earlier.until_ns - later.acquired_ns) / 1e6:.0f} ms more"
            )


def _stale_fenced_writes(slot: str, tenures: Mapping[int, _Acquisition], writes: list[Fenced]) -> Iterator[str]:
    """Yield the fenced writes that were committed after a later holder had acquired the slot or written."""
    committed = sorted((each for each in writes if each.outcome == "committed"), key=lambda each: each.count)
    for earlier, later in pairwise(committed):
        if later.token < earlier.token or later.count == earlier.count:
            yield f"broken fence: at {slot}, token {later.token} writes {later.count} after token {earlier.token}"
    tokens = sorted(tenures)
    for write in committed:
        for token in tokens[(first := bisect_left(tokens, write.token + 1)) : first + 1]:
            if tenures[token].acquired_ns < write.at_ns:
                yield f"broken fence: at {slot}, token {write.token} writes after token {token} was acquired"


def _counter_mismatch(slot: str, writes: list[Fenced], count: int) -> Iterator[str]:
    """Yield a violation if the slot's counter lacks a committed write, or includes a refused one."""
    outcomes = [each.outcome for each in writes]
    least, most = outcomes.count("committed"), outcomes.count("sent") - outcomes.count("refused")
    if not least <= count <= most - outcomes.count("failed"):
        yield f"wrong count: {slot} has {count} writes; {least} were committed, and at most {most} were not refused"


class LockWorkload(Workload[LockEvent]):
    """Holders contend for locks, elections and semaphores, and increment a counter for each slot under its fence."""

    def __init__(self, setup: WorkloadSetup) -> None:
        super().__init__(setup)
        names = [f"holder{number}" for number in range(1, setup.clients + 1)]
        workers = [self._make_worker(__name__, name, LockEvent, lambda _: str(setup.keys)) for name in names]
        self.crew = WorkerPool(workers, self._random)
        self._final_counts: dict[str, int] | None = None

    async def check(self, seconds: float) -> None:
        """Wait until each holder has acquired a lock again, kill them all, and wait until their keys have expired."""
        database, healed_ns = self._database, time.monotonic_ns()
        late = await self.crew.wait_for(
            lambda events: any(isinstance(each, Trusted) and each.at_ns > healed_ns for each in reversed(events)),
            seconds,
        )
        self._liveness_failures += [f"{name} hasn't acquired a lock {seconds:.0f} s after healing" for name in late]
        await self.crew.kill()

        async def are_free() -> bool:
            """Return whether no slot is held and nobody waits."""
            return all(item.key.endswith(b"/slots") for item in (await database.list(prefix="locks/")).items)

        if not await wait_until(are_free, seconds=seconds):
            self._liveness_failures.append(f"the keys of killed holders haven't expired after {seconds:.0f} s")
        items = [item async for item in database.scan(prefix=COUNTER_PREFIX)]
        self._final_counts = {item.key.decode().removeprefix(COUNTER_PREFIX): int(item.value) for item in items}

    def counts(self) -> dict[str, Any]:
        """Return the numbers of acquisitions, of lost leases and of fenced writes."""
        events = [each for worker in self.crew.workers for each in worker.events]
        acquisitions = len({(each.slot, each.token) for each in events if isinstance(each, Trusted)})
        outcomes = [each.outcome for each in events if isinstance(each, Fenced)]
        return {
            "operations": acquisitions + outcomes.count("sent"),
            "acquisitions": acquisitions,
            "leases_lost": sum(isinstance(each, Lost) for each in events),
            "writes_committed": outcomes.count("committed"),
            "writes_fenced_off": outcomes.count("refused"),
        }

    def _find_violations(self) -> list[str]:
        return find_violations({each.name: each.events for each in self.crew.workers}, self._final_counts)

    def _is_preferred_victim(self, events: list[LockEvent]) -> bool:
        """Return whether the worker holds a lock."""
        return bool(events) and isinstance(events[-1], Trusted)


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
        except Retryable, DeadlineExceeded, SessionExpired:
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
        except Retryable, DeadlineExceeded:
            emit_event(replace(sent, outcome="failed"))
        else:
            emit_event(replace(sent, outcome="committed", count=done.results[0]))


def _event_fields(held: Held) -> tuple[str, int, int]:
    """Return the slot without its hash tag's braces, the token and the time."""
    return held.key.translate(None, b"{}").decode(), held.token, time.monotonic_ns()


if __name__ == "__main__":
    run_worker(contend_for_locks)
