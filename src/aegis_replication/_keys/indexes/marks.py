"""The indexes that are registered in a key-value machine, and the marks that bypassing writes have left.

The machine can't compute an index's entries, because only clients can decode the records. It only remembers which
records were written without an Indexed operation, until a client has indexed them.

While an index's status keys have a seal, every shard is sealed and gets no new marks, so clients needn't ask for any.
"""

from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import chain
from typing import Any, Final

import msgspec

from aegis_replication._keys.snapshot_formats import SnapshotFormat
from aegis_replication.state_machine.base import INVALID, Failure
from aegis_replication.state_machine.index_commands import (
    CheckMarks,
    ClearMarks,
    Indexed,
    IndexGuard,
    Marks,
    ReadMarks,
    RegisterIndex,
    SealIndex,
    SealWithMarks,
    UnregisterIndex,
    UnsealIndex,
)
from aegis_replication.state_machine.message import Span, contains, hull, intersection, prefix_end
from aegis_replication.state_machine.misdirected import KEYS_AND_VALUES
from aegis_replication.state_machine.store import Cut

# Replicated state depends on these numbers: never change them.
KEYS_MAX: Final = 10_000
KEY_BYTES_MAX: Final = 1024 * 1024
"""How many marked keys, and bytes of them, an index has in one shard. Beyond that, one range replaces them."""

INDEXES_MAX: Final = 100_000

UNSEALED_MS: Final = 2_000
"""How long an index stays unsealed at least, so that the write which has waited for that can be sent again."""

_STEMS_MAX: Final = 16
_ALL_KEYS: Final[Span] = (b"", None)

_encode = msgspec.msgpack.Encoder().encode
_HEAD_PREFIX: Final = _encode((KEYS_AND_VALUES, SnapshotFormat.INDEXES, 0, 0))[:-2]
_HEAD_DECODER: Final = msgspec.msgpack.Decoder(tuple[str, int, int, int])  # kind, format, indexes, sequence


class _KeyNumbers(msgspec.Struct, array_like=True):
    """Keys with a number each, in the order in which they were set."""

    numbers: dict[bytes, int] = {}
    size_bytes: int = 0

    @property
    def is_too_large(self) -> bool:
        """Whether the keys exceed a limit."""
        return len(self.numbers) > KEYS_MAX or self.size_bytes > KEY_BYTES_MAX

    def put(self, key: bytes, number: int) -> None:
        """Set the number of `key`, and make it the last key."""
        if self.numbers.pop(key, None) is None:
            self.size_bytes += len(key)
        self.numbers[key] = number

    def pop(self, key: bytes) -> int:
        """Remove `key`, and return its number."""
        self.size_bytes -= len(key)
        return self.numbers.pop(key)

    def above(self, lowest: int) -> list[bytes]:
        """Return the keys whose numbers are higher than `lowest`."""
        return [key for key, number in self.numbers.items() if number > lowest]

    def select(self, is_wanted: Callable[[bytes], bool]) -> _KeyNumbers:
        """Return a copy with the wanted keys."""
        numbers = {key: number for key, number in self.numbers.items() if is_wanted(key)}
        return _KeyNumbers(numbers, sum(map(len, numbers)))


class Registration(msgspec.Struct, array_like=True):
    """One index in one shard."""

    prefix: bytes
    name: bytes
    marked: _KeyNumbers = msgspec.field(default_factory=_KeyNumbers)  # with the sequence of each mark
    span: Span | None = None  # a mark of all keys in a range
    span_sequence: int = 0
    # A read of the past needs the marks of its time: the last cleared keys, each with the revision of its clearing,
    # and the last revision that has cleared any other mark.
    cleared: _KeyNumbers = msgspec.field(default_factory=_KeyNumbers)
    forgotten: int = 0
    is_sealed: bool = False
    unsealing: int = 0  # while a bypassing write waits for the status keys to be flagged: a sequence
    unsealed_ms: int = 0

    @property
    def newest(self) -> int:
        """The sequence of the newest mark; 0 if there is none."""
        return max(self.span_sequence if self.span else 0, max(self.marked.numbers.values(), default=0))

    def may_seal(self, now_ms: int, sequence: int = 0) -> bool:
        """Return whether the index has no mark that is newer than `sequence`, and no bypassing write is waiting."""
        is_awaited = self.unsealing or (self.unsealed_ms and now_ms < self.unsealed_ms + UNSEALED_MS)
        return self.newest <= sequence and not is_awaited

    def mark(self, key: bytes, sequence: int) -> None:
        """Mark one key."""
        self.marked.put(key, sequence)
        if self.marked.is_too_large:
            keys, self.marked = self.marked.numbers, _KeyNumbers()
            self.mark_span((min(keys), max(keys) + b"\0"), sequence)

    def mark_span(self, span: Span, sequence: int) -> None:
        """Widen the marked range to include `span`."""
        self.span, self.span_sequence = hull([span, self.span or span]), sequence

    def clear(self, command: ClearMarks, revision: int) -> None:
        """Remove the marks that `command` names."""
        for key in command.keys:
            if 0 < self.marked.numbers.get(key, 0) <= command.sequence:
                self.marked.pop(key)
                self.cleared.put(key, revision)
        for key in [*self.cleared.numbers] if self.cleared.is_too_large else ():
            self.forgotten = max(self.forgotten, self.cleared.pop(key))
            if not self.cleared.is_too_large:
                break
        span, scanned = self.span, command.scanned
        if span and scanned and self.span_sequence <= command.sequence and contains(scanned, span[0]):
            rest = scanned[1]
            self.span, self.forgotten = (rest, span[1]) if rest and contains(span, rest) else None, revision

    def select(self, is_wanted: Callable[[bytes], bool], bounds: Span = _ALL_KEYS) -> Registration:
        """Return a copy for a new generation, with the marks of the wanted keys, which lie within `bounds`."""
        # No client clears a range in a shard outside of the collection, and a merge would bring it back.
        span = self.span if self.span and intersection(self.span, bounds) else None
        return msgspec.structs.replace(self, marked=self.marked.select(is_wanted), span=span, cleared=_KeyNumbers())


_REGISTRATION_DECODER: Final = msgspec.msgpack.Decoder(Registration)

Bypass = tuple[Registration, bytes]
"""An index, and a key that a command has written without maintaining it."""


class IndexMarks:
    """The registered indexes of one machine.

    The machine appends each covered key that a command writes, and each Indexed, to `pending`, and passes the other
    index operations to `stage`. Nothing changes until it calls `commit`, so a command that fails needs no undo.
    """

    def __init__(self, registrations: Iterable[Registration] = (), sequence: int = 0) -> None:
        self.by_prefix: dict[bytes, dict[bytes, Registration]] = {}  # and then by name
        self.sequence = sequence  # of the last mark or request. Monotonic, also when an index is dropped.
        self.pending: list[Any] = []  # the written keys and the operations of the current command
        # These follow from `by_prefix`.
        self.unsealing: dict[tuple[bytes, bytes], Registration] = {}
        self.stems: tuple[bytes, ...] = ()  # each covered key begins with one of these; cheaper to test than `covers`
        self._lengths: list[int] = []
        self._count = 0
        for each in registrations:
            self._add(each)

    def __iter__(self) -> Iterator[Registration]:
        return (each for named in self.by_prefix.values() for each in named.values())

    def get(self, prefix: bytes, name: bytes) -> Registration | None:
        """Return the registration of an index, or None."""
        return self.by_prefix[prefix].get(name) if prefix in self.by_prefix else None

    def covers(self, key: bytes) -> bool:
        """Return whether `key` belongs to a collection with a registered index."""
        for length in self._lengths:  # noqa: SIM110  # every write pays for this, and a generator is slower
            if key[:length] in self.by_prefix:
                return True
        return False

    def is_bypassed_by(self, operations: Iterable[Any]) -> bool:
        """Return whether a command would leave a mark. Each of its `operations` is an Indexed, or sets its `key`."""
        if not self.by_prefix:
            return False
        self.pending = [each if type(each) is Indexed else each.key for each in operations if self.covers(each.key)]
        return bool(self.pending and self.take_pending()[0])

    def read(self, query: ReadMarks, revision: int, entry_format: int = 0) -> Marks | None:
        """Answer `query` in a machine at `revision`."""
        if (index := self.get(query.prefix, query.name)) is None:
            return None
        keys, span = index.marked.above(query.after), index.span
        if query.cleared_after is not None:
            keys += index.cleared.above(query.cleared_after)
            if index.forgotten > query.cleared_after:
                span = index.prefix, prefix_end(index.prefix)
        return Marks(tuple(keys), span, self.sequence, revision, index.is_sealed, entry_format)

    # --- one command ---

    def stage(self, operation: IndexGuard, now_ms: int, *, is_decided: bool) -> bool | Failure:
        """Keep `operation` for `commit`, and return True; or return why it can't be applied."""
        index = self.get(operation.prefix, operation.name)
        match operation:
            case _ if is_decided:
                pass
            case RegisterIndex() if index is None and self._count >= INDEXES_MAX:
                return Failure(INVALID, f"this shard has {INDEXES_MAX:,} indexes: drop those that aren't used")
            case CheckMarks() if index is None or index.newest > operation.sequence:
                return False
            case SealIndex():
                tolerated = operation.sequence if isinstance(operation, SealWithMarks) else 0
                if index is None or not index.may_seal(now_ms, tolerated):
                    return False
        self.pending.append(operation)
        return True

    def take_pending(self) -> tuple[list[Bypass], list[IndexGuard]]:
        """End the current command, and return its bypassing writes and its staged operations."""
        pending, self.pending = self.pending, []
        stated: dict[bytes, Indexed] = {}
        keys, operations, bypasses = [], [], []
        for each in pending:
            if type(each) is bytes:
                keys.append(each)
            elif type(each) is Indexed:
                stated[each.key] = each
            else:
                operations.append(each)
        for key in keys:
            own_length, names = (each.prefix_bytes, each.names) if (each := stated.get(key)) else (0, ())
            for length in self._lengths:
                # A record of a collection with a longer prefix isn't one of this collection.
                if own_length <= length <= len(key) and (named := self.by_prefix.get(key[:length])):
                    for name, index in named.items():
                        if length != own_length or name not in names:
                            bypasses.append((index, key))
        return bypasses, operations

    def commit(self, bypasses: list[Bypass], operations: list[IndexGuard], revision: int, now_ms: int) -> None:
        """Apply the result of `take_pending` for a command that has succeeded, and ends at `revision`."""
        for index, key in bypasses:
            self._mark(index, key)
        for operation in operations:
            self._apply(operation, revision, now_ms)

    def _mark(self, index: Registration, key: bytes) -> None:
        """Mark a key with a new sequence."""
        self.sequence += 1
        index.mark(key, self.sequence)

    def _apply(self, operation: IndexGuard, revision: int, now_ms: int) -> None:
        """Apply one staged operation."""
        prefix, name = operation.prefix, operation.name
        if isinstance(operation, RegisterIndex):
            self._remove(prefix, name)
            self.sequence += 1
            self._add(Registration(prefix, name, span=(prefix, prefix_end(prefix)), span_sequence=self.sequence))
        elif isinstance(operation, UnregisterIndex):
            self._remove(prefix, name)
        elif (index := self.get(prefix, name)) is None:
            return
        elif isinstance(operation, ClearMarks):
            index.clear(operation, revision)
            for key in operation.kept:
                if key.startswith(prefix) and key not in index.marked.numbers:
                    self._mark(index, key)
        elif isinstance(operation, SealIndex):
            index.is_sealed = True
        elif isinstance(operation, UnsealIndex) and 0 < index.unsealing == operation.request:
            self.unseal(index, now_ms)

    # --- seals ---

    def request_unsealing(self, index: Registration) -> None:
        """Note that a bypassing write waits. The shard's leader then has the status keys flagged."""
        if not index.unsealing:
            index.unsealing = self.sequence = self.sequence + 1
            self.unsealing[index.prefix, index.name] = index

    def unseal(self, index: Registration, now_ms: int) -> None:
        """Let `index` accept bypassing writes. Its status keys must have been flagged."""
        index.is_sealed, index.unsealing, index.unsealed_ms = False, 0, now_ms
        self.unsealing.pop((index.prefix, index.name), None)

    # --- the registry ---

    def _add(self, index: Registration) -> None:
        """Add an index that isn't registered."""
        self.by_prefix.setdefault(index.prefix, {})[index.name] = index
        self._count += 1
        self._update_stems()
        if len(index.prefix) not in self._lengths:
            self._lengths = sorted([*self._lengths, len(index.prefix)])
        if index.unsealing:
            self.unsealing[index.prefix, index.name] = index

    def _remove(self, prefix: bytes, name: bytes) -> None:
        """Remove an index if it is registered."""
        if self.get(prefix, name) is not None:
            del self.by_prefix[prefix][name]
            self._count -= 1
            self.unsealing.pop((prefix, name), None)
            if not self.by_prefix[prefix]:
                del self.by_prefix[prefix]
                self._lengths = sorted({*map(len, self.by_prefix)})
                self._update_stems()

    def _update_stems(self) -> None:
        """Derive `stems` from the prefixes."""
        self.stems = tuple(self.by_prefix) if len(self.by_prefix) <= _STEMS_MAX else (b"",)

    # --- splits, merges and snapshots ---

    def split(self, cut: Cut) -> tuple[IndexMarks, IndexMarks]:
        """Return the state of the side that stays and of the side that moves: all indexes, with their keys' marks."""
        lower, upper = (_ALL_KEYS, _ALL_KEYS) if cut.is_hashed else ((b"", cut.at), (cut.at, None))
        stays = [each.select(lambda key: not cut.moves(key), lower) for each in self]
        moves = [each.select(cut.moves, upper) for each in self]
        return IndexMarks(stays, self.sequence), IndexMarks(moves, self.sequence)

    def absorb(self, donor: IndexMarks) -> None:
        """Add the indexes and marks of a merged shard. An index that either shard has sealed is sealed."""
        self.sequence = max(self.sequence, donor.sequence)
        for theirs in donor:
            if (index := self.get(theirs.prefix, theirs.name)) is None:
                self._add(index := Registration(theirs.prefix, theirs.name))
            for key in theirs.marked.numbers:
                self._mark(index, key)
            if theirs.span:
                index.mark_span(theirs.span, self.sequence)
            is_requested, index.unsealing = index.unsealing or theirs.unsealing, 0
            index.is_sealed |= theirs.is_sealed
            if is_requested:  # the flags that are on their way may be older than the other shard's seal
                self.request_unsealing(index)

    def freeze(self) -> list[bytes]:
        """Return the pieces of a snapshot; none if no index was ever registered."""
        if not self.sequence:
            return []
        return [*map(_encode, chain([(KEYS_AND_VALUES, SnapshotFormat.INDEXES, self._count, self.sequence)], self))]

    @classmethod
    def restore(cls, first: bytes, stream: Iterator[bytes]) -> Generator[None, None, tuple[IndexMarks, bytes]]:
        """Read the pieces of `freeze`, if `first` is one of them. Return their state, and the next piece."""
        if first[: len(_HEAD_PREFIX)] != _HEAD_PREFIX:
            return cls(), first
        _, _, count, sequence = _HEAD_DECODER.decode(first)
        marks = cls((), sequence)
        for _ in range(count):
            marks._add(_REGISTRATION_DECODER.decode(next(stream, b"")))
            yield
        return marks, next(stream, b"")
