"""The objects of one node in memory, and which changes they hold."""

from collections.abc import Generator, Iterator
from heapq import nsmallest
from typing import Final, TypeAlias
from weakref import WeakSet

import msgspec

from aegis_replication._core.objects import methods
from aegis_replication._core.objects.history import History
from aegis_replication._core.objects.records import (
    BYTES_PER_COST,
    Copied,
    Piece,
    Work,
    decode_change,
    encode_change,
    pieces_of,
    slices_of,
)
from aegis_replication._core.objects.version_vectors import Versions, advance, covers
from aegis_replication.crdt import Delta, Replica
from aegis_replication.errors import ActorReused, LimitExceeded, WrongObjectType

ObjectId: TypeAlias = tuple[str, str]
"""An object's name and type name. If partitioned nodes use one name for two types, both objects are kept."""

_MEBIBYTE: Final = 1024 * 1024
_ENVELOPE_BYTES: Final = 32  # of a change, beside its name and entries
_OBJECT_BYTES: Final = 64  # of an object in a copy, beside its entries
_WALKED_BYTES_PER_COST: Final = 4096


class ObjectLimits(msgspec.Struct, frozen=True):
    """Limits on the object data that a node keeps and on the work that it does at once."""

    objects: int = 100_000  # a node with so many makes no more, but learns those of others
    object_bytes: int = 4 * _MEBIBYTE  # a larger object takes no updates that add to it
    history_bytes: int = 16 * _MEBIBYTE
    many_changes: int = 2_000  # a peer that lacks so many gets a copy instead, if that is smaller
    message_bytes: int = 32 * 1024  # of changes in one answer to a peer, and of one piece of a copy
    snapshot_log_bytes: int = 2 * _MEBIBYTE  # logged between two snapshots at least
    unflushed_bytes: int = 4 * _MEBIBYTE  # of entries, and of replies that wait for them
    queued_bytes: int = 32 * _MEBIBYTE  # of requests and messages
    import_bytes: int = 1024 * _MEBIBYTE
    sessions: int = 10_000
    waits: int = 10_000
    step_cost: int = 128  # of the work between two writes to the log


class Stored:
    """One object."""

    __slots__ = ("changed_bytes", "marks", "replica", "size_bytes")

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self.marks: Versions = {}  # each actor's last change of it
        self.size_bytes = 0  # when it was last measured
        self.changed_bytes = 0  # of the entries in its changes since then

    @property
    def likely_bytes(self) -> int:
        """The object's size if all changes since it was measured have added to it."""
        return self.size_bytes + self.changed_bytes

    @property
    def walking_cost(self) -> int:
        """The cost of looking at all entries."""
        return 1 + self.likely_bytes // _WALKED_BYTES_PER_COST


class _Frozen:
    """Objects as they were at one moment. Each is copied when its turn comes, or just before it changes."""

    __slots__ = ("__weakref__", "_left")

    def __init__(self, objects: dict[ObjectId, Stored | Copied]) -> None:
        self._left = objects

    def keep(self, id: ObjectId) -> None:
        """Copy an object that is about to change, unless that was done."""
        if id in self._left:
            self._left[id] = _copied(id, self._left[id])

    def __iter__(self) -> Iterator[Copied]:
        while self._left:
            yield _copied(*self._left.popitem())


def _copied(id: ObjectId, held: Stored | Copied) -> Copied:
    """Return a copy of an object that later changes leave alone."""
    return held if isinstance(held, Copied) else Copied(id[0], held.replica.delta(), dict(held.marks), held.size_bytes)


class ObjectStore:
    """All objects of a node. Its own changes are made under the name `actor`, which no other process may ever have.

    Invariant: while `is_whole`, the objects hold exactly the changes up to `seen`. So equal `seen` means equal objects.
    """

    __slots__ = ("_frozen", "actor", "history", "is_whole", "limits", "objects", "seen", "touched")

    def __init__(self, actor: str, limits: ObjectLimits) -> None:
        self.actor, self.limits = actor, limits
        self.objects: dict[ObjectId, Stored] = {}
        self.seen: Versions = {}
        self.is_whole = True  # False while a copy is being merged
        self.history = History(limits.history_bytes)
        self.touched: dict[ObjectId, None] = {}  # changed since whoever watches them has looked
        self._frozen: WeakSet[_Frozen] = WeakSet()

    def find(self, name: str, kind: str) -> Stored:
        """Return an object, or an empty one that isn't kept. Raises WrongObjectType or InvalidCommand."""
        if found := self.objects.get((name, kind)):
            return found
        empty = self._empty(kind)
        for other in methods.CHANGES:
            if (name, other) in self.objects:
                raise WrongObjectType(f"object {name!r} has type {other}, not {kind}: use that type, or another name")
        return empty

    def _empty(self, kind: str) -> Stored:
        """Return a new object of type `kind`."""
        return Stored(methods.type_of(kind)(self.actor))

    def marks_of(self, id: ObjectId) -> Versions:
        """Return each actor's last change of an object."""
        return self.objects[id].marks if id in self.objects else {}

    def page(self, prefix: str, after: ObjectId, count: int) -> list[ObjectId]:
        """Return the first `count` objects that sort after `after` and whose names begin with `prefix`."""
        return nsmallest(count, [id for id in self.objects if id > after and id[0].startswith(prefix)])

    # --- changes ---

    def update(self, name: str, kind: str, call: methods.Call, wall_ms: int) -> Generator[int, None, bytes | None]:
        """Carry out a client's call in the last step, and return its change; None if the call had nothing to change.

        Raises InvalidArgument or ContextNotSeen, and changes nothing then.
        """
        id, stored, limits = (name, kind), self.find(name, kind), self.limits
        if id not in self.objects and len(self.objects) >= limits.objects:
            raise LimitExceeded(f"with {name!r}, this node", len(self.objects) + 1, limits.objects, "objects")
        if call.can_grow(kind):
            if self._is_size_stale(stored) or (stored.size_bytes > limits.object_bytes and stored.changed_bytes):
                yield from self._measure(stored)
            if stored.size_bytes > limits.object_bytes:
                what = f"object {name!r}, which takes only removals now,"
                raise LimitExceeded(what, stored.size_bytes, limits.object_bytes)
        yield from methods.prepare(stored.replica, call)
        self._before_change(id)
        delta = methods.change(stored.replica, call, wall_ms)
        if delta.is_empty:
            return None
        change = encode_change(name, delta)
        self._note(id, stored, self.actor, self.seen.get(self.actor, 0) + 1, change)
        return change

    def is_next(self, actor: str, number: int) -> bool:
        """Return whether `number` is the first change of `actor` that the objects don't hold."""
        return number == self.seen.get(actor, 0) + 1

    def learn(self, actor: str, number: int, change: bytes) -> Stored:
        """Merge the next change of another actor, and return its object. An AegisError leaves all as it was."""
        name, delta = decode_change(change)
        stored = self._merge(name, delta)
        self._note((name, delta.kind.NAME), stored, actor, number, change)
        return stored

    def after_learning(self, stored: Stored, change: bytes) -> Work:
        """Yield the cost of a change that was learned. A merge into a map walks the map, so its size counts."""
        yield 1 + len(change) // BYTES_PER_COST
        if stored.replica.NAME == "ORMap":
            yield stored.walking_cost
        if self._is_size_stale(stored):
            yield from self._measure(stored)

    def _merge(self, name: str, delta: Delta) -> Stored:
        """Merge a delta into its object, which is made if there is none, and return the object."""
        id = (name, delta.kind.NAME)
        stored = self.objects.get(id) or self._empty(id[1])
        self._before_change(id)
        stored.replica.merge(delta)
        self.objects[id] = stored
        return stored

    def _before_change(self, id: ObjectId) -> None:
        """Let the copies that are being made keep an object as it is, and note it for watchers."""
        self.touched[id] = None
        if self._frozen:
            for frozen in self._frozen:
                frozen.keep(id)

    def _note(self, id: ObjectId, stored: Stored, actor: str, number: int, change: bytes) -> None:
        """Note that an object holds one more change."""
        self.objects[id] = stored
        self.seen[actor] = stored.marks[actor] = number
        stored.changed_bytes += max(1, len(change) - len(id[0]) - _ENVELOPE_BYTES)
        self.history.add(actor, number, change)

    def _is_size_stale(self, stored: Stored) -> bool:
        """Return whether an object may have grown manyfold, or beyond its limit, since it was measured."""
        limit = self.limits.object_bytes
        return stored.changed_bytes > max(limit // 32, min(8 * stored.size_bytes, limit - stored.size_bytes))

    def _measure(self, stored: Stored) -> Work:
        """Find out how large an object is."""
        size_bytes = 0
        for encoded in slices_of(stored.replica.delta()):
            size_bytes += len(encoded)
            yield len(encoded) // BYTES_PER_COST
        stored.size_bytes, stored.changed_bytes = size_bytes, 0

    # --- copies ---

    def estimate_copy_bytes(self, known: Versions) -> int:
        """Return about how large `freeze(known)` is."""
        return sum(_OBJECT_BYTES + each.likely_bytes for each in self.objects.values() if not covers(known, each.marks))

    def freeze(self, known: Versions) -> Iterator[Piece]:
        """Return a copy, as of now, of the objects with changes beyond `known`. Pieces are made as they are pulled."""
        frozen = _Frozen({id: each for id, each in self.objects.items() if not (known and covers(known, each.marks))})
        self._frozen.add(frozen)
        return pieces_of(frozen, dict(self.seen), self.limits.message_bytes)

    def merge_copy(self, objects: list[Copied], seen: Versions) -> Generator[int, None, ActorReused | None]:
        """Merge all objects of a copy that holds the changes up to `seen`. Empties `objects`.

        If a running process was cloned, an object may be impossible to merge. It is left out, and its error returned.
        """
        self.is_whole, clash = False, None
        while objects:
            copied = objects.pop()
            try:
                stored = self._merge(copied.name, copied.state)
            except ActorReused as error:
                clash = error
                continue
            advance(stored.marks, copied.marks)
            stored.changed_bytes += stored.size_bytes
            stored.size_bytes = copied.size_bytes
            yield stored.walking_cost
        advance(self.seen, seen)
        self.is_whole = True
        return clash
