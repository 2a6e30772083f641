"""Checks that no job is lost, invented or delivered twice under one attempt, and that each takes effect once."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Literal, TypeAlias

import msgspec

PutOutcome: TypeAlias = Literal["accepted", "failed", "unknown"]


class JobEvent(msgspec.Struct, frozen=True, gc=False):
    """A step of a worker. "committed" and "refused" are outcomes of an acknowledgement, and "started" has no job."""

    kind: Literal["started", "delivered", "committed", "refused"]
    job: int = 0
    attempt: int = 0


def find_violations(
    puts: Mapping[int, PutOutcome], events: Sequence[JobEvent], writes: Mapping[tuple[int, ...], int] | None
) -> Iterator[str]:
    """Yield the violations. `writes` has the final count of each job and attempt, or is None if jobs remain queued."""
    deliveries = Counter((each.job, each.attempt) for each in events if each.kind == "delivered")
    for (job, attempt), count in deliveries.items():
        if puts.get(job, "failed") == "failed":
            yield f"invented job: {job} was delivered, but never enqueued"
        if count > 1:
            yield f"duplicate delivery: attempt {attempt} of job {job} was delivered {count} times"
    if writes is None:
        return
    last_attempts, totals = dict(sorted(deliveries)), Counter[int]()
    for (job, attempt), count in writes.items():
        totals[job] += count
        if attempt != last_attempts.get(job):
            yield f"stale acknowledgement: attempt {attempt} of job {job} wrote, but wasn't its last delivery"
    for job, outcome in puts.items():
        if totals[job] > 1:
            yield f"repeated write: job {job} took effect {totals[job]} times"
        elif outcome == "accepted" and not totals[job]:
            yield f"lost job: {job} was accepted, but never took effect"
    for each in events:
        count = writes.get((each.job, each.attempt), 0)
        if (each.kind == "committed" and not count) or (each.kind == "refused" and count):
            yield f"wrong outcome: attempt {each.attempt} of job {each.job} was {each.kind}, but has {count} writes"
