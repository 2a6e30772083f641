"""The references that checkpoints hold to the rows of a store on disk.

A checkpoint is a machine's snapshot in which one Reference takes the place of all pieces with rows. Replacing each
reference by its rows gives exactly the snapshot of a machine with a MemoryStore.
"""

from typing import Final

import msgspec

_REFERENCE_MARKER: Final = b"\xc1" * 2048
"""The start of an encoded Reference, and of no other piece.

MessagePack never uses this byte. The only piece that isn't MessagePack, the token of a split, is shorter than the mark.
"""


class RowTotals(msgspec.Struct, frozen=True, array_like=True):
    """The number of some rows, and their size as pieces count it."""

    keys: int
    size_bytes: int


class Layers(msgspec.Struct, frozen=True, array_like=True):
    """The read-only tables that a store has inherited from splits, and the token range [low, high) that it owns."""

    tables: tuple[int, ...] = ()  # the newest first
    is_hashed: bool = False
    low: bytes = b""
    high: bytes | None = None


class Reference(msgspec.Struct, frozen=True, array_like=True):
    """The rows of a store at one moment. It is meaningful only in the data directory where it was made."""

    table: int  # takes the store's writes; 0 if there were none yet
    batches: int  # how many batches had been written to `table`
    layers: Layers
    keys: int
    size_bytes: int
    piece_bytes: int
    # Only for rows that were split off: their first token, and how many pieces they fill (0 if unknown). Rows with
    # lower tokens count for the piece boundaries, and are then left out.
    at: bytes = b""
    pieces: int = 0

    @property
    def tables(self) -> tuple[int, ...]:
        """All tables that hold the rows, the newest first."""
        return (self.table, *self.layers.tables) if self.table else self.layers.tables

    def encode(self) -> bytes:
        """Return the reference as a piece of a checkpoint."""
        return _REFERENCE_MARKER + msgspec.msgpack.encode(self)


def decode_reference(piece: bytes) -> Reference | None:
    """Return the Reference that `piece` encodes; None for any other piece."""
    size = len(_REFERENCE_MARKER)
    return msgspec.msgpack.decode(piece[size:], type=Reference) if piece[:size] == _REFERENCE_MARKER else None
