"""A program's entry to the server's code: the names that `open` needs, `LocalCluster` and `restore`.

All of them are imported through this module, because threads that enter the server's packages at different modules can
deadlock on import locks.
"""

from typing import Any

from aegis_replication._base.ids import NodeId
from aegis_replication._classes.class_lists import Classes
from aegis_replication._database.opening import Database as Database
from aegis_replication._database.opening import open as open
from aegis_replication._server.assembly import MachineLike, NodeParts, checked_parts
from aegis_replication._server.assembly import make_node as make_node
from aegis_replication._server.embedded import EmbeddedNode as EmbeddedNode
from aegis_replication._server.embedded import embed as embed
from aegis_replication._server.local_cluster import LocalCluster as LocalCluster
from aegis_replication._server.local_reads import LocalReads
from aegis_replication._server.local_restore import restore as restore
from aegis_replication._server.node import Node as Node
from aegis_replication._server.node.event_streams import EventStream as EventStream
from aegis_replication.config.arguments import Arguments, config_from_arguments
from aegis_replication.config.arguments import ConfigLike as ConfigLike
from aegis_replication.config.options import RaftOptions
from aegis_replication.config.options import refuse_unknown_options as refuse_unknown_options
from aegis_replication.config.sharding import ShardCount as ShardCount
from aegis_replication.storage.base import StoreKind as StoreKind


class EmbeddedDatabase(Database):
    """A Database that reads from its node's state directly, where it can."""

    _dispatcher_class = LocalReads
    _dispatcher: LocalReads

    def __init__(self, member: EmbeddedNode, **options: Any) -> None:
        super().__init__(member, **options)
        self._dispatcher.attach(member, self._thread)


def checked_node_id(arguments: Arguments, raft: RaftOptions, classes: Classes, state_machine: MachineLike) -> NodeId:
    """Return the name of a shared directory's node. Raises ConfigError if it couldn't start with these arguments."""
    config = config_from_arguments(None, arguments, (), raft)
    checked_parts(config, NodeParts(storage=arguments["node.data"], state_machine=state_machine, machines=classes))
    return config.node_id
