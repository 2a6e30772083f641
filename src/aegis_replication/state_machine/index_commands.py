"""The operations by which a group learns of an index, and of the writes that maintain or bypass it.

`_keys.indexes.marks` holds their state. docs/internals/why-it-is-safe.md describes the protocol, and
docs/internals/data-files.md the keys.
"""

import re
from typing import Any, Final, TypeAlias

import msgspec

from aegis_replication.errors import InvalidCommand
from aegis_replication.log import FORMAT_EFFECTS, FORMAT_INDEXES
from aegis_replication.state_machine.limits import KeyValueLimits
from aegis_replication.state_machine.message import (
    Footprint,
    Message,
    Span,
    accept_any,
    check_key,
    prefix_end,
    writes_key,
)

ROOT: Final = b"__aegis__/index/"

STATUS_COPIES: Final = 8
"""The number of an index's status keys. A lookup reads any one, so that no hash shard serves all lookups."""

TOKEN_BYTES: Final = 8
SEALED, MARKED = b"s", b"m"
"""The value of a status key is the random token of its build and, if the index is registered, one of these states.

A seal follows the state: bytes that no other seal has. SEALED always has one, and MARKED after a SealWithMarks.
"""

_BASE: Final = re.escape(ROOT) + rb"(?:[^\0]|\0\xff)*\0[^\0]+\0"
_STATUS_KEY: Final = re.compile(_BASE + rb"[0-7]")
_DEFAULTS_KEY: Final = re.compile(_BASE + rb"defaults")


def root_of(prefix: bytes) -> bytes:
    """Return the prefix of all index keys of the collection with `prefix`."""
    return ROOT + prefix.replace(b"\0", b"\0\xff") + b"\0"


def base_of(prefix: bytes, name: bytes) -> bytes:
    """Return the prefix of all keys of one index."""
    return root_of(prefix) + name + b"\0"


def status_keys_of(prefix: bytes, name: bytes) -> list[bytes]:
    """Return the status keys of an index. They exist once it is built."""
    base = base_of(prefix, name)
    return [base + b"%d" % copy for copy in range(STATUS_COPIES)]


def is_status_key(key: bytes) -> bool:
    """Return whether `key` is a status key of any index."""
    return _STATUS_KEY.fullmatch(key) is not None


def is_defaults_key(key: bytes) -> bool:
    """Return whether `key` holds the defaults for which any index is complete."""
    return _DEFAULTS_KEY.fullmatch(key) is not None


def state_of(status: bytes | None) -> bytes:
    """Return SEALED or MARKED for the value of a status key; b"" unless the index is built and registered."""
    return status[TOKEN_BYTES : TOKEN_BYTES + 1] if status else b""


def has_seal(status: bytes | None) -> bool:
    """Return whether no write can bypass an index while its status keys have the value `status`."""
    state = state_of(status)
    return state == SEALED or (state == MARKED and len(status or b"") > TOKEN_BYTES + 1)


def with_seal(status: bytes, seal: bytes) -> bytes:
    """Return the value of a status key with `seal` in place of its own. One without a seal is returned as it is."""
    start = TOKEN_BYTES + 1
    return status[:start] + seal + status[start + len(seal) :] if has_seal(status) else status


def overlaps_indexes(prefix: bytes) -> bool:
    """Return whether a collection with `prefix` could contain the keys of indexes."""
    return ROOT.startswith(prefix) or prefix.startswith(ROOT)


class Indexed(Message, frozen=True, tag=70):
    """State that this batch maintains the indexes `names` for `key`, whose first `prefix_bytes` are the prefix.

    Result: None.
    """

    key: bytes
    prefix_bytes: int
    names: tuple[bytes, ...]

    result = None
    adds_data = False
    format_lowest = FORMAT_INDEXES
    footprint = writes_key
    validate = accept_any  # the batch's write of the key is validated


class FlagStatus(Message, frozen=True, tag=71):
    """Change the status key `key` to MARKED without a seal, if it has a seal. Result: None."""

    key: bytes

    result = None
    adds_data = False
    format_lowest = FORMAT_INDEXES
    footprint = writes_key
    validate = check_key


def _reads_records(self: Any) -> Footprint:
    """Return the keys of the collection, as read. The message therefore waits for their prepared writes."""
    return Footprint(scanned=((self.prefix, prefix_end(self.prefix)),))


def _writes_marks(self: Any) -> Footprint:
    """Return an unused range of the index, as written. The operation therefore needs the role of its writers."""
    base = base_of(self.prefix, self.name)
    return Footprint(cleared=((base + b"m", base + b"n"),))


def _check_index(self: Any, limits: KeyValueLimits) -> None:
    """Check the prefix, and the size of the index's keys."""
    if overlaps_indexes(self.prefix):
        raise InvalidCommand(f"the prefix {self.prefix[:60]!r} overlaps the keys of indexes: give another one")
    limits.check(base_of(self.prefix, self.name) + b"0")


class IndexGuard(Message, frozen=True):
    """An operation on what one shard knows of the index `name` of the collection with `prefix`.

    It is routed like CheckRange. Result: True; if it can't be applied, its batch fails.
    """

    shard: int
    generation: int
    prefix: bytes
    name: bytes

    result = bool
    adds_data = False
    format_lowest = FORMAT_INDEXES
    footprint = _writes_marks
    validate = _check_index

    @property
    def start(self) -> bytes:
        """The first key that the operation concerns."""
        return self.prefix


class RegisterIndex(IndexGuard, frozen=True, tag=72):
    """Begin to mark the writes that bypass the index, and mark all of its records."""


class UnregisterIndex(IndexGuard, frozen=True, tag=73):
    """Forget the index and its marks."""


class ClearMarks(IndexGuard, frozen=True, tag=74):
    """Remove the marks of `keys` and of the range `scanned`, unless they are newer than `sequence`. Mark `kept`."""

    sequence: int
    keys: tuple[bytes, ...] = ()
    scanned: Span | None = None
    kept: tuple[bytes, ...] = ()

    result, footprint, validate = bool, _writes_marks, _check_index
    adds_data = False


class CheckMarks(IndexGuard, frozen=True, tag=75):
    """Fail unless the index is registered, and has no mark that is newer than `sequence`."""

    sequence: int

    result, footprint, validate = bool, _reads_records, _check_index
    adds_data = False


class SealIndex(IndexGuard, frozen=True, tag=76):
    """Accept no bypassing write until the status keys are flagged. Fails with marks, and soon after an unsealing."""

    def footprint(self) -> Footprint:
        """Return the records as read, so that none is written between the check and the commit."""
        return Footprint(scanned=_reads_records(self).scanned, cleared=_writes_marks(self).cleared)


class SealWithMarks(SealIndex, frozen=True, tag=89):
    """Seal like SealIndex, but tolerate the marks up to `sequence`: those of records that can't get an entry."""

    sequence: int

    result, footprint, validate = bool, SealIndex.footprint, _check_index
    adds_data = False
    format_lowest = FORMAT_EFFECTS


class UnsealIndex(IndexGuard, frozen=True, tag=77):
    """Accept bypassing writes again, because all status keys were flagged since the shard asked for it as `request`."""

    request: int

    result, footprint, validate = bool, _writes_marks, _check_index
    adds_data = False


AnyIndexGuard: TypeAlias = (
    RegisterIndex | UnregisterIndex | ClearMarks | CheckMarks | SealIndex | SealWithMarks | UnsealIndex
)


class Marks(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The records of one shard that may lack their entries: those at `keys`, and all within `span`."""

    keys: tuple[bytes, ...]
    span: Span | None
    sequence: int  # no mark is newer
    revision: int
    is_sealed: bool
    entry_format: int = 0  # that of the last applied entry; 0: not told


class ReadMarks(Message, frozen=True, tag=78):
    """Read the marks of an index. Result: Marks, or None if the index isn't registered.

    Marks of keys up to the sequence `after` are left out. Those that were cleared after the revision `cleared_after`
    are included; if they aren't known any more, the span is the whole collection.
    """

    prefix: bytes
    name: bytes
    after: int = 0
    cleared_after: int | None = None

    result = Marks | None
    footprint = _reads_records
    validate = accept_any
