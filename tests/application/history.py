"""The record of a run: what the application has observed, for the checks, and a log of events, for people."""

import asyncio
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import Any, NamedTuple


def now() -> float:
    """Return the virtual time in seconds."""
    return asyncio.get_running_loop().time()


class Sighting(NamedTuple):
    """A state of something whose `serial` counts its writes. The state was current at some time in the interval."""

    who: str
    began: float
    ended: float
    serial: int
    is_write: bool = False  # whether this call has produced the state
    version: int | None = None  # None: the call doesn't return it
    value: Any = None  # None: the serial is the whole state


class Transfer(NamedTuple):
    source: int
    target: int
    amount: int


class View(NamedTuple):
    """What a snapshot or a transaction has read as of one moment."""

    who: str
    accounts: dict[int, Any]
    transfers: int  # the number of records in the ledger
    by_index: list[int]  # the accounts that index lookups have found


class Delivery(NamedTuple):
    """A claim of a job."""

    attempt: int
    received: float
    lasts_seconds: float  # at least; 0 if the worker has returned the job


class Holder(NamedTuple):
    """The time during which a client has trusted its lock."""

    began: float
    ended: float
    who: str
    token: int


class ExpiryRead(NamedTuple):
    """The keys with a lease or a ttl that a read has found, at a time when they had to be `expected`."""

    when: str
    expected: list[bytes]
    found: list[bytes]


class ObjectCall(NamedTuple):
    """A call on the set and the counter: an update that adds `element`, or a read that has returned `seen`."""

    who: str
    began: float
    ended: float  # infinite for an update whose outcome is unknown
    level: str
    element: str | None = None
    seen: frozenset[str] | None = None


@dataclass
class History:
    sightings: dict[str, list[Sighting]] = field(default_factory=lambda: defaultdict(list))  # by subject
    unknown_writes: Counter[str] = field(default_factory=Counter)  # by subject: those whose result isn't known
    transfers: dict[str, Transfer] = field(default_factory=dict)  # the committed ones, by id
    views: list[View] = field(default_factory=list)
    rereads: list[tuple[Any, Any]] = field(default_factory=list)  # two results of the same read in one snapshot
    lookups: list[tuple[str, int, list[Any]]] = field(default_factory=list)  # a field, its value and the entries
    deliveries: dict[str, list[Delivery]] = field(default_factory=lambda: defaultdict(list))  # by transfer
    enqueued_after: dict[str, float] = field(default_factory=dict)  # by transfer: when its call began
    holders: list[Holder] = field(default_factory=list)
    fenced_tokens: list[tuple[int, int]] = field(default_factory=list)  # each fenced write's serial and token
    expiry_reads: list[ExpiryRead] = field(default_factory=list)
    expiring_keys: list[bytes] = field(default_factory=list)  # those whose put was acknowledged
    changes: dict[bytes, list[Any]] = field(default_factory=dict)  # by watched prefix
    mirrored: list[dict[int, Any]] = field(default_factory=list)  # samples of the mirror
    object_calls: list[ObjectCall] = field(default_factory=list)
    final: dict[str, Any] = field(default_factory=dict)  # what was read after all faults and work had ended
    counts: Counter[str] = field(default_factory=Counter)
    events: list[str] = field(default_factory=list)

    def note(self, *words: object) -> None:
        """Add a line to the log of events."""
        self.events.append(" ".join([f"{now():.6f}", *map(str, words)]))
