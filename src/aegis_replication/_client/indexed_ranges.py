"""The indexed collections of a client, whose indexes its snapshots include, and what it knows of their status."""

from typing import Any, Final
from weakref import WeakKeyDictionary, ref

from aegis_replication.state_machine.commands import prefix_end
from aegis_replication.state_machine.index_commands import state_of
from aegis_replication.state_machine.message import Span, intersection

SEPARATE_RANGES_MAX: Final = 32
STATUSES_MAX: Final = 10_000


class KnownDefaults:
    """The results of a client's checks of one class's defaults in one index."""

    def __init__(self) -> None:
        self.status: bytes | None = None  # the last status with which they were right
        self.results: dict[int, bytes] = {}  # what the factories must give for that to hold
        self.checked: tuple[bytes, int] | None = None  # the build and the version of the record at the last check
        self.checked_results: dict[int, bytes] = {}  # what the factories gave in that check
        self.claim: bytes | None = None  # their claim, as a write has last found it
        # The snapshots in which they were right, with the results of the factories.
        self.views: WeakKeyDictionary[Any, dict[int, bytes]] = WeakKeyDictionary()
        self.revisions: dict[Any, int] | None = None  # those of the shards after that check
        self.marked: list[bytes] = []  # the keys of the records that it has accepted only for their marks
        self.refused: bytes | None = None  # the key of the record at which the last check has failed
        self.error: Exception | None = None  # of the last check in the background


class KnownStatus:
    """The status of one index as a client has last read it. Each use is validated, so it may be outdated."""

    __slots__ = (
        "copies",
        "defaults",
        "inserts",
        "is_known",
        "join_at",
        "repair_at",
        "state",
        "unrepairable",
        "value",
        "wait_until",
    )

    def __init__(self) -> None:
        self.is_known = False
        self.value: bytes | None = None
        self.state = b""
        self.copies: tuple[object, dict[int, bytes]] = (None, {})  # a layout, and a status key in each of its shards
        self.defaults: dict[bytes, KnownDefaults] = {}
        self.inserts = 0  # how many of this client's last writes in a row have added a record
        self.join_at = 0.0  # after a refusal, the time of the event loop at which lookups try their short paths again
        self.repair_at = 0.0  # the time of the event loop at which the next background repair may begin
        self.wait_until: float | None = None  # until when calls wait for the first attempt to register the index
        self.unrepairable = 0  # about how many duplicates and invalid records the last repair has left marked

    @property
    def is_unregistered(self) -> bool:
        """Whether the index is built, but doesn't notice bypassing writes."""
        return self.value is not None and not self.state

    def learn(self, value: bytes | None) -> None:
        """Remember the value of a status key; None if it is absent."""
        self.is_known, self.value, self.state = True, value, state_of(value)


class IndexedRanges:
    """Remembers each IndexSet for as long as its collection exists. Any thread may use it.

    A snapshot could instead always include the index keys for its prefix. But then each one might involve another
    shard, and would first be denied to a user who has no indexes and therefore no role on them.
    """

    def __init__(self) -> None:
        self._references: set[ref[Any]] = set()  # unlike a WeakSet, this can be copied while other threads add to it
        self._statuses: dict[bytes, KnownStatus] = {}

    def status_of(self, base: bytes) -> KnownStatus:
        """Return the status of the index whose keys begin with `base`. All collections of the client share it."""
        if len(self._statuses) >= STATUSES_MAX:
            self._statuses = {}
        return self._statuses.get(base) or self._statuses.setdefault(base, KnownStatus())

    def add(self, indexes: Any) -> None:
        """Remember the IndexSet of a collection."""
        self._references.add(ref(indexes, self._references.discard))

    def beside(self, span: Span) -> list[Span]:
        """Return the ranges outside `span` that hold the index keys of the collections within `span`."""
        alive = [each for reference in self._references.copy() if (each := reference()) is not None]
        prefixes = sorted({each.root[:-1] for each in alive if _has_prefix(span, each.schema.prefix)})
        ranges = [(each, prefix_end(each)) for each in prefixes if not _has_prefix(span, each)]
        if len(ranges) > SEPARATE_RANGES_MAX:  # each range is an operation of the batch that opens the snapshot
            return [(ranges[0][0], max(end or b"" for _, end in ranges))]
        return [*ranges]


def _has_prefix(span: Span, prefix: bytes) -> bool:
    """Return whether `span` includes all keys that begin with `prefix`."""
    keys = prefix, prefix_end(prefix)
    return intersection(span, keys) == keys
