"""The commands, queries and results of two-phase commit, which only shards take, and the messages of reservations.

Their tags continue those in `commands`. docs/internals/why-it-is-safe.md describes the protocol.
"""

import struct
from collections.abc import Iterable
from operator import attrgetter
from typing import Annotated, Any, Final, Literal, TypeAlias

import msgspec

from aegis_replication._base.ids import GroupId, SessionId
from aegis_replication.errors import InvalidArgument, InvalidCommand
from aegis_replication.log import FORMAT_COORDINATION
from aegis_replication.state_machine.commands import SESSION_BYTES, Batch, Item, _Result
from aegis_replication.state_machine.limits import KeyValueLimits
from aegis_replication.state_machine.message import NO_KEYS, Footprint, Message, StrictArray, accept_any, no_keys

ABORT_AFTER_MS: Final = 1_000
ABORT_AFTER_MS_MAX: Final = 16_000
"""How long a transaction may block others before it is resolved: at its first attempt, and at most."""

ITEMS_MAX: Final = 1_000
"""The most items of one Decide, Resolve or Forget, and the most rows of each kind that Unsettled returns."""

NEEDS_ALL_SHARDS: Final = "SharedTable"
"""The kind of CommandFailed by which an engine makes `call_all` send its command again, with an Agreement."""

_ID: Final = struct.Struct(f">I{SESSION_BYTES}sQ")
_ITEM_LIMIT: Final = msgspec.Meta(max_length=ITEMS_MAX)

TransactionId: TypeAlias = Annotated[bytes, msgspec.Meta(min_length=_ID.size, max_length=_ID.size)]
"""Identifies a transaction by its Commit: the primary shard, which decides it, a session there, and a sequence."""


class Agreement(StrictArray, frozen=True):
    """The condition of a part whose only command runs in all shards, and so may change the data that they all have.

    The part gets a further result, its checksum of that data. It is refused unless that equals each of `checksums`,
    which are the other shards' in a Commit. No log holds this, because a recording takes the place of the part.
    """

    checksums: tuple[bytes, ...] = ()


class Vote(_Result, frozen=True):
    """A shard's reply to Prepare or Commit. `results` and `failed` come from the BatchResult of its part."""

    verdict: Literal["prepared", "committed", "changed", "locked", "abandoned"]
    results: tuple[Any, ...] = ()
    failed: int | None = None


class UnsettledPart(_Result, frozen=True):
    """What one shard holds of a transaction: its locks, or the record of its commit."""

    transaction: TransactionId
    since_ms: int  # Unix time, by the stamp of its entry
    untold: tuple[GroupId, ...] = ()  # of a record: the shards that have not confirmed the commit
    locks: int = 0  # how many keys and ranges are locked
    keys: tuple[bytes, ...] = ()  # the first of these, cut short


def _footprint_of_part(self: Any) -> Footprint:
    """Return the footprint of the command's part."""
    footprint: Footprint = self.part.footprint()
    return footprint


def _validate_part(self: Any, limits: KeyValueLimits) -> None:
    """Check the command's part."""
    self.part.validate(limits)


class Prepare(Message, frozen=True, tag=8):
    """Lock the keys of `part` if it could be applied now, without writing them. Result: Vote.

    If a key is already locked, the command is refused like a plain write if it `may_wait`. Otherwise the vote is
    "locked".
    """

    transaction: TransactionId
    part: Batch
    may_wait: bool = True
    abort_after_ms: Annotated[int, msgspec.Meta(ge=1, le=ABORT_AFTER_MS_MAX)] = ABORT_AFTER_MS

    result = Vote
    adds_data = property(attrgetter("part.adds_data"))
    needs_tracking = property(attrgetter("part.needs_tracking"))
    format_lowest = property(attrgetter("part.format_lowest"))
    footprint = _footprint_of_part
    validate = _validate_part


class Commit(Message, frozen=True, tag=9):
    """Apply the primary shard's `part`, and record that the shards `others` need the outcome. Result: Vote."""

    transaction: TransactionId
    part: Batch
    others: Annotated[tuple[GroupId, ...], msgspec.Meta(min_length=1)]

    result = Vote
    adds_data = property(attrgetter("part.adds_data"))
    needs_tracking = property(attrgetter("part.needs_tracking"))
    format_lowest = property(attrgetter("part.format_lowest"))
    footprint = _footprint_of_part
    validate = _validate_part


class Defer(Message, frozen=True, tag=53):
    """Replaces a Commit that would write the reserved `key`. Result: the Vote "locked", whose results hold the key.

    The refusal goes through the log, so that the session answers instead if an earlier copy of the Commit was applied.
    """

    key: bytes

    result = Vote
    format_lowest = FORMAT_COORDINATION
    footprint = no_keys  # the command has no effect

    def validate(self, limits: KeyValueLimits) -> None:
        """Refuse the command from any client."""
        raise InvalidCommand("only a leader logs a Defer, in place of a Commit")


class Resolve(Message, frozen=True, tag=10):
    """Unlock transactions, and write those that are committed (True). Result: how many were still prepared."""

    items: Annotated[tuple[tuple[TransactionId, bool], ...], _ITEM_LIMIT]

    result = int
    adds_data = False  # its Prepare was judged
    footprint = no_keys  # each Prepare has already authorized and locked those that are written
    validate = accept_any  # decoding has checked the number of items


class Forget(Message, frozen=True, tag=11):
    """Remove shards that have resolved a transaction from its commit record. Result: None."""

    items: Annotated[tuple[tuple[TransactionId, GroupId], ...], _ITEM_LIMIT]

    result = None
    adds_data = False
    footprint = no_keys  # only commit records change
    validate = accept_any  # decoding has checked the number of items


class Decide(Message, frozen=True, tag=12):
    """Close the sequences of transactions at their primary shard, so that no Commit succeeds afterwards.

    Result: for each, whether its commit is on record. For a shard that still holds its locks, that is its outcome.
    """

    items: Annotated[tuple[tuple[TransactionId, GroupId], ...], _ITEM_LIMIT]

    result = list[bool]
    adds_data = False
    footprint = no_keys  # only sessions change
    validate = accept_any  # decoding has checked the number of items


Resolution: TypeAlias = Resolve | Forget | Decide
"""The idempotent commands, which need no session."""


class Unsettled(Message, frozen=True, tag=39):
    """List the oldest transactions that are prepared or on record here, or `only` one. Result: UnsettledPart rows."""

    only: TransactionId | None = None

    result = list[UnsettledPart]
    footprint = no_keys  # so that the query never waits for the locks that it lists
    validate = accept_any  # decoding has checked the id


PROBE: Final = Unsettled(only=bytes(_ID.size))
"""Asks whether an engine's shard could vote. It lists nothing, and unlike other Unsettled queries waits for a hold."""

IGNORING_LOCKS: Final = b"\x92\x28"
"""The prefix that turns an encoded query into [40, query], which reads the last resolved values of locked keys."""


def agreeing(part: Batch, checksums: Iterable[bytes] = ()) -> Batch:
    """Return a part of an engine's commands with an Agreement, as a client sends it."""
    return msgspec.structs.replace(part, conditions=(Agreement((*sorted(checksums),)),))


def transaction_id(anchor: GroupId, session: SessionId, sequence: int) -> TransactionId:
    """Return the id of the transaction whose Commit has this shard, session and sequence."""
    return _ID.pack(anchor, session, sequence)


def place_of(transaction: TransactionId) -> tuple[GroupId, SessionId, int]:
    """Return the primary shard of a transaction, and the session and sequence of its Commit."""
    return _ID.unpack(transaction)


def primary_of(transaction: TransactionId) -> GroupId:
    """Return the shard that decides a transaction."""
    return place_of(transaction)[0]


def format_id(transaction: TransactionId) -> str:
    """Return a transaction's id as operators see it: anchor-session-sequence."""
    anchor, session, sequence = place_of(transaction)
    return f"{anchor}-{session.hex()}-{sequence}"


def parse_id(text: str) -> TransactionId:
    """Return the id that `format_id` wrote. Raises InvalidArgument for anything else."""
    try:
        anchor, session, sequence = str(text).split("-")
        if len(session) == 2 * SESSION_BYTES:
            return transaction_id(int(anchor), bytes.fromhex(session), int(sequence))
    except ValueError, struct.error:
        pass
    raise InvalidArgument(f"{text!r} is not a transaction id: give the complete id, as `aegis tx list` prints it")


POLL_MS: Final = 500
"""A Reserve is answered after this time at the latest, and keeps its place for as long again while the client repeats
it. All queued reservations of a dead client therefore lapse together."""


class Reserve(StrictArray, frozen=True):
    """Request or renew the reservation of `owner`, or release it if `hold_ms` is 0. The reply is a Standing."""

    owner: int  # a random number
    since_us: int = 0  # from the first Standing in any shard; 0 in the first request
    hold_ms: Annotated[int, msgspec.Meta(ge=0, le=ABORT_AFTER_MS_MAX)] = 0
    keys: Footprint = NO_KEYS

    def footprint(self) -> Footprint:
        """Return the keys and ranges that the transaction expects to access."""
        return self.keys


class ReservationStatus(msgspec.Struct, frozen=True, array_like=True):
    """The reply to a Reserve. If `since_us` is 0, the leader keeps no reservation."""

    since_us: int = 0
    is_granted: bool = False
    values: tuple[Item | None, ...] = ()  # of all keys that are read, or none. Leadership is not confirmed for them.
