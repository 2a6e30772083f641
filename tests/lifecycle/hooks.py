"""A workload as the operator sees it."""

from collections.abc import Mapping, Sequence

import aegis_replication as aegis
from tests.lifecycle.loss import Loss
from tests.lifecycle.nodes import Node


class Hooks:
    """The moments at which the operator calls a workload. By default, nothing happens."""

    favours: Mapping[str, float] = {}  # factors for the weights of the births and procedures that endanger it
    shard_counts: Sequence[int] = (1, 2)  # from which a cluster with hash sharding draws its own

    # --- the course of a run ---

    def start(self) -> None:
        """Launch the programs. No node exists yet."""

    async def prepare(self) -> None:
        """Store what has to exist before the first procedure."""

    async def visit(self, db: aegis.Client, node: Node) -> None:
        """Make some calls through `node`: an embedded database at the beginning, and each member at the end."""

    async def check_progress(self) -> None:
        """Wait until the work that is pending now has been done. The cluster is healthy, and no fault strikes."""

    async def check_programs(self, since: float) -> None:
        """Wait until each program has had a success after the time `since`."""

    async def stop(self) -> None:
        """Kill the programs that change anything, because the run ends."""

    async def check_end(self) -> None:
        """Check the final state. All workloads have stopped."""

    # --- the operator's steps ---

    async def before_step(self) -> None:
        """Reach a state that the operator's next command or stop of a node might mishandle."""

    def split_keys(self) -> list[str]:
        """Return further keys at which the operator may split a shard."""
        return []

    def on_healthy_status(self) -> None:
        """Note that `aegis status` has reported no problem."""

    def before_removal(self, node: Node) -> None:
        """Note that the operator is about to remove, replace or decommission a member."""

    def after_removal(self, node: Node) -> None:
        """Note that a member has left. The operator is about to stop it."""

    async def before_absence(self, node: Node) -> None:
        """Use a member that is about to be cut off, to be removed, and to return on its directory."""

    async def while_cut_off(self) -> None:
        """Use that member, which only clients reach."""

    async def while_removed(self) -> None:
        """Use the cluster without that member."""

    async def rescue(self, node: Node) -> None:
        """Save what only a removed node has, which runs, and whose return was refused."""

    def before_backup(self) -> None:
        """Note that a backup is about to begin."""

    def after_backup(self, file: str) -> None:
        """Note that the backup is complete."""

    def on_new_cluster(self, loss: Loss) -> None:
        """Note that a restore, a recovery or a cut begins another cluster. All nodes are down."""

    async def check_new_cluster(self) -> None:
        """Check what the new cluster has inherited. Its members have started."""
