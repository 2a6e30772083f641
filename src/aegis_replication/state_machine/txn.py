"""The Txn message: comparisons, reads and writes that one group without shards executes atomically.

Nested branches are encoded as a flat list, so that decoding an entry never depends on the depth of Python's stack.
"""

from typing import Final, Literal, TypeAlias

from aegis_replication.errors import InvalidCommand, LimitExceeded
from aegis_replication.state_machine.commands import OPERATIONS_PER_BATCH_MAX, _Result
from aegis_replication.state_machine.coordination import Header, WholeItem
from aegis_replication.state_machine.limits import INTEGER_HIGHEST, LEASE_ID_HIGHEST, KeyValueLimits, check_between
from aegis_replication.state_machine.message import (
    Footprint,
    Message,
    StrictArray,
)

ALWAYS: Final = 0
"""The branch of the steps outside any If."""

Field: TypeAlias = Literal["key", "value", "version", "created", "writes", "lease"]
Relation: TypeAlias = Literal["=", "!=", "<", ">"]
TxnError: TypeAlias = Literal["key_not_found", "lease_not_found", "compacted", "future_revision", "too_large"]


class Compare(StrictArray, frozen=True):
    """A condition that every key of [start, end) must meet. Lease ids compare as signed 64-bit numbers.

    If the range has no keys, numeric fields are 0, and comparisons of bytes fail.
    """

    start: bytes
    end: bytes | None
    field: Field
    relation: Relation
    operand: bytes | int


class _Step(StrictArray, frozen=True):
    """A step of a Txn. It is skipped unless its branch has been taken."""

    branch: int


class If(_Step, frozen=True, tag=1):
    """As step number n, counted from 1, take branch n if all compares held before the Txn, and otherwise branch -n."""

    compares: tuple[Compare, ...]


class Read(_Step, frozen=True, tag=2):
    """Read [start, end) as of revision `at`, which must be current or above the floor. With 0, see earlier steps.

    The items are filtered by the inclusive bounds, cut to the first `scan_limit` in key order, sorted with ties in key
    order, and cut to `limit`. A bound or limit of 0 has no effect.
    """

    start: bytes
    end: bytes | None
    at: int = 0
    limit: int = 0
    scan_limit: int = 0
    order: Field = "key"
    is_descending: bool = False
    returns: Literal["items", "keys", "count"] = "items"
    version_bounds: tuple[int, int] = (0, 0)
    created_bounds: tuple[int, int] = (0, 0)


class Write(_Step, frozen=True, tag=3):
    """Set a key. If `value` or `lease` is None, the key must exist, and keeps its value or its expiry."""

    key: bytes
    value: bytes | None
    lease: int | None = 0
    returns_previous: bool = False


class Remove(_Step, frozen=True, tag=4):
    """Delete the keys of [start, end)."""

    start: bytes
    end: bytes | None
    returns_previous: bool = False


Step: TypeAlias = If | Read | Write | Remove


class Outcome(_Result, frozen=True):
    """The result of a Read, Write or Remove."""

    revision: int  # after the step
    items: list[tuple[bytes, WholeItem]]  # read, or replaced by the step
    count: int = 0  # the keys in the range, regardless of filters and limits
    has_more: bool = False  # whether `limit` cut the items


class TxnResult(_Result, frozen=True):
    """One outcome for each step: a bool for an If, and None if skipped. After an `error`, nothing was written."""

    header: Header
    outcomes: list[Outcome | bool | None]
    error: TxnError | None = None


class Txn(Message, frozen=True, tag=29):
    """Execute the steps in order, under one revision. If no step writes, the Txn is also a query. Result: TxnResult."""

    steps: tuple[Step, ...]

    result = TxnResult
    needs_tracking = True
    obeys_locks = False  # only shards have locks, and they refuse a Txn at once

    @property
    def adds_data(self) -> bool:
        """Whether any branch writes a value."""
        return any(isinstance(step, Write) and step.value is not None for step in self.steps)

    @property
    def is_read_only(self) -> bool:
        """Whether no branch writes."""
        return all(isinstance(step, If | Read) for step in self.steps)

    def footprint(self) -> Footprint:
        """Return the keys and ranges of all branches."""
        reads: list[Compare | Read] = [step for step in self.steps if isinstance(step, Read)]
        reads += self._compares()
        return Footprint(
            written=tuple(step.key for step in self.steps if isinstance(step, Write)),
            scanned=tuple((read.start, read.end) for read in reads),
            cleared=tuple((step.start, step.end) for step in self.steps if isinstance(step, Remove)),
        )

    def validate(self, limits: KeyValueLimits) -> None:
        """Check the number of steps and compares, and the arguments of each."""
        compares = self._compares()
        if (count := len(self.steps) + len(compares)) > OPERATIONS_PER_BATCH_MAX:
            raise LimitExceeded("a Txn", count, OPERATIONS_PER_BATCH_MAX, "steps and compares")
        for compare in compares:
            if isinstance(compare.operand, bytes) != (compare.field in ("key", "value")):
                raise InvalidCommand(f"a compare of {compare.field}: give bytes for a key or value, else a number")
        for position, step in enumerate(self.steps):
            check_between("branch", step.branch, -position, position)
            if isinstance(step, Write):
                limits.check(step.key, step.value)
                check_between("lease", step.lease or 0, 0, LEASE_ID_HIGHEST)
            elif isinstance(step, Read):
                check_between("limit", step.limit, 0, INTEGER_HIGHEST)
                check_between("scan_limit", step.scan_limit, 0, INTEGER_HIGHEST)

    def _compares(self) -> list[Compare]:
        """Return the compares of all branches."""
        return [compare for step in self.steps if isinstance(step, If) for compare in step.compares]


def signed_lease(id: int) -> int:
    """Return a lease id as a signed 64-bit number."""
    return id - 2**64 if id > INTEGER_HIGHEST else id
