"""A node's effective settings: its explicit ones, then the cluster's, then the defaults."""

import logging
from collections.abc import Sequence

from msgspec.structs import replace

from aegis_replication._core.consensus.cluster_settings import DEFAULT_SETTINGS, SETTING_NAMES, ClusterSettings, merged
from aegis_replication._core.groups.groups import Groups
from aegis_replication._core.protocol.status import StatusReport
from aegis_replication._server.node.startup import NodeOptions
from aegis_replication.transport.base import ClientPort, ReportsSettings

log = logging.getLogger("aegis.node")


class NodeSettings:
    """Applies the settings to a node's machines and client ports. Like members, they take effect when appended."""

    def __init__(self, options: NodeOptions, groups: Groups, ports: Sequence[ClientPort]) -> None:
        self._options, self._groups = options, groups
        self._ports = [port for port in ports if isinstance(port, ReportsSettings)]
        self._explicit_settings = merged(options.peer_info.settings, ClusterSettings(options.consistency_level))
        self._effective_settings = DEFAULT_SETTINGS
        self.cluster_settings: ClusterSettings | None = None  # the cluster's settings at the last `apply`
        self.apply()

    def apply(self) -> None:
        """Apply the settings of the current configuration."""
        self.cluster_settings = self._groups.home.raft.configuration.settings
        before, now = self._effective_settings, merged(self._explicit_settings, self.cluster_settings, DEFAULT_SETTINGS)
        if now == before:
            return
        self._effective_settings = now
        if now.value_bytes != before.value_bytes:
            self._groups.set_value_limit(now.value_bytes)
        for port in self._ports:
            port.set_settings(now)
        log.info(
            "node=%s: uses consistency_level = %s, value_bytes = %s",
            self._groups.node,
            now.consistency_level,
            now.value_bytes,
        )

    def add_to(self, report: StatusReport) -> StatusReport:
        """Return `report` with the node's settings and the cluster's."""
        config, cluster = self._options.config, merged(self.cluster_settings, DEFAULT_SETTINGS)
        return replace(
            report,
            consistency_level=self._effective_settings.consistency_level,
            cluster_settings={name: getattr(cluster, name) for name in SETTING_NAMES},
            explicit_settings={
                name: value for name in SETTING_NAMES if (value := getattr(self._explicit_settings, name))
            },
            settings={
                **{name: getattr(self._effective_settings, name) for name in SETTING_NAMES},
                "election_timeout_min": config.election_timeout_min_ms,
                "election_timeout_max": config.election_timeout_max_ms,
                "heartbeat_interval": config.heartbeat_interval_ms,
            },
        )
