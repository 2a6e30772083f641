"""The interface of an ordered store that outlives its process, and the references that checkpoints hold to its rows.

A checkpoint is a machine's snapshot in which one Reference takes the place of all pieces with rows. Replacing each
reference by its rows gives exactly the snapshot of a machine with a MemoryStore.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Final

import msgspec

from aegis_replication.errors import CorruptRecord
from aegis_replication.state_machine._coordination.tables import Tables
from aegis_replication.state_machine.base import Steps
from aegis_replication.state_machine.store import OrderedStore

LEASE_FIELD: Final = 4
EXPIRY_FIELD: Final = 5
"""The positions of the lease and of `expires_ms` in an item of the long form."""

_MARK: Final = b"\xc1" * 2048
"""The start of an encoded Reference, and of no other piece.

MessagePack never uses this byte. The only piece that isn't MessagePack, the token of a split, is shorter than the mark.
"""


class Totals(msgspec.Struct, frozen=True, array_like=True):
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
        return _MARK + msgspec.msgpack.encode(self)


def reference_in(piece: bytes) -> Reference | None:
    """Return the Reference that `piece` encodes; None for any other piece."""
    return msgspec.msgpack.decode(piece[len(_MARK) :], type=Reference) if piece[: len(_MARK)] == _MARK else None


class PersistentStore(ABC):
    """What an OrderedStore on disk offers in addition. Any read or write may raise CorruptRecord."""

    size_bytes: int
    """The size of all rows, as pieces count it."""

    needs_checkpoint: bool
    """Whether a checkpoint would free a second copy of the rows: a full snapshot, or the layers of a split."""

    # --- for the machine ---

    @abstractmethod
    def prefetch(self, keys: list[bytes]) -> None:
        """Look up keys that are about to be written. One lookup of many keys is faster than one for each."""

    @abstractmethod
    def freeze(self, piece_bytes: int) -> Iterator[bytes]:
        """Return the encoded pieces of `snapshot`, or a single reference if called during `checkpoint`."""

    @abstractmethod
    def resolve(self, pieces: Iterable[bytes]) -> Iterator[bytes]:
        """Return `pieces` with each reference replaced by its rows, or unchanged if called during `checkpoint`."""

    @abstractmethod
    def attach(self, reference: Reference) -> Iterator[None]:
        """Replace all items by those of `reference`, in steps. The work depends only on the writes made since."""

    @abstractmethod
    def count_from(self, at: bytes, *, is_hashed: bool) -> Iterator[Totals | None]:
        """Count the rows from the token `at` on while writes continue.

        The iterator yields None after each step, and from then on the current totals. It ends if the contents of the
        store are replaced, or another count begins.
        """

    @abstractmethod
    def split_off(self, at: bytes, piece_bytes: int, *, is_hashed: bool, totals: Totals | None = None) -> Steps:
        """Remove the keys from the token `at` on without copying them, and return a Reference to them.

        If `totals` of these rows are given, no row is read, and the reference has no number of pieces. No key with such
        a token may be written to this store afterwards.
        """

    @abstractmethod
    def count_in_steps(self, start: bytes, end: bytes | None) -> Steps:
        """Return the number of keys that a range had at the first step. Writes may continue between the steps."""

    @abstractmethod
    def tracked_tables(self) -> Tables:
        """Return an empty history, and indexes by lease and by expiry that the store itself keeps up to date."""

    @abstractmethod
    def open_sibling(self) -> OrderedStore:
        """Return a further empty store, which takes part in the checkpoints and the maintenance of this one."""

    @abstractmethod
    def keep_siblings(self, kept: Collection[OrderedStore]) -> None:
        """Release all siblings except `kept`. Each checkpoint must freeze all siblings that remain."""

    # --- for the replica ---

    @property
    @abstractmethod
    def total_bytes(self) -> int:
        """The sum of `size_bytes` over this store and its siblings."""

    @abstractmethod
    def checkpoint(self, freeze: Callable[[], Iterator[bytes]]) -> Iterator[bytes] | None:
        """Call a machine's `freeze` so that it returns a checkpoint. Returns None if the engine takes no writes now."""

    @property
    @abstractmethod
    def is_stalled(self) -> bool:
        """Whether applying and restoring must pause until the engine takes writes again."""

    @property
    @abstractmethod
    def damage(self) -> CorruptRecord | None:
        """The error for which the rows must be discarded; None if the engine is intact or `discard` was called."""

    @abstractmethod
    def discard(self) -> None:
        """Forget all rows. A damaged engine is replaced once all of its stores have done so."""
