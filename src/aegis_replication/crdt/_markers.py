"""The markers that a map's removal leaves in the sequences within it.

A removal drops a sequence's elements without tombstones, so the positions of an earlier read would hit other elements.
A marker is a delete without content that spans the dropped elements, and makes the sequence refuse such positions.

Code that every replica runs leaves no markers, because its log must replay with the dots that it first had.
"""

from collections.abc import Generator

from aegis_replication._base.determinism import THREAD
from aegis_replication.crdt.fugue import Run
from aegis_replication.crdt.kernel import CausalContext, Shape, Store, kind_named
from aegis_replication.crdt.sequence import Sequence


def find_markers(fields: Store, seen: CausalContext) -> Generator[int, None, Store]:
    """Return a marker for each sequence within a map's `fields` that a removal of `seen` shortens, in steps."""
    found: Store = {}
    for field, store in () if THREAD.is_replicated else fields.items():
        kind = kind_named(field[0])
        if kind.SHAPE is Shape.FIELDS and (below := (yield from find_markers(store, seen))):
            found[field] = below
        elif issubclass(kind, Sequence) and (marker := (yield from kind.removal_marker(store, seen))):
            found[field] = marker
    return found


def all_markers(fields: Store, seen: CausalContext) -> Store:
    """Do as `find_markers` in one step."""
    steps = find_markers(fields, seen)
    while True:
        try:
            next(steps)
        except StopIteration as end:
            markers: Store = end.value
            return markers


def without_markers(fields: Store) -> Store:
    """Return a map's store without the sequences that hold only deletes, which a removal must leave.

    The other stores are shared.
    """
    kept: Store = {}
    for field, store in fields.items():
        if (kind := kind_named(field[0])).SHAPE is Shape.FIELDS:
            kept[field] = without_markers(store)
        elif THREAD.is_replicated or not issubclass(kind, Sequence) or Run in map(type, store.values()):
            kept[field] = store
    return kept
