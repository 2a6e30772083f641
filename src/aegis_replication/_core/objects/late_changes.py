"""The changes that were made without knowing of a garbage collection, and that a store therefore must not merge.

They come from a data directory that has left without a handover: by its return, or in its export.
"""

from collections.abc import Iterable
from typing import Final

from aegis_replication._core.objects.actors import directory_of
from aegis_replication._core.objects.lifecycle import COLLECTOR_ACTOR
from aegis_replication._core.objects.records import Copied
from aegis_replication._core.objects.store import ObjectStore
from aegis_replication._core.objects.stored import GENERATION_FENCED_TYPES
from aegis_replication._core.objects.version_vectors import Versions
from aegis_replication.crdt import kernel
from aegis_replication.crdt._incremental import state_of
from aegis_replication.crdt.kernel import Kind, Shape, Store, kind_named

RECENTLY_ABANDONED_MAX: Final = 3  # the collector protects these; without a limit, tombstones would grow with each

_NEED_TOMBSTONES: Final = ("LWWMap", "RWSet", "List", "Text")
"""The types in which a collected tombstone would have overruled a late entry, or given it its place."""


def may_return(store: ObjectStore, tag: str, abandoned: tuple[str, ...]) -> bool:
    """Return whether the data directory `tag` can be a member again. `abandoned` lists the lost ones, oldest first."""
    if tag not in abandoned:
        return True
    if any(directory_of(actor) == tag for actor in store.horizon.imported):  # an import may have left out objects
        return False
    if tag not in abandoned[-RECENTLY_ABANDONED_MAX:]:
        return not any(actor.startswith(COLLECTOR_ACTOR) for actor in store.seen)
    collected = (kind for (_, kind), stored in store.objects.items() if stored.lifecycle.fence)
    return not any(kind in GENERATION_FENCED_TYPES or kind in _NEED_TOMBSTONES for kind in collected)


def collected_among(store: ObjectStore, names: Iterable[str], *, is_from_here: bool) -> set[str]:
    """Return those `names` of an export for which `late_actors` may find any.

    Another cluster has all tombstones of an object that was only imported here, so its export can revive nothing.
    """

    def is_own(actor: str) -> bool:
        return actor not in store.horizon.imported and not actor.startswith(COLLECTOR_ACTOR)

    return {
        name
        for name in names
        for kind in (*_NEED_TOMBSTONES, "ORMap")
        if (stored := store.objects.get((name, kind))) and stored.lifecycle.fence
        if is_from_here or any(map(is_own, stored.marks))
    }


def late_actors(store: ObjectStore, copied: Copied) -> list[str]:
    """Return the actors of an exported object's new changes if those could bring back what was removed here."""
    stored = store.objects.get((copied.name, copied.state.kind.NAME))
    if stored is None or not stored.lifecycle.fence or not _lacks_collection(copied.marks, stored.marks):
        return []
    # `seen` also has the changes that an earlier import has left out.
    known = store.seen | {actor: stored.marks.get(actor, 0) for actor in store.horizon.imported}
    actors = [actor for actor, last in copied.marks.items() if last > known.get(actor, 0)]
    if not actors:
        return []
    new = kernel.since(copied.state.kind, copied.state.store, state_of(stored.replica).context)
    return actors if _needs_tombstones(copied.state.kind, new) else []


def _lacks_collection(marks: Versions, own_marks: Versions) -> bool:
    """Return whether a copy of an object lacks a change that a collector has made to it here."""
    return any(actor.startswith(COLLECTOR_ACTOR) and last > marks.get(actor, 0) for actor, last in own_marks.items())


def _needs_tombstones(kind: type[Kind], entries: Store) -> bool:
    """Return whether any of the entries is of a type in _NEED_TOMBSTONES. Counters lose nothing by a collection."""
    if kind.SHAPE is Shape.FIELDS:
        return any(_needs_tombstones(kind_named(field[0]), below) for field, below in entries.items())
    return bool(entries) and kind.NAME in _NEED_TOMBSTONES
