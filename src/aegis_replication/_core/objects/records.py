"""Changes and copies of objects, in the form that they have in the log, in snapshots and between nodes."""

from collections.abc import Generator, Iterable, Iterator
from itertools import islice
from typing import Final, NamedTuple, TypeAlias

import msgspec
from xxhash import xxh3_128_intdigest

from aegis_replication._base.typed_decoders import Decoder, decoder_of
from aegis_replication._core.objects.lifecycle import EMPTY_LIFECYCLE, Control, Horizon, Lifecycle
from aegis_replication._core.objects.methods import type_of
from aegis_replication._core.objects.version_vectors import Number, Versions
from aegis_replication.crdt import Delta, kernel
from aegis_replication.crdt._incremental import Steps, batches, decode, merge_stores
from aegis_replication.errors import UndecodableBytes

Work: TypeAlias = Iterator[int]
"""Incremental work. Each step yields its cost, where a small update costs 1."""

BYTES_PER_COST: Final = 256
_DIGESTED_PER_COST: Final = 16
_SLICE_ENTRIES: Final = 1000
_SLICE_BYTES: Final = 256 * 1024  # a slice is larger only if it has a single entry

# Begins a slice that holds a Lifecycle or a Horizon.
_METADATA_PREFIX: Final = b"\xc1"
_decode_metadata: Final = decoder_of(Lifecycle | Horizon, "malformed metadata in a copy of objects", UndecodableBytes)


class _Change(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """The encoded form of a change."""

    name: str
    delta: bytes
    control: Control | None = None


_decode_envelope: Decoder[_Change] = decoder_of(_Change, "not a change of an object", UndecodableBytes)


class Run(msgspec.Struct, array_like=True, tag=1):
    """Changes of one actor that are numbered from `first` on. Each is made by `encode_change`."""

    actor: str
    first: Number
    changes: list[bytes]

    @property
    def last(self) -> int:
        """The number of the last change."""
        return self.first + len(self.changes) - 1


class Piece(msgspec.Struct, array_like=True, tag=2):
    """One part of a copy of a store. A copy is merged only when all its pieces have arrived."""

    position: Number  # from 0 on
    slices: list[tuple[str, bytes, Versions | None]]  # an object's name, some entries, and with the last ones its marks
    seen: Versions | None = None  # in the last piece: the changes that the copy holds

    @property
    def size_bytes(self) -> int:
        """The approximate size of the piece."""
        return sum(len(name) + len(entries) for name, entries, _ in self.slices)


decode_records: Final = msgspec.msgpack.Decoder(list[Run | Piece]).decode
"""Returns the records in the payload of an entry."""


class Copied(NamedTuple):
    """One object of a copy."""

    name: str
    state: Delta
    marks: Versions
    size_bytes: int
    lifecycle: Lifecycle = EMPTY_LIFECYCLE


def encode_change(name: str, delta: Delta, control: Control | None = None) -> bytes:
    """Return a change of the object `name` as bytes."""
    return msgspec.msgpack.encode((name, delta.to_bytes(), control) if control else (name, delta.to_bytes()))


def decode_change(change: bytes) -> tuple[str, Delta, Control | None]:
    """Return the arguments of `encode_change`. Raises InvalidArgument or IncompatibleVersion."""
    decoded = _decode_envelope(change)
    return decoded.name, Delta.from_bytes(decoded.delta), decoded.control


def decode_large_change(change: bytes) -> Steps[tuple[str, Delta, Control | None]]:
    """Do the same as `decode_change` in short steps."""
    decoded = _decode_envelope(change)
    return decoded.name, (yield from decode(decoded.delta)), decoded.control


def metadata_in(encoded: bytes) -> Lifecycle | Horizon | None:
    """Return the metadata in a slice, or None if the slice holds entries. Raises UndecodableBytes."""
    return _decode_metadata(encoded[1:]) if encoded.startswith(_METADATA_PREFIX) else None


def slices_of(state: Delta) -> Iterator[bytes]:
    """Yield a state as one or more slices, so that a large state doesn't block a turn.

    Each slice has the whole causal context. Slices must therefore be concatenated: merged, each would remove the
    entries of the others.
    """
    entries = (part for part, _, _ in kernel.parts(state.kind, state.store))
    yield from _encode_entries(state, [*islice(entries, _SLICE_ENTRIES)])
    for some in batches(entries, _SLICE_ENTRIES):
        yield from _encode_entries(state, some)


def _encode_entries(state: Delta, entries: list[kernel.Store]) -> Iterator[bytes]:
    """Yield entries of `state` as one slice, or as several if they are large."""
    store: kernel.Store = {}
    for entry in entries:
        merge_stores(store, entry)
    encoded = Delta.of_parts(state.kind, state.parts()._replace(store=store)).to_bytes()
    if len(encoded) <= _SLICE_BYTES or len(entries) <= 1:
        yield encoded
    else:
        yield from _encode_entries(state, entries[: len(entries) // 2])
        yield from _encode_entries(state, entries[len(entries) // 2 :])


def digest_of(state: Delta) -> Generator[int, None, bytes]:
    """Return a 16-byte digest of a state. Unlike `Delta.digest`, this doesn't sort all entries in one step."""
    total = xxh3_128_intdigest(Delta(state.kind, {}, state.context).to_bytes())
    for some in batches(kernel.parts(state.kind, state.store), _DIGESTED_PER_COST):
        for entry, _, _ in some:
            total ^= xxh3_128_intdigest(msgspec.msgpack.encode(entry))
        yield 1
    return total.to_bytes(16)


def pieces_of(
    objects: Iterable[Copied], seen: Versions, piece_bytes: int, horizon: Horizon | None = None
) -> Iterator[Piece]:
    """Yield a copy of `objects` in pieces of about `piece_bytes`."""
    piece, size_bytes = Piece(0, []), 0
    for each in objects:
        for encoded in slices_of(each.state):
            if size_bytes >= piece_bytes:
                yield piece
                piece, size_bytes = Piece(piece.position + 1, []), 0
            piece.slices.append((each.name, encoded, None))
            size_bytes += len(each.name) + len(encoded)
        if each.lifecycle != EMPTY_LIFECYCLE:
            piece.slices.append((each.name, _METADATA_PREFIX + msgspec.msgpack.encode(each.lifecycle), None))
        piece.slices[-1] = (each.name, piece.slices[-1][1], each.marks)
    set_horizon(piece, horizon or Horizon())
    piece.seen = seen
    yield piece


def set_horizon(last: Piece, horizon: Horizon) -> None:
    """Store `horizon` in the last piece of a copy. An empty one is omitted, for compatibility with older versions."""
    last.slices = [each for each in last.slices if each[0]]
    if horizon.floor or horizon.folds or horizon.imported:
        last.slices.append(("", _METADATA_PREFIX + msgspec.msgpack.encode(horizon), None))


def read_copy(pieces: Iterable[Piece]) -> Generator[int, None, tuple[list[Copied], Versions, Horizon]]:
    """Return a copy's objects, version vector and horizon. Raises InvalidArgument or IncompatibleVersion."""
    objects: list[Copied] = []
    seen: Versions = {}
    state: Delta | None = None
    size_bytes, horizon = 0, Horizon()
    for piece in pieces:
        seen = piece.seen or seen
        for name, encoded, marks in piece.slices:
            metadata = metadata_in(encoded)
            if isinstance(metadata, Horizon):
                horizon = metadata
                continue
            if metadata and state and marks:
                objects.append(Copied(name, state, marks, size_bytes, metadata))
                state = None
                continue
            part = Delta.from_bytes(encoded)
            if part.stable:
                raise UndecodableBytes(
                    f"object {name!r} uses a form of garbage collection that this version doesn't support"
                )
            if state is None:
                type_of(part.kind)
                state, size_bytes = part, 0
            elif part.kind is not state.kind:
                raise UndecodableBytes(f"the slices of object {name!r} have different types")
            else:
                merge_stores(state.store, part.store)
            size_bytes += len(encoded)
            if marks is not None:
                objects.append(Copied(name, state, marks, size_bytes))
                state = None
            yield 1 + len(encoded) // BYTES_PER_COST
    return objects, seen, horizon
