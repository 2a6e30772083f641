"""Log messages about the catalog: local settings that it overrides, and completed decommissioning."""

import logging
from typing import Final

from aegis_replication._core.sharding.engine import ShardedEngine
from aegis_replication.config.sharding import ShardSettings

log = logging.getLogger("aegis.node")

DECOMMISSIONED_TEXT: Final = (
    "is decommissioned: its replicas have moved to other nodes. Stop it; its directory can be deleted"
)

STAYS_UNSHARDED_TEXT: Final = (
    "the cluster was bootstrapped without shards, so the sharding settings have no effect. To shard it, run "
    "`aegis shard enable`"
)


class CatalogNotifications:
    """Logs each notification once. The node calls `check` after each turn."""

    def __init__(self, engine: ShardedEngine, settings: ShardSettings) -> None:
        self._engine, self._settings = engine, settings
        self._has_compared_settings = self._was_decommissioned = False

    def check(self) -> None:
        """Compare the node's settings with the first catalog that it knows, and say when the node is decommissioned."""
        engine = self._engine
        if not self._has_compared_settings and engine.catalog.revision:
            self._has_compared_settings = True
            for difference in self._settings.differences(engine.catalog.sharding):
                log.warning("node=%s: %s", engine.node, difference)
        if not self._was_decommissioned and is_decommissioned(engine):
            self._was_decommissioned = True
            log.warning("node=%s: %s", engine.node, DECOMMISSIONED_TEXT)


def is_decommissioned(engine: ShardedEngine) -> bool:
    """Return whether the node was asked to leave, has transferred all its replicas, and is no longer a member."""
    row = engine.catalog.nodes.get(engine.node)
    if row is None or row.wanted != "leaving":
        return False
    return engine.node not in engine.home.raft.configuration.members and not engine.catalog.held_by(engine.node)
