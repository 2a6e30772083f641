"""Checks the events of lock holders for mutual exclusion, rising tokens and effective fences.

A slot is the holder key of a lock, a semaphore or an election. Times are readings of the machine's monotonic clock.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import pairwise
from typing import Literal, TypeAlias

import msgspec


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
