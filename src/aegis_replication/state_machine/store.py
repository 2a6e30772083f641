"""The interface of the ordered store that holds the items of a key-value machine."""

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Final, NamedTuple, Protocol, TypeAlias

from aegis_replication.state_machine.base import Steps
from aegis_replication.state_machine.references import Reference, RowTotals

Stored: TypeAlias = tuple[bytes, int] | tuple[bytes, int, int, int, int, int]
"""An item: (value, version), or (value, version, created, writes, lease, expires_ms) as in `coordination.WholeItem`.

A store returns the form that it was given. Items are plain tuples, which the garbage collector soon stops tracking.
"""

Change: TypeAlias = tuple[bytes, Stored | None, Stored | None]
"""A key, its item before a write, and its item afterwards. None means that the key is absent."""

Row: TypeAlias = tuple[bytes, bytes, int] | tuple[bytes, bytes, int, int, int, int, int]
"""A key followed by the fields of its item, as in a snapshot."""

ROW_OVERHEAD_BYTES: Final = 16
"""The size of a row in a piece, besides its key and value. Replicated state depends on it: never change it."""

BYTES_PER_KEY: Final = 4096
"""Reading or copying so many bytes of values, as the disk store does, counts as one key of a step."""

OnRemoved: TypeAlias = Callable[[Iterable[tuple[bytes, Stored]]], None]
"""Receives keys that have left a store, with their items."""


class Cut(NamedTuple):
    """The keys that a split moves to the new shard: those whose token is `at` or higher."""

    at: bytes
    is_hashed: bool  # if not, each key is its own token
    moves: Callable[[bytes], bool]  # whether a key is among them


class OrderedStore(Protocol):
    """A map from keys to items, in bytewise order of the keys. Each read sees all earlier writes.

    Revisions, rollback and locks belong to the machine, and durability to the host that passes the store in. A range
    is [start, end); if `end` is None, the range has no upper bound.
    """

    counts_by_scanning: bool
    """Whether `count` reads the keys of a range, so that its cost grows with the result."""

    # --- reads and writes ---

    def __len__(self) -> int:
        """Return the number of keys, in constant time."""

    def get(self, key: bytes, /) -> Stored | None:
        """Return the item of `key`, or None."""

    def keys(self, start: bytes = b"", end: bytes | None = None, *, reverse: bool = False) -> Iterator[bytes]:
        """Iterate lazily over the keys of a range. The next write invalidates the iterator."""

    def items(
        self, start: bytes = b"", end: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, Stored]]:
        """Iterate lazily over the keys and items of a range. The next write invalidates the iterator."""

    def count(self, start: bytes, end: bytes | None) -> int:
        """Return the number of keys in a range."""

    def count_in_steps(self, start: bytes, end: bytes | None) -> Steps:
        """Return the number of keys that a range had at the first step. Writes may continue between the steps."""

    def prefetch(self, keys: Iterable[bytes]) -> None:
        """Announce keys that are about to be written, so that the store can look them up together."""

    def put(self, key: bytes, item: Stored) -> Stored | None:
        """Set the item of `key`. Return the previous item, or None."""

    def put_all(self, items: Iterable[tuple[bytes, tuple[bytes, int]]]) -> None:
        """Call `put` for each key and its item, which must have the short form."""

    def delete(self, key: bytes) -> Stored | None:
        """Remove `key`. Return its item, or None if the key was absent."""

    def delete_first(self, start: bytes, end: bytes | None, limit: int) -> list[tuple[bytes, Stored]]:
        """Remove and return at most `limit` keys and items from the start of a range.

        A store may stop early, but returns nothing only if the range is empty or `limit` is 0.
        """

    # --- snapshots ---

    def snapshot(self, piece_bytes: int, start: bytes = b"") -> Iterator[list[Row]]:
        """Return the rows from `start` on as of this call, in pieces that are built on demand while writes continue.

        A piece ends with the row that brings its size to `piece_bytes`, so all stores produce the same pieces.
        """

    def restore(self, pieces: Iterable[list[Row]]) -> Iterator[None]:
        """Replace all items atomically, yielding after each piece. Raises ProtocolError unless the keys ascend.

        The previous items stay visible until the iterator ends, and remain if it raises or is abandoned.
        """

    def freeze(self, piece_bytes: int) -> Iterator[bytes]:
        """Return the encoded pieces of `snapshot`. During a checkpoint, return one encoded Reference instead."""

    def resolve(self, pieces: Iterable[bytes]) -> Iterator[bytes]:
        """Return `pieces` with each Reference replaced by its rows. During a checkpoint, return them unchanged.

        The rows are read lazily, but CorruptRecord is raised at once if the store doesn't have them.
        """

    def attach(self, reference: Reference) -> Iterator[None]:
        """Replace all items by those of `reference`, in steps. Raises if the store doesn't have these rows."""

    # --- splits and merges ---

    def count_moving(self, cut: Cut) -> Iterator[RowTotals | None] | None:
        """Count the rows that `cut` moves while writes continue. Returns None if `split_off` has no use for totals.

        The iterator yields None after each step, and from then on the current totals. It ends if the contents of the
        store are replaced, or another count begins.
        """

    def split_off(
        self, cut: Cut, piece_bytes: int, *, totals: RowTotals | None = None, on_removed: OnRemoved | None = None
    ) -> Steps:
        """Remove the keys that `cut` moves, and return reiterable pieces that `resolve` turns into their rows.

        `totals` are the current ones from `count_moving`. A store that doesn't index leases and expiry itself passes
        the removed items to `on_removed`. No key that `cut` moves may be written afterwards, until `extend_range`.
        """

    def extend_range(self) -> Steps:
        """Prepare the store for keys outside of the range that splits have left it. This changes no item."""

    # --- further stores of the same machine ---

    def open_sibling(self) -> OrderedStore:
        """Return a further empty store of the same kind, which takes part in the checkpoints of this one."""

    def keep_siblings(self, kept: Collection[OrderedStore]) -> None:
        """Release all siblings except `kept`. Each checkpoint must freeze all siblings that remain."""

    # --- freeing memory, which would delay heartbeats if done at once ---

    def free_memory(self) -> Iterator[None]:
        """Return steps that free the memory of a store that is no longer used."""

    def free_when_replaced(self) -> Iterator[None] | None:
        """Return steps that free the current contents after `restore` has replaced them; None if none are needed."""


def copy_items(source: OrderedStore, target: OrderedStore, on_change: Callable[..., None] | None = None) -> Steps:
    """Put the items of a merged shard into `target`, in steps. `on_change` receives the fields of each Change."""
    yield from target.extend_range()
    for key, item in source.items():
        before = target.put(key, item)
        if on_change is not None:
            on_change(key, before, item)
        yield 1 + len(item[0]) // BYTES_PER_KEY


def in_pieces(items: Iterable[tuple[bytes, Stored]], piece_bytes: int) -> Iterator[list[Row]]:
    """Yield the rows of keys and their items in pieces, as `OrderedStore.snapshot` specifies."""
    piece: list[Row] = []
    size = 0
    for key, item in items:
        piece.append((key, *item))  # type: ignore[arg-type]  # mypy doesn't unpack a union of tuples
        size += len(key) + len(item[0]) + ROW_OVERHEAD_BYTES
        if size >= piece_bytes:
            yield piece
            piece, size = [], 0
    if piece:
        yield piece
