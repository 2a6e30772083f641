"""A node's knowledge that its clients expect another cluster at its address. It refuses them while that lasts.

A handshake never ends the process, because a stale node or a copy in a drill could then stop a healthy cluster. Only
two observations count:

* The node has dialed a member, and found there a cluster that has superseded its own by a recovery or a cut. A caller
  proves nothing, since it may be a copy that runs anywhere.
* This process has founded a cluster, and further members of another cluster call it as one of theirs. One caller may be
  a stale node, so it takes two, or else the only member besides the founders. A cluster that has never met this node
  proves nothing: its operator may have added the wrong address.
"""

import logging
from collections.abc import Callable, Collection
from pathlib import Path

from aegis_replication._base.ids import NodeId
from aegis_replication._core.protocol.wire import Hello
from aegis_replication.config.remembered import replace_file
from aegis_replication.errors import ConfigError
from aegis_replication.storage.base import Storage
from aegis_replication.storage.directory import SECOND_CLUSTER_NAME, DirectoryStorage, storage_errors

log = logging.getLogger("aegis.node")


class Displacement:
    """Whether a node belongs to a superseded or a second cluster. `on_changed` receives each new `reason`."""

    def __init__(self, node: NodeId, storage: Storage, on_changed: Callable[[str], None]) -> None:
        self._node, self._on_changed = node, on_changed
        self._mark = Path(storage.path, SECOND_CLUSTER_NAME) if isinstance(storage, DirectoryStorage) else None
        # The content of the mark. Since it names the directory's id, it doesn't concern a later directory at this path.
        self._mark_line = f"{storage.identity.incarnation:016x}".encode()
        self._callers: dict[NodeId, int] = {}  # from other clusters, with the ids of those
        self._findings: dict[NodeId, str] = {}  # by the member at whose address another cluster belongs
        self.reason = ""  # why the node refuses clients; "" if it serves them

    def require_unmarked(self) -> None:
        """Raise ConfigError if an earlier process has found that this directory holds a second cluster."""
        if self._mark is None:
            return
        with storage_errors(str(self._mark)):
            if self._mark.exists() and self._mark.read_bytes().strip() == self._mark_line:
                raise ConfigError(f"{self._node} doesn't start: {self._describe_second_cluster('other nodes')}")

    def on_called(self, hello: Hello, origin: int, founders: Collection[NodeId]) -> None:
        """Judge a caller of a node that has founded the cluster `origin` in this process, which has only `founders`."""
        is_former_member = origin and hello.origin not in (0, origin) and self._node not in hello.unmet_members
        if not is_former_member or hello.node in founders or self._node in self._findings:
            return
        self._callers[hello.node] = hello.origin
        callers = sorted(node for node, theirs in self._callers.items() if theirs == hello.origin)
        if len(callers) > 1 or hello.member_count == len(founders) + 1:
            if self._mark is not None:
                replace_file(self._mark, self._mark_line)
            self._record(self._node, self._describe_second_cluster(", ".join(callers)))

    def on_refused(self, hello: Hello, origin: int) -> None:
        """Judge the refusal that a node of the cluster `origin` has received at the address of a member."""
        if origin and origin in hello.superseded_origins:
            self._record(
                hello.node,
                f"its cluster was recovered without it, and {hello.node} has the recovered data. If that was "
                f"intended, set the files of {self._node} aside, and let it join; otherwise start the original "
                f"{hello.node}, or stop the recovered one and restart {self._node}",
            )

    def on_connected(self, member: NodeId) -> None:
        """Withdraw the finding about `member`, whose original answers again."""
        if member in self._findings:
            self._record(member, "")

    def _describe_second_cluster(self, callers: str) -> str:
        """Return the finding that `callers` have shown, with its remedies."""
        unmark = "" if self._mark is None else f", delete {self._mark},"
        return (
            f"it has founded an empty cluster, but is a member of an older one according to {callers}. If it has lost "
            f"its data, mount its volume or replace the node; if they are outdated, stop them{unmark} and restart it"
        )

    def _record(self, member: NodeId, finding: str) -> None:
        """Set the finding about `member`, or delete it if it is "", and report a change of the reason."""
        if finding:
            self._findings[member] = finding
        else:
            del self._findings[member]
        reason = next((f"{self._node} serves no clients: {each}" for each in self._findings.values()), "")
        if reason != self.reason:
            self.reason = reason
            if reason:
                log.error("node=%s: %s", self._node, reason)
            else:
                log.warning("node=%s: %s has returned, so clients are served again", self._node, member)
            self._on_changed(reason)
