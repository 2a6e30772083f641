"""The commands, queries and results behind watches, leases and reads of past revisions.

They need tracking: a group keeps a history of changes and tables of deadlines from the first such request on. The
operations that give a key a deadline are in `commands`, because batches may contain them.
"""

from typing import Any, Final, TypeAlias

from msgspec.structs import force_setattr

from aegis_replication.errors import InvalidCommand, LimitExceeded
from aegis_replication.log import FORMAT_COORDINATION, FORMAT_INTERLEAVING
from aegis_replication.state_machine.commands import (
    KEYS_PER_REPLY_MAX,
    GetMany,
    KeyPage,
    Range,
    ReverseRange,
    Summarize,
    _Result,
    prefix_end,
)
from aegis_replication.state_machine.limits import (
    INTEGER_HIGHEST,
    LEASE_ID_HIGHEST,
    REVISION_HIGHEST,
    KeyValueLimits,
    check_between,
)
from aegis_replication.state_machine.message import Footprint, Message, Span, accept_any, no_keys, reads_range

LEASE_TTL_MS_MIN: Final = 1_000
LEASE_TTL_MS_MAX: Final = 9 * 10**12  # as in etcd
LEASES_PER_RENEWAL_MAX: Final = 1_000
OWNER_BYTES_MAX: Final = 16
WAIT_MS_MAX: Final = 5_000

HISTORY_ROWS: Final = 100_000
HISTORY_BYTES: Final = 64 * 1024 * 1024
SHARD_HISTORY_BYTES: Final = 16 * 1024 * 1024
"""The limits that a history has until an admin changes them."""

HISTORY_ROWS_MAX: Final = 1_000_000
HISTORY_BYTES_MAX: Final = 4 * 1024 * 1024 * 1024

ANY_OWNER: Final = b""
"""The owner that matches every lease. If the cluster has users, only admins may name it."""

PUT, DELETE, EXPIRY = range(3)
"""The causes of a change."""

LOCK_HOLDERS, LOCK_SLOTS, LOCK_WAITERS = b"holder/", b"slots", b"waiting/"
"""The key segments that follow the prefix of a lock or semaphore."""

OVERDUE_EXPIRES_MS: Final = 1
"""The `expires_ms` of a key whose lease ended while a transaction had locked the key."""


MERGE_ID_BITS: Final = 24
"""Each merge changes so many low bits of a history's id. The others are its lineage."""


def lineage_of(history_id: int) -> int:
    """Return the part of a history's id that successive merges keep."""
    return history_id >> MERGE_ID_BITS


# --- results --------------------------------------------------------------------------------------------------------


class WholeItem(_Result, frozen=True):
    """An item with its metadata. Writes from before tracking began count as one."""

    value: bytes
    version: int
    created: int = 0  # the version that created the key; if omitted, `version`
    writes: int = 1  # since the key was created
    lease: int = 0
    expires_ms: int = 0  # Unix time; 0: never

    def __post_init__(self) -> None:
        if not self.created:
            force_setattr(self, "created", self.version)


class KeyChange(_Result, frozen=True):
    """One row of the history. An item is None if the key is absent."""

    revision: int
    position: int  # within the revision; a split leaves gaps, and a merge can leave ties
    key: bytes
    before: WholeItem | None
    after: WholeItem | None
    cause: int


class Header(_Result, frozen=True):
    """The state from which a query was answered."""

    history_id: int  # changes with a merge, restore or recovery, but not with a split; 0 while tracking is off
    revision: int
    floor: int  # the history is complete above this revision; after a merge, above the floor of each Part
    term: int
    now_ms: int  # Unix time, comparable with `expires_ms`
    lease_clock_ms: int  # comparable with the deadlines of leases


class Origin(_Result, frozen=True):
    """An earlier history of a range of tokens, which merges have made a part of the current one.

    Its revisions from `floor` to `last` are higher by `offset` there.
    """

    tokens: Span
    id: int
    floor: int
    last: int
    offset: int = 0
    age: int = 0  # in merges


class Part(_Result, frozen=True):
    """A range of tokens in a merged history, which has their changes above `floor` under their original revisions."""

    tokens: Span
    lineages: tuple[int, ...]  # of the earlier histories of these tokens
    floor: int
    last: int  # the revision of their shard at the last merge
    unchanged_since: int = 0  # in a Selection: from there to the floor, the selected range has no change


class Selection(_Result, frozen=True):
    """A page of a range. `cursor` is the `start` of the next page, or None after the last one."""

    header: Header
    items: list[tuple[bytes, WholeItem]]
    cursor: bytes | None
    origins: tuple[Origin, ...] = ()  # only for a limit of 0
    unchanged_since: tuple[int, ...] = ()  # for each origin: from there to its floor, the range has no change
    parts: tuple[Part, ...] = ()  # only for a limit of 0
    quiet_since: tuple[int, ...] = ()  # for each origin: from there to the last merge, the range has no change
    entry_format: int = 0  # the group's, which the replica adds; 0: not told


class PastResult(_Result, frozen=True):
    """The result of the query inside an AsOf."""

    header: Header
    result: Any


class ChangePage(_Result, frozen=True):
    """Changes in the order of applying, and where the next poll starts.

    `next_position` is 0 unless the page ends inside a revision, and negative if it ends between two ties.
    """

    header: Header
    changes: list[KeyChange]
    next_revision: int
    next_position: int


class Lease(_Result, frozen=True):
    """A lease. It expires when the group's lease clock reaches `deadline_ms`."""

    id: int
    ttl_ms: int  # 0: an Annul has ended the lease, and this record only marks that
    deadline_ms: int
    owner: bytes


class LeasePage(_Result, frozen=True):
    """Leases in the order of their ids. `cursor` is the `first` of the next page, or None after the last one."""

    header: Header
    leases: list[Lease]
    cursor: int | None


class TrackingReport(_Result, frozen=True):
    """The size and limits of the history, and what is going to expire. All numbers are 0 while tracking is off."""

    header: Header
    rows: int = 0
    size_bytes: int = 0
    rows_max: int = 0
    bytes_max: int = 0
    leases: int = 0
    next_expiry_ms: int = 0  # the earliest `expires_ms` of any key; 0: none


# --- commands -------------------------------------------------------------------------------------------------------


class Grant(Message, frozen=True, tag=20):
    """Create a lease. Result: True, or False if the id is in use."""

    id: int
    ttl_ms: int
    owner: bytes = ANY_OWNER

    result = bool
    needs_tracking = True
    footprint = no_keys

    def validate(self, limits: KeyValueLimits) -> None:
        """Check the id, the ttl and the owner."""
        _validate_leases((self.id,), self.owner)
        check_between("ttl_ms", self.ttl_ms, LEASE_TTL_MS_MIN, LEASE_TTL_MS_MAX)


class Renew(Message, frozen=True, tag=21):
    """Restart the ttl of leases. Result: the ttl of each in ms, or 0 if `owner` has no such lease."""

    ids: tuple[int, ...]
    owner: bytes = ANY_OWNER

    result = list[int]
    adds_data = False
    needs_tracking = True
    footprint = no_keys

    def validate(self, limits: KeyValueLimits) -> None:
        """Check the ids and the owner."""
        if len(self.ids) > LEASES_PER_RENEWAL_MAX:
            raise LimitExceeded("a renewal", len(self.ids), LEASES_PER_RENEWAL_MAX, "leases")
        _validate_leases(self.ids, self.owner)


class Revoke(Message, frozen=True, tag=22):
    """End a lease and delete its keys. Result: whether `owner` had such a lease."""

    id: int
    owner: bytes = ANY_OWNER

    result = bool
    adds_data = False
    needs_tracking = True
    footprint = no_keys  # attaching a key authorized its deletion, and the handler checks locks itself

    def validate(self, limits: KeyValueLimits) -> None:
        """Check the id and the owner."""
        _validate_leases((self.id,), self.owner)


class Annul(Revoke, frozen=True, tag=69):
    """Revoke a lease, and mark it until its time is up or a Revoke follows. Result: whether `owner` had such a lease.

    A merge with a marked shard ends the lease in the other one too, so that its holder notices the loss of the keys.
    """

    format_lowest = FORMAT_INTERLEAVING


class Compact(Message, frozen=True, tag=23):
    """Discard the history up to and including `revision`. Admins only. Result: the floor afterwards."""

    revision: int

    result = int
    adds_data = False
    needs_tracking = True
    footprint = no_keys

    def validate(self, limits: KeyValueLimits) -> None:
        """Check the revision."""
        check_between("revision", self.revision, 0, REVISION_HIGHEST)


class LimitHistory(Message, frozen=True, tag=24):
    """Set the limits of the history; 0 leaves a limit unchanged. Admins only. Result: the floor afterwards."""

    rows_max: int = 0
    bytes_max: int = 0

    result = int
    adds_data = False
    needs_tracking = True
    footprint = no_keys

    def validate(self, limits: KeyValueLimits) -> None:
        """Check both limits."""
        check_between("rows_max", self.rows_max, 0, HISTORY_ROWS_MAX)
        check_between("bytes_max", self.bytes_max, 0, HISTORY_BYTES_MAX)


class Track(Message, frozen=True, tag=25):
    """Turn tracking on unless it is on, and raise the revision to at least 1. Leaders only. Result: None."""

    history_id: int
    rows_max: int = HISTORY_ROWS
    bytes_max: int = HISTORY_BYTES

    result = None
    format_lowest = FORMAT_COORDINATION
    footprint = no_keys

    def validate(self, limits: KeyValueLimits) -> None:
        """Refuse the command from any client."""
        raise InvalidCommand("only a leader logs a Track, at the first request that needs it")


class Tick(Message, frozen=True, tag=26):
    """Advance the lease clock, and expire a bounded batch of leases and keys. Leaders only. Result: None.

    In an entry of another term than `term`, the command has no effect.
    """

    term: int
    lease_clock_ms: int

    result = None
    format_lowest = FORMAT_COORDINATION
    footprint = no_keys  # the handler checks locks itself

    def validate(self, limits: KeyValueLimits) -> None:
        """Refuse the command from any client."""
        raise InvalidCommand("only a leader logs a Tick, when a lease or key is due")


LeaseCommand: TypeAlias = Grant | Renew | Revoke | Annul
HistoryCommand: TypeAlias = Compact | LimitHistory


def _validate_leases(ids: tuple[int, ...], owner: bytes) -> None:
    """Raise InvalidCommand or LimitExceeded if a lease id or the owner is out of bounds."""
    for lease in ids:
        check_between("lease", lease, 1, LEASE_ID_HIGHEST)
    if len(owner) > OWNER_BYTES_MAX:
        raise LimitExceeded("the owner of a lease", len(owner), OWNER_BYTES_MAX)


# --- queries --------------------------------------------------------------------------------------------------------


class Select(Message, frozen=True, tag=41):
    """Read the whole items of [start, end) as of revision `at` (0: now). Result: Selection.

    The page ends after `limit` items or at REPLY_BYTES_MAX. If the replica may have lost a change of the range after
    `at`, or `history_id` is neither 0 nor the group's, the status is COMPACTED. If the replica hasn't reached `at`, the
    status is BEHIND.
    """

    start: bytes = b""
    end: bytes | None = None
    at: int = 0
    limit: int = 1_000
    history_id: int = 0

    result = Selection
    footprint = reads_range

    @property
    def obeys_locks(self) -> bool:
        """Whether the query reads the present. No transaction can change a past revision."""
        return not self.at

    def validate(self, limits: KeyValueLimits) -> None:
        """Check the revision and the page size."""
        check_between("at", self.at, 0, REVISION_HIGHEST)
        check_between("limit", self.limit, 0, KEYS_PER_REPLY_MAX)


class SelectLock(Message, frozen=True, tag=85):
    """Read the keys of the lock or semaphore at `prefix` that decide a contender's next step. Result: Selection.

    `waiter` is the contender's key after the prefix and LOCK_WAITERS. Waiters are ordered by version, and an absent one
    counts as the last. The result has this waiter, the one before it, the first other one, the number of slots, and the
    holder of slot 0. If no waiter is ahead, it has all holders. If that is too much, it has only a cursor for a Select.
    """

    prefix: bytes
    waiter: bytes = b""

    result = Selection
    validate = accept_any

    def footprint(self) -> Footprint:
        """Return the range of the prefix."""
        return Footprint(scanned=((self.prefix, prefix_end(self.prefix)),))


class AsOf(Message, frozen=True, tag=56):
    """Answer `query` as of `revision`, with the statuses of Select. Result: PastResult."""

    history_id: int
    revision: int
    query: GetMany | Range | ReverseRange | Summarize

    result = PastResult
    obeys_locks = False  # no transaction can change a past revision

    def footprint(self) -> Footprint:
        """Return the footprint of the query."""
        return self.query.footprint()

    def validate(self, limits: KeyValueLimits) -> None:
        """Check the revision and the query."""
        check_between("revision", self.revision, 1, REVISION_HIGHEST)
        self.query.validate(limits)


class Changes(Message, frozen=True, tag=42):
    """Read the changes of [start, end) from `position` in `revision` on, inclusively. Result: ChangePage.

    If there are none yet, the replica delays its reply for up to `wait_ms`. If the replica may have lost one of these
    changes, or `history_id` is neither 0 nor the group's, the status is COMPACTED. A `revision` at or below the floor
    isn't refused for that reason alone. A `position` of -n skips the first n rows of the revision.
    """

    start: bytes
    end: bytes | None
    revision: int
    position: int = 0
    wait_ms: int = 0
    history_id: int = 0

    result = ChangePage
    obeys_locks = False  # a transaction enters the history when it is resolved
    footprint = reads_range

    def validate(self, limits: KeyValueLimits) -> None:
        """Check the starting point and the waiting time."""
        check_between("revision", self.revision, 1, REVISION_HIGHEST)
        check_between("position", self.position, -INTEGER_HIGHEST, INTEGER_HIGHEST)
        check_between("wait_ms", self.wait_ms, 0, WAIT_MS_MAX)


class Leases(Message, frozen=True, tag=43):
    """List the leases of `owner` among the `limit` leases from the id `first` on. Result: LeasePage."""

    first: int = 1
    limit: int = 1_000
    owner: bytes = ANY_OWNER

    result = LeasePage
    footprint = no_keys  # the result reveals none

    def validate(self, limits: KeyValueLimits) -> None:
        """Check the id, the page size and the owner."""
        _validate_leases((self.first,), self.owner)
        check_between("limit", self.limit, 1, KEYS_PER_REPLY_MAX)


class LeaseKeys(Message, frozen=True, tag=44):
    """List the keys of a lease from `start` on. Admins only. Result: KeyPage."""

    id: int
    start: bytes = b""

    result = KeyPage
    footprint = no_keys  # so that the query waits for no lock

    def validate(self, limits: KeyValueLimits) -> None:
        """Check the id."""
        _validate_leases((self.id,), ANY_OWNER)


class TrackingStats(Message, frozen=True, tag=45):
    """Describe the history and the deadlines, without turning tracking on. Result: TrackingReport."""

    result = TrackingReport
    footprint = no_keys  # the result reveals none
    validate = accept_any


TrackingQuery: TypeAlias = Select | SelectLock | AsOf | Changes | Leases | LeaseKeys | TrackingStats
