"""The key-value machine: a sorted map whose keys have values and versions.

A dict holds the items. A sorted index holds the keys too, but only creating and deleting a key changes that, so an
overwrite costs one store in the dict. The machine's revision rises by one with every command that wrote something. A
key's version is the revision of its last write. So versions are the same on every replica, and don't depend on the
positions of entries in the log.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, Final, TypeAlias, get_args

import msgspec

from aegis_replication.errors import (
    UNDECODABLE,
    IncompatibleVersion,
    InvalidCommand,
    LimitExceeded,
    ProtocolError,
    WrongIdentity,
)
from aegis_replication.log import Entry
from aegis_replication.state_machine.base import INVALID, NOT_AN_INTEGER, STEP_KEYS, Failure, Steps, first_step
from aegis_replication.state_machine.commands import (
    REPLY_BYTES_MAX,
    Batch,
    BatchResult,
    CompareAndSet,
    Condition,
    Count,
    Delete,
    DeleteRange,
    Get,
    GetMany,
    Increment,
    Keys,
    MachineStats,
    Put,
    Query,
    Range,
    Stats,
    Swap,
    Take,
)
from aegis_replication.state_machine.frozen_map import FrozenMap, FrozenMaps
from aegis_replication.state_machine.limits import KeyValueLimits, incremented
from aegis_replication.state_machine.message import Message
from aegis_replication.state_machine.misdirected import KEYS_AND_VALUES, misdirected
from aegis_replication.state_machine.sorted_keys import SortedKeys

FORMAT_VERSION: Final = 1

PIECE_BYTES: Final = 256 * 1024
"""A piece of a snapshot ends with the value that passes this size."""


_ENCODER = msgspec.msgpack.Encoder()
_QUERY_DECODER: msgspec.msgpack.Decoder[Query] = msgspec.msgpack.Decoder(Query)

_Stored: TypeAlias = tuple[bytes, int]
"""A value and its version. The garbage collector soon stops visiting tuples that hold nothing but such atoms."""

_Undo: TypeAlias = list[tuple[bytes, _Stored | None]]
"""What each key held before a batch wrote to it, in the order of writing; None for a key that was absent."""


class _Head(msgspec.Struct, frozen=True, array_like=True):
    """A snapshot's first piece."""

    kind: str
    format_version: int
    revision: int
    keys: int


_HEAD_DECODER = msgspec.msgpack.Decoder(_Head)
_LINES_DECODER = msgspec.msgpack.Decoder(list[tuple[bytes, bytes, int]])


class KeyValueMachine:
    """A sorted map from bytes to bytes with versions. SessionMachine wraps it for use behind a group's log."""

    __slots__ = ("_limits", "_frozen", "_items", "_keys", "_queries", "_revision", "_writes", "handlers", "kind")

    def __init__(self, limits: KeyValueLimits | None = None) -> None:
        self.kind = KEYS_AND_VALUES
        self._limits = limits or KeyValueLimits()
        # The state. Invariant: _keys holds exactly the keys of _items.
        self._items: dict[bytes, _Stored] = {}
        self._keys: Any = SortedKeys()
        # The copies of the state that are being written to snapshots. They are told of each key before it changes.
        self._frozen = FrozenMaps()
        # How many commands have written something. Only rises. Invariant: no item's version is higher.
        self._revision = 0
        self._writes: dict[type, Callable[[Any], Any]] = {
            Put: self._put,
            Delete: self._delete,
            Take: self._take,
            CompareAndSet: self._compare_and_set,
            Increment: self._increment,
            DeleteRange: lambda command: first_step(self._delete_range(command)),
            Batch: lambda command: first_step(self._batch(command)),
        }
        self.handlers: Mapping[type, Callable[[Any], Any]] = self._writes
        self._queries: dict[type, Callable[[Any], Any]] = {
            GetMany: self._get_many,
            Range: self._range,
            Keys: self._range_keys,
            Count: self._count,
            Stats: self._stats,
        }

    def __len__(self) -> int:
        return len(self._items)

    @property
    def revision(self) -> int:
        """How many commands have written something."""
        return self._revision

    def check(self, command: Message) -> None:
        """Raise InvalidCommand or LimitExceeded for a command that is malformed or out of bounds."""
        command.validate(self._limits)

    def begin(self, entry: Entry) -> None:
        """Ignore the entry of the next commands. Nothing here depends on time."""

    # --- commands ---

    def _put(self, command: Put) -> int:
        """Set a key; returns its new version."""
        key = command.key
        self._revision = revision = self._revision + 1
        items = self._items
        if self._frozen.alive:
            self._frozen.keep(key)
        if key not in items:
            self._keys.add(key)
        items[key] = (command.value, revision)
        return revision

    def _delete(self, command: Delete) -> int:
        """Remove a key; returns the version that it had, or 0."""
        if self._frozen.alive:
            self._frozen.keep(command.key, is_leaving=True)
        stored = self._items.pop(command.key, None)
        if stored is None:
            return 0
        self._keys.remove(command.key)
        self._revision += 1
        return stored[1]

    def _take(self, command: Take) -> _Stored | None:
        """Remove a key; returns what it held."""
        if self._frozen.alive:
            self._frozen.keep(command.key, is_leaving=True)
        stored = self._items.pop(command.key, None)
        if stored is not None:
            self._keys.remove(command.key)
            self._revision += 1
        return stored

    def _compare_and_set(self, command: CompareAndSet) -> Swap:
        """Set or remove a key if it is as expected."""
        key, value = command.key, command.value
        if not self._holds(command):
            return Swap(False, self._version(key))
        if value is not None:
            return Swap(True, self._put(Put(key, value)))
        self._delete(Delete(key))
        return Swap(True, 0)

    def _holds(self, condition: CompareAndSet | Condition) -> bool:
        """Whether a key has the value and the version that are expected of it."""
        value, version = self._items.get(condition.key, (None, 0))
        return (condition.expect is None or condition.expect == value) and (
            condition.expect_version is None or condition.expect_version == version
        )

    def _version(self, key: bytes) -> int:
        """Return the version of a key; 0 if it is absent."""
        stored = self._items.get(key)
        return stored[1] if stored is not None else 0

    def _increment(self, command: Increment) -> int | Failure:
        """Add to the integer in a key; returns the sum."""
        text = self._items[command.key][0] if command.key in self._items else b"0"
        total = incremented(text, command.by)
        if total is None:
            return Failure(
                NOT_AN_INTEGER,
                f"{_shown(command.key)} holds {_shown(text)}: no 64-bit integer comes of adding {command.by}",
            )
        self._put(Put(command.key, b"%d" % total))
        return total

    def _delete_range(self, command: DeleteRange, undo: "_Undo | None" = None) -> Steps:
        """Delete the keys of a range in steps, and add to `undo` what they held; returns how many they were."""
        removed = handled = 0
        left = command.limit or len(self._keys)
        while keys := self._keys.take(command.start, command.end, min(left, STEP_KEYS)):
            for key in keys:
                if self._frozen.alive:
                    self._frozen.keep(key, is_leaving=True)
                stored = self._items.pop(key)
                if undo is not None:
                    undo.append((key, stored))
            removed += len(keys)
            left -= len(keys)
            handled += len(keys)
            if handled >= STEP_KEYS:
                yield handled
                handled = 0
        if removed:
            self._revision += 1
        return removed

    def _batch(self, command: Batch, *, is_trial: bool = False) -> Steps:
        """Carry out all operations or none, in steps. A trial takes its writes back, but uses their version up."""
        for position, condition in enumerate(command.conditions):
            if not self._holds(condition):
                return BatchResult(False, (), position)
        before = self._revision
        wrote = False
        results: list[Any] = []
        undo: _Undo = []
        for operation in command.operations:
            self._revision = before  # so that all operations write with the same version, the next one
            if type(operation) is DeleteRange:
                result = yield from self._delete_range(operation, undo)
            else:
                key: bytes = operation.key  # type: ignore[union-attr]
                undo.append((key, self._items.get(key)))
                result = self._writes[type(operation)](operation)
            wrote = wrote or self._revision > before
            if type(result) is Failure or (type(result) is Swap and not result.succeeded):
                yield from self._undo(undo)  # the revision is `before` again, since a failed operation writes nothing
                failed = len(command.conditions) + len(results)
                return result if type(result) is Failure else BatchResult(False, (), failed)
            results.append(result)
            if not len(results) % STEP_KEYS:
                yield STEP_KEYS
        self._revision = before + wrote
        if is_trial:
            yield from self._undo(undo)
        return BatchResult(True, tuple(results))

    def _undo(self, undo: "_Undo") -> Steps:
        """Put back what keys held before a batch, the last write first."""
        while undo:
            for key, stored in reversed(undo[-STEP_KEYS:]):
                if stored is not None:
                    if key not in self._items:
                        self._keys.add(key)
                    self._items[key] = stored
                elif self._items.pop(key, None) is not None:
                    self._keys.remove(key)
            del undo[-STEP_KEYS:]
            if undo:
                yield STEP_KEYS

    # --- queries ---

    def query(self, query: bytes) -> Any:
        """Return the answer to an encoded query, or a Failure. Changes nothing."""
        try:
            asked = _QUERY_DECODER.decode(query)
        except UNDECODABLE as error:
            why = misdirected(query, get_args(Query), self.kind) or f"not a query of the key-value machine: {error}"
            return Failure(INVALID, why)
        return self._answer(asked)

    def _answer(self, query: Message) -> Any:
        """Validate a decoded query and return its result, or a Failure."""
        if type(query) is Get:  # the most common query, and one without limits
            return self._items.get(query.key)
        try:
            query.validate(self._limits)
        except (InvalidCommand, LimitExceeded) as error:
            return Failure(INVALID, str(error))
        return self._queries[type(query)](query)

    def _get_many(self, query: GetMany) -> list[_Stored | None]:
        """Return what several keys hold, up to REPLY_BYTES_MAX."""
        found: list[_Stored | None] = []
        size = 0
        for key in query.keys:
            stored = self._items.get(key)
            found.append(stored)
            size += len(stored[0]) if stored is not None else 0
            if size >= REPLY_BYTES_MAX:
                break
        return found

    def _range(self, query: Range) -> Any:
        """Return a page of keys, values and versions."""
        lines: list[tuple[bytes, bytes, int]] = []
        size = 0
        keys = self._keys.irange(query.start, query.end, (True, False))
        for key in islice(keys, query.limit):
            value, version = self._items[key]
            lines.append((key, value, version))
            size += len(key) + len(value)
            if size >= REPLY_BYTES_MAX:
                break
        else:
            if len(lines) < query.limit:
                return lines, None
        return lines, self._cursor(lines[-1][0], query.end)

    def _range_keys(self, query: Keys) -> Any:
        """Return a page of keys."""
        keys: list[bytes] = []
        size = 0
        for key in islice(self._keys.irange(query.start, query.end, (True, False)), query.limit):
            keys.append(key)
            size += len(key)
            if size >= REPLY_BYTES_MAX:
                break
        else:
            if len(keys) < query.limit:
                return keys, None
        return keys, self._cursor(keys[-1], query.end)

    def _cursor(self, last: bytes, end: bytes | None) -> bytes | None:
        """Return the key just behind `last`, where the next page begins; None if nothing of the range is left now."""
        following = last + b"\0"
        first, after = self._positions(following, end)
        return following if first < after else None

    def _count(self, query: Count) -> int:
        """Return how many keys a range has."""
        first, after = self._positions(query.start, query.end)
        return max(after - first, 0)

    def _stats(self, query: Stats) -> MachineStats:
        """Return how many keys there are, and the revision."""
        return MachineStats(len(self._items), self._revision)

    def _positions(self, start: bytes, end: bytes | None) -> tuple[int, int]:
        """Return the positions among the sorted keys where [start, end) begins and ends."""
        first = self._keys.bisect_left(start)
        after = self._keys.bisect_left(end) if end is not None else len(self._keys)
        return first, after

    # --- snapshots ---

    def freeze(self) -> Iterator[bytes]:
        """Return a consistent copy of the state, as pieces that are made as they are pulled."""
        # Nothing is copied now. See frozen_map.
        head = _Head("key-value", FORMAT_VERSION, self._revision, len(self._items))
        return _pieces(head, self._frozen.freeze(self._items, self._keys))

    def restore(self, pieces: Iterable[bytes]) -> None:
        """Replace the state by the one that `freeze` wrote."""
        for _ in self.restore_in_steps(pieces):
            pass

    def restore_in_steps(self, pieces: Iterable[bytes]) -> Iterator[None]:
        """Replace the state by the one that `freeze` wrote, in bounded steps (`base.restore_in_steps`)."""
        stream = iter(pieces)
        head = _HEAD_DECODER.decode(next(stream, b""))
        if head.kind != self.kind:
            raise WrongIdentity(
                f"a snapshot of a {head.kind!r} machine, for a {self.kind!r}: start this node with the former"
            )
        if head.format_version != FORMAT_VERSION:
            raise IncompatibleVersion(
                f"a key-value snapshot of format {head.format_version}: this program knows {FORMAT_VERSION}"
            )
        items: dict[bytes, _Stored] = {}
        keys = SortedKeys()
        for piece in stream:
            lines = _LINES_DECODER.decode(piece)
            for key, value, version in lines:
                items[key] = (value, version)
            try:
                keys.append_sorted([line[0] for line in lines])
            except ValueError as error:
                raise ProtocolError(f"not a key-value snapshot: {error}") from None
            yield
        if len(items) != head.keys:
            raise ProtocolError(f"a key-value snapshot of {head.keys} keys has {len(items)}")
        self._items, self._keys, self._revision = items, keys, head.revision
        self._frozen = FrozenMaps()  # copies of the former state need no notice: nothing changes that any more


def _pieces(head: _Head, frozen: FrozenMap) -> Iterator[bytes]:
    """Yield the pieces of a snapshot."""
    yield _ENCODER.encode(head)
    for lines in frozen.pieces(PIECE_BYTES):
        yield _ENCODER.encode(lines)


def _shown(data: bytes) -> str:
    """Return bytes as text for an error, cut if they are long."""
    return repr(data if len(data) <= 40 else data[:40] + b"...")
