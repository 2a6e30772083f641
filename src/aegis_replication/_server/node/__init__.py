"""The running node, which connects the engine to a disk, a network and a clock."""

from aegis_replication._base.ids import DATA_GROUP as DATA_GROUP
from aegis_replication._server.node.node import Node as Node
from aegis_replication._server.node.startup import NodeOptions as NodeOptions
