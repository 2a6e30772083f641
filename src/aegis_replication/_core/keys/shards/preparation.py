"""The work of a split that the replicas of a shard in memory do beforehand, while writes continue.

It changes no result and no stored byte. A replica that isn't prepared does the same work when it applies the split.
"""

from collections.abc import Iterator
from math import inf
from typing import Final

from aegis_replication._core.replica.effects import Effects, FreeMemory
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.sharding.shard_machine import ShardState, Split
from aegis_replication._keys.store.memory import MemoryStore
from aegis_replication.shard.catalog import Catalog
from aegis_replication.shard.reports import PrepareSplit

_WAITING_GROWTH_MAX: Final = 1.05  # the factor by which a shard may grow while its leader waits for the followers


class SplitPreparation:
    """One replica's preparation for the split that its leader has announced."""

    def __init__(self, replica: Replica, state: ShardState) -> None:
        self._replica, self._state = replica, state
        self._store = state.store if type(state.store) is MemoryStore else None
        self.request: PrepareSplit | None = None
        self._is_announced = True
        self._began_ms = self._ready_ms = self._ready_bytes = inf
        self._cleanup: Iterator[None] | None = None  # frees the undivided store

    def begin(self, request: PrepareSplit) -> bool:
        """Begin to divide the rows and return True, unless that is under way, useless or unknown to some member."""
        store, replica = self._store, self._replica
        if store is None or request.generation != self._state.generation or (request == self.request and store.divided):
            return False
        store.divide(Split(request.strategy, request.at).cut())
        self.request, self._cleanup = request, store.free_when_replaced()
        self._began_ms, self._ready_ms, self._ready_bytes, self._is_announced = replica.now_ms, inf, inf, False
        return True

    @property
    def is_ready(self) -> bool:
        """Whether a leader may propose the split."""
        if self.request is None or self._store is None:
            return True
        return self._replica.now_ms >= self._ready_ms or self._store.size_bytes > self._ready_bytes

    def advance(self, catalog: Catalog, effects: Effects) -> bool:
        """Take the next step, and return whether another one is ready."""
        replica, store, request = self._replica, self._store, self.request
        if store is None or request is None:
            return False
        if catalog.revision > request.order and catalog.placements[replica.group].split is None:
            store.divide(None)
        if store.divided is None:
            if self._state.split_off is None:  # until then, freeing would delay the new shard
                effects.snapshot_requests.append(FreeMemory(replica.group, self._cleanup or iter(())))
                self.request = self._cleanup = None
            return False
        if replica.raft.is_leader and not self._is_announced:
            self._is_announced = True
            peers = [node for node in replica.raft.configuration.voters if node != replica.node]
            effects.messages += [(node, replica.group, request) for node in peers]
        has_more = store.divided.advance()
        if store.divided.is_complete and self._ready_ms == inf:
            self._ready_ms = replica.now_ms + (replica.now_ms - self._began_ms) / 2  # followers may be slower
            self._ready_bytes = _WAITING_GROWTH_MAX * store.size_bytes
        return has_more
