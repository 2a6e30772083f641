"""The replicated records of deletion and garbage collection. See docs/internals/why-it-is-safe.md."""

from typing import Annotated, Final, TypeAlias

import msgspec

from aegis_replication._core.objects.version_vectors import Number, Versions, advance, covers

COLLECTOR_ACTOR: Final = "~"
"""The prefix of the actor under which a process collects garbage. Such changes don't make an object exist."""

_Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]


class Lifecycle(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """What an object stores beside its CRDT state. Each field only grows. The dicts are never mutated."""

    deleted: Versions = {}  # each actor's last change that a delete has observed
    # For GCounter and PNCounter: the dot number, increments and decrements of each actor that a delete has observed.
    # A concurrent update repeats them in its running total, so they are subtracted from it.
    baselines: dict[str, tuple[_Count, _Count, _Count]] = {}
    generation: Number = 0  # of the latest cut; read contexts carry it
    fence: Number = 0  # read contexts of an earlier generation are refused

    def join(self, other: Lifecycle, marks: Versions) -> Lifecycle:
        """Return the maximum of both, restricted to the actors in `marks`."""
        deleted = dict(self.deleted)
        advance(deleted, other.deleted)
        baselines = sorted([*self.baselines.items(), *other.baselines.items()])
        return Lifecycle(
            {actor: number for actor, number in deleted.items() if actor in marks},
            {actor: baseline for actor, baseline in baselines if actor in marks},
            max(self.generation, other.generation),
            max(self.fence, other.fence),
        )

    def writers(self, marks: Versions) -> list[str]:
        """Return the actors with an update that no delete has observed. The object exists if there is one."""
        deleted = self.deleted
        return [
            each for each, last in marks.items() if last > deleted.get(each, 0) and not each.startswith(COLLECTOR_ACTOR)
        ]


EMPTY_LIFECYCLE: Final = Lifecycle()
"""The lifecycle of an object that was never deleted or collected."""


class Control(msgspec.Struct, frozen=True, array_like=True):
    """The lifecycle part of a change: a deletion, a garbage collection, or the re-creation of an object."""

    needs: Versions = {}  # the change is merged only after these
    lifecycle: Lifecycle = EMPTY_LIFECYCLE
    forget: list[str] = []  # actors that the object drops, unless they have changed it beyond `needs`
    retired: list[str] = []  # actors that the change takes to have ended at `needs`


class Horizon(msgspec.Struct, array_like=True, tag=2):
    """A summary of the garbage that a store has collected in all its objects."""

    # An object may have no trace of the changes up to these. The store has seen them, so their entries were removed.
    floor: Versions = {}
    retired: Versions = {}  # the last changes of the actors that were taken to have ended
    folds: Versions = {}  # each collector's last change that added up totals
    is_complete: bool = False  # in a copy: an object that the copy lacks doesn't exist at its source
    imported: Versions = {}  # actors that may still run in another cluster, which alone may add up their totals

    def merge(self, other: Horizon) -> None:
        """Merge `other` into this horizon."""
        advance(self.floor, other.floor)
        advance(self.retired, other.retired)
        advance(self.folds, other.folds)
        advance(self.imported, other.imported)

    def conflicts(self, seen: Versions, other: Horizon, other_seen: Versions) -> bool:
        """Return whether merging two stores could bring back removed entries or miscount."""
        for retired, later in ((self.retired, other_seen), (other.retired, seen)):
            if any(later.get(actor, 0) > last for actor, last in retired.items()):
                return True
        shared = (seen.keys() - self.imported.keys()) & (other_seen.keys() - other.imported.keys())
        return bool(shared) and not (covers(seen, other.folds) or covers(other_seen, self.folds))
