"""Type aliases for nodes, groups, terms, log positions and sessions."""

import re
from typing import TypeAlias

from aegis_replication._base.arguments import as_whole_number
from aegis_replication.errors import InvalidArgument

NodeId: TypeAlias = str
"""A node's name, chosen by its operator: 1 to 64 letters, digits, dots, dashes or underscores."""

GroupId: TypeAlias = int
"""The number of a Raft group, whose replicas share one log. An unsigned 32-bit number."""

DEFAULT_NODE_ID: NodeId = "n1"
"""The name of a node that was given none."""

CATALOG_GROUP: GroupId = 0
"""The group that replicates the catalog of a sharded cluster, to every node."""

DATA_GROUP: GroupId = 1
"""The only group of a cluster without shards."""

FIRST_SHARD: GroupId = 2
"""The lowest id of a shard. Ids from 2**31 on are reserved for groups that belong to a single node."""

OWN_GROUP: GroupId = 2**31
"""The group in which each node logs its objects. Raft doesn't replicate it, and no engine has a replica of it."""

Term: TypeAlias = int
LogIndex: TypeAlias = int
"""The position of an entry in a group's log. The first entry is 1; 0 is "before everything"."""

ConnectionNumber: TypeAlias = int
"""Names the connection of a client within one node. Only the host knows which port it belongs to."""

SessionId: TypeAlias = bytes
"""16 random bytes that name a client's session, or none (b"") for a command that must not be retried."""

_NODE_ID_PATTERN = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,63}")


def parse_node_id(value: int | str) -> NodeId:
    """Return `value` as a node's name; a whole number becomes its decimal text.

    Raises InvalidArgument for anything that isn't 1 to 64 letters, digits, dots, dashes or underscores.
    """
    named = value if isinstance(value, str) else as_whole_number(value)
    if named is None:
        raise InvalidArgument(
            f"node id {value!r} is a {type(value).__name__}: give a name such as 'n1', or a whole number"
        )
    name = str(named)
    if not _NODE_ID_PATTERN.fullmatch(name):
        raise InvalidArgument(
            f"node id {name!r} is not a name: use 1 to 64 letters, digits, '.', '-' or '_', such as 'n1'"
        )
    return name
