"""Node configuration: `load_config()` reads and validates it, and returns a `NodeConfig`."""

from aegis_replication._core.consensus.cluster_settings import ClusterSettings as ClusterSettings
from aegis_replication.config.loading import load_config as load_config
from aegis_replication.config.options import RaftOptions as RaftOptions
from aegis_replication.config.settings import NodeConfig as NodeConfig
from aegis_replication.config.settings import Peer as Peer
