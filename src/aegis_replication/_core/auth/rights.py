"""The rights that follow from a user's roles: which keys and ranges it may read, write and administer."""

from collections.abc import Iterable, Sequence
from hashlib import sha256

from aegis_replication._base.ids import NodeId
from aegis_replication._core.auth.rules import CLUSTER_ADMIN, Role
from aegis_replication._core.consensus.changes import AddLearner, Remove
from aegis_replication._core.consensus.configuration import Configuration
from aegis_replication._core.protocol.admin import AdminRequest, Jointly
from aegis_replication.state_machine.commands import prefix_end


class Prefixes:
    """A set of keys, defined by prefixes."""

    def __init__(self, prefixes: Iterable[bytes]) -> None:
        self.prefixes = tuple(sorted(prefixes))

    def has(self, key: bytes) -> bool:
        """Return whether `key` is in the set. If so, every key that starts with it is too."""
        return key.startswith(self.prefixes)

    def has_range(self, start: bytes, end: bytes | None) -> bool:
        """Return whether every possible key of [start, end) is included; end None: to the last key."""
        for prefix in self.prefixes:
            if start.startswith(prefix):
                if (behind := prefix_end(prefix)) is None:
                    return True
                start = behind
        return end is not None and end <= start


class Rights:
    """The rights of one user."""

    def __init__(self, user: str, roles: Sequence[Role]) -> None:
        self.user = user
        self.is_cluster_admin = CLUSTER_ADMIN in roles
        self.read = Prefixes(role.prefix for role in roles)
        self.write = Prefixes(role.prefix for role in roles if role.level != "read")
        self.admin = Prefixes(role.prefix for role in roles if role.level == "admin")
        # All sessions of the user begin with these bytes. Session ids are no secret: those of transactions show them.
        self.session_prefix = sha256(user.encode()).digest()[:5]


class NodeRights(Rights):
    """The rights of a node's certificate. While the node is a member it is an admin; otherwise it has no role."""

    def __init__(self, node: NodeId, configuration: Configuration) -> None:
        super().__init__(f"(node:{node})", [CLUSTER_ADMIN] if node in configuration.members else [])
        self.node, self.was_removed = node, node in configuration.removed

    def allows_without_role(self, request: AdminRequest) -> bool:
        """Return whether `request` is a new node's own join, or a retry of the node's own removal."""
        change = request.change if isinstance(request, Jointly) else request
        if isinstance(change, AddLearner):
            return change.node == self.node and not self.was_removed
        return change == Remove(self.node)

    def explain_denial(self) -> str:
        """Return the error message for a node that is not a member."""
        state = "was removed from" if self.was_removed else "is not a member of"
        return (
            f"node {self.node} {state} this cluster, so its certificate has no role: an admin can add it with "
            f"`aegis node add {self.node}=HOST:PORT`"
        )
