"""The catalog that a node acts on: the newest one that its own disk holds as a snapshot.

A restart replays old entries. A node that acted on them would bootstrap shards that moved away long ago, and free those
that have returned. A saved catalog never regresses, and is available at startup even without a catalog majority.
"""

from aegis_replication._base.ids import LogIndex
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.sharding.catalog_machine import catalog_of
from aegis_replication.shard.catalog import Catalog


class SavedCatalog:
    """Saves each revision of the catalog, and exposes it once it is durable."""

    def __init__(self, home: Replica, damaged_index: LogIndex) -> None:
        """`damaged_index` is the end of a damaged snapshot. The node may have acted on it, so none older is used."""
        self._home, self._damaged_index = home, damaged_index
        home.snapshot_flow.least_index = damaged_index  # a restart would believe an earlier snapshot
        self.catalog = Catalog()
        # The revision that waits for its snapshot; `catalog` itself if none does.
        self._unsaved = self.catalog
        # When the next snapshot may be begun, if the last one failed.
        self._retry_ms = 0.0

    def advance(self, effects: Effects) -> bool:
        """Adopt the newest saved revision, and request a snapshot of a later one. Return whether `catalog` changed."""
        home, before = self._home, self.catalog
        applied = catalog_of(home.machine)
        if applied.revision <= before.revision or home.applied < self._damaged_index:
            return False
        saved_index = home.snapshots.newest.index if home.snapshots.newest else 0
        for candidate in (self._unsaved, applied):
            if self.catalog.revision < candidate.revision <= saved_index:
                self.catalog, self._retry_ms = candidate, 0.0
        if applied is not self.catalog and not home.snapshots.is_saving and home.now_ms >= self._retry_ms:
            home.snapshot_flow.save(effects)
            self._unsaved = applied
            self._retry_ms = home.now_ms + 3 * home.raft.config.election_timeout_max_ms
        return self.catalog is not before
