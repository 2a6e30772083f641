"""The changes that were made without knowing of a garbage collection, and that a store therefore must not merge.

They come from a data directory that has left without a handover: by its return, or in its export.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from aegis_replication._core.objects.actors import directory_of
from aegis_replication._core.objects.lifecycle import COLLECTOR_ACTOR
from aegis_replication._core.objects.records import Copied
from aegis_replication._core.objects.store import ObjectStore
from aegis_replication._core.objects.stored import GENERATION_FENCED_TYPES, RUNNING_TOTALS
from aegis_replication._core.objects.tallies import can_hold_counts
from aegis_replication._core.objects.version_vectors import Versions
from aegis_replication.crdt import Bag, Delta, ResettableCounter, kernel
from aegis_replication.crdt._incremental import state_of
from aegis_replication.crdt.counters import Tally
from aegis_replication.crdt.kernel import Kind, Shape, Store, kind_named
from aegis_replication.vector_clock import Dot

RECENTLY_ABANDONED_MAX: Final = 3  # the collector protects these; without a limit, tombstones would grow with each

_NEED_TOMBSTONES: Final = ("LWWMap", "RWSet", "List", "Text")
"""The types in which a collected tombstone would have overruled a late entry, or given it its place."""


def may_return(store: ObjectStore, tag: str, abandoned: tuple[str, ...], handed_over: tuple[str, ...]) -> bool:
    """Return whether the data directory `tag` can be a member again. `abandoned` lists the lost ones, oldest first."""
    if tag not in abandoned:
        return True
    if any(directory_of(actor) == tag for actor in store.horizon.imported):  # an import may have left out objects
        return False
    if tag not in abandoned[-RECENTLY_ABANDONED_MAX:]:
        return not any(actor.startswith(COLLECTOR_ACTOR) for actor in store.seen)
    collected = {kind for (_, kind), stored in store.objects.items() if stored.lifecycle.fence}
    if not collected.isdisjoint(RUNNING_TOTALS) and _may_have_other_totals(store, abandoned, handed_over):
        return False
    return collected.isdisjoint((*GENERATION_FENCED_TYPES, *_NEED_TOMBSTONES))


def _may_have_other_totals(store: ObjectStore, abandoned: tuple[str, ...], handed_over: tuple[str, ...]) -> bool:
    """Return whether a lost directory may be alone in having totals that overlap with a sum in the store.

    It may have been the only heir of a handover, or have the sums of a lost collector. The members have a change of
    any such collector, because they confirm a collection before it adds anything up.
    """
    return any(
        directory_of(actor.removeprefix(COLLECTOR_ACTOR))
        in (abandoned if actor.startswith(COLLECTOR_ACTOR) else handed_over)
        for actor in store.seen
    )


def collected_among(store: ObjectStore, names: Iterable[str], *, is_from_here: bool) -> set[str]:
    """Return those `names` of an export for which `late_actors` may find any.

    Another cluster has all tombstones of an object that was only imported here, so its export can revive nothing.
    """

    def is_own(actor: str) -> bool:
        return actor not in store.horizon.imported and not actor.startswith(COLLECTOR_ACTOR)

    return {
        name
        for name in names
        for kind in (*_NEED_TOMBSTONES, "ORMap", "ResettableCounter", "Bag")
        if (stored := store.objects.get((name, kind))) and stored.lifecycle.fence
        if is_from_here or any(map(is_own, stored.marks))
    }


def late_actors(store: ObjectStore, copied: Copied) -> list[str]:
    """Return the actors of an exported object's new changes if those could revive data here, or remove a sum."""
    stored = store.objects.get((copied.name, copied.state.kind.NAME))
    if stored is None or not stored.lifecycle.fence or not _lacks_collection(copied.marks, stored.marks):
        return []
    if not (actors := _new_actors(store, copied, stored.marks)):
        return []
    own = state_of(stored.replica)
    new = kernel.since(copied.state.kind, copied.state.store, own.context)
    removes_sum = any(dot[0] not in store.horizon.imported for dot in _removed_sums(own, copied.state))
    return actors if removes_sum or _needs_tombstones(copied.state.kind, new) else []


def summed_at_source(store: ObjectStore, copied: Copied) -> list[str]:
    """Return the actors of the new changes in another cluster's object, if it may have added them to a reset entry."""
    stored = store.objects.get((copied.name, copied.state.kind.NAME))
    if stored is None or not copied.lifecycle.fence or not _lacks_collection(stored.marks, copied.marks):
        return []
    return _new_actors(store, copied, stored.marks) if _removed_sums(copied.state, state_of(stored.replica)) else []


def _new_actors(store: ObjectStore, copied: Copied, own_marks: Versions) -> list[str]:
    """Return the actors of an exported object's changes that the store's object lacks."""
    # `seen` also has the changes that an earlier import has left out.
    known = store.seen | {actor: own_marks.get(actor, 0) for actor in store.horizon.imported}
    return [actor for actor, last in copied.marks.items() if last > known.get(actor, 0)]


def _removed_sums(collected: Delta, other: Delta) -> set[Dot]:
    """Return the plain entries of the counters in `collected` that `other` has removed.

    Each may be a sum of updates that the removal hasn't seen, and would take with it.
    """
    seen = {dot for dot in _plain_entries(collected.kind, collected.store) if dot in other.context}
    return seen.difference(_plain_entries(other.kind, other.store))


def _plain_entries(kind: type[Kind], entries: Store) -> Iterator[Dot]:
    """Yield the dots of the entries of resettable counts that aren't tallies."""
    if kind is ResettableCounter:
        yield from (dot for dot, entry in entries.items() if type(entry) is not Tally)
    elif can_hold_counts(kind):
        for key, below in entries.items():
            yield from _plain_entries(ResettableCounter if kind is Bag else kind_named(key[0]), below)


def _lacks_collection(marks: Versions, own_marks: Versions) -> bool:
    """Return whether a copy of an object lacks a change that a collector has made to it here."""
    return any(actor.startswith(COLLECTOR_ACTOR) and last > marks.get(actor, 0) for actor, last in own_marks.items())


def _needs_tombstones(kind: type[Kind], entries: Store) -> bool:
    """Return whether any of the entries is of a type in _NEED_TOMBSTONES. Counters need no tombstones."""
    if kind.SHAPE is Shape.FIELDS:
        return any(_needs_tombstones(kind_named(field[0]), below) for field, below in entries.items())
    return bool(entries) and kind.NAME in _NEED_TOMBSTONES
