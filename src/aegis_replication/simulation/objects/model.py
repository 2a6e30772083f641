"""The reference model of an object: the join of its changes, with no actor forgotten and no tombstone purged."""

from typing import Any

from aegis_replication._core.objects.lifecycle import COLLECTOR_ACTOR, Control
from aegis_replication._core.objects.methods import type_of
from aegis_replication._core.objects.stored import RUNNING_TOTALS, Stored
from aegis_replication._core.objects.version_vectors import Versions, advance
from aegis_replication.crdt import CausalContext, Delta
from aegis_replication.crdt._incremental import state_of


class ObjectModel:
    """One object. A counter is modelled as the sum of the single updates that no delete has observed."""

    def __init__(self, kind: str) -> None:
        self._replica = type_of(kind)()
        self._updates: dict[tuple[str, int], int] = {}  # by actor and number: what each adds to a counter
        self._totals: dict[tuple[str, int], int] = {}  # by dot
        self._deleted_versions: Versions = {}

    def add(self, actor: str, number: int, delta: Delta, control: Control | None, observed: Versions) -> None:
        """Add a change. If it is a delete, `observed` is the version vector of its node."""
        advance(self._deleted_versions, observed)
        is_counter, amount = self._replica.NAME in RUNNING_TOTALS, 0
        if not is_counter:
            self._replica.merge(delta)
        if not actor.startswith(COLLECTOR_ACTOR):
            for dot, total in delta.store.items() if is_counter else ():
                self._totals[dot] = total if type(total) is int else total[0] - total[1]
                amount = self._totals[dot] - (0 if control else self._totals.get((actor, dot[1] - 1), 0))
            self._updates[actor, number] = amount

    def content(self) -> Any:
        """Return what `content_of` must return for the object."""
        left = [
            amount for (actor, number), amount in self._updates.items() if number > self._deleted_versions.get(actor, 0)
        ]
        if not left:
            return None
        return sum(left) if self._replica.NAME in RUNNING_TOTALS else _entries(state_of(self._replica))


def content_of(stored: Stored | None) -> Any:
    """Return the value of a counter, the entries of another object, or None if the object doesn't exist."""
    if stored is None or not stored.exists:
        return None
    if stored.replica.NAME in RUNNING_TOTALS:
        return stored.replica.value() - stored.deleted_count()
    return _entries(state_of(stored.replica))


def _entries(state: Delta) -> Delta:
    """Return a state without its causal context."""
    return Delta(state.kind, state.store, CausalContext())
