"""The warning that a node with the disk store lacks the space to receive a leader's state, or to restore a backup."""

from collections.abc import Iterable
from typing import Final

from aegis_replication._core.replica.replica import Replica
from aegis_replication._server.node.room_budget import MIB

_GROWTH_DIVISOR: Final = 4  # the state may grow by this share before the space is needed


def transfer_warnings(replicas: Iterable[Replica], *, store_bytes: int, free_bytes: int) -> list[str]:
    """Return a warning if `free_bytes` can't take a transfer of the largest replica; otherwise nothing.

    A follower holds the uncompressed snapshot and a second copy of its part of `store_bytes`, until it has loaded it.
    A sole node receives no transfer, so its warning is about a restore.
    """
    stored = [replica for replica in replicas if replica.store is not None]
    sizes = [each.snapshots.state_bytes for each in stored if len(each.raft.configuration.members) > 1]
    if not (largest := max(sizes, default=0)):
        return _restore_warnings(sum(each.snapshots.state_bytes for each in stored), free_bytes)
    needed = largest + store_bytes * largest // sum(each.snapshots.state_bytes for each in stored)
    needed += needed // _GROWTH_DIVISOR
    if needed <= free_bytes:
        return []
    text = (
        f"{free_bytes // MIB:,} MiB of its disk are free, but if it falls far behind, it needs about "
        f"{-(-needed // MIB):,} MiB to receive its leader's state: enlarge the volume, or delete data"
    )
    return [text]


def _restore_warnings(state_bytes: int, free_bytes: int) -> list[str]:
    """Return a warning unless `free_bytes` can take the uncompressed state, which a restore puts beside the store."""
    needed = state_bytes + state_bytes // _GROWTH_DIVISOR
    if needed <= free_bytes:
        return []
    text = (
        f"{free_bytes // MIB:,} MiB of its disk are free, but restoring its backup on this volume needs about "
        f"{-(-needed // MIB):,} MiB besides the store: enlarge the volume, or plan to restore on a larger one"
    )
    return [text]
