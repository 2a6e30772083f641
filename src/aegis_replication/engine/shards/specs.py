"""What the replica of a shard starts from: its share of the node's budgets, and its first configuration."""

from collections.abc import Callable
from typing import Final

import msgspec
from msgspec.structs import replace

from aegis_replication.consensus.config import MEBIBYTE
from aegis_replication.consensus.configuration import Configuration
from aegis_replication.consensus.introduction import Introduction
from aegis_replication.engine.spec import GroupSpec
from aegis_replication.log import NOTHING
from aegis_replication.shard.catalog import Catalog, Placement, Sharding
from aegis_replication.shard.planning import Site
from aegis_replication.state_machine.base import Machine
from aegis_replication.state_machine.catalog import shard_machine

_SHARE_BYTES_MIN: Final = 4 * MEBIBYTE
_BUDGETS: Final = ("max_uncommitted_bytes", "max_unapplied_bytes", "snapshot_log_bytes", "trailing_bytes")


class ShardOptions(msgspec.Struct, frozen=True):
    """What the engine of a sharded cluster is given beside its groups."""

    founding: Sharding | None = None  # the settings of a new cluster; None: this node leaves founding to others
    site: Site = Site()
    make_machine: Callable[[], Machine] = shard_machine  # for a shard that the disk holds nothing of


def shard_spec(spec: GroupSpec, placement: Placement, catalog: Catalog) -> GroupSpec:
    """Return `spec`, which has the settings of the whole node, as the replica of a shard needs it."""
    usual = len(catalog.placements) * catalog.sharding.replication_factor // len(catalog.nodes)
    count = max(usual, len(catalog.held_by(spec.config.node_id)))

    def share(budget: int) -> int:
        return min(budget, max(budget // count, _SHARE_BYTES_MIN))

    budgets = {name: share(getattr(spec.config, name)) for name in _BUDGETS}
    return replace(
        spec,
        config=spec.config.replace(priority=min(spec.config.priority, 1), **budgets),
        limits=replace(spec.limits, waiting_read_bytes=share(spec.limits.waiting_read_bytes)),
        bootstrap=first_configuration(placement),
        introduction=shard_introduction(spec.introduction),
    )


def first_configuration(placement: Placement) -> Configuration | None:
    """Return the first entry's configuration while a shard is new; None afterwards: a leader sends the log then."""
    return None if placement.settled_version else Configuration(placement.settled_voters, placement=1)


def shard_introduction(introduction: Introduction) -> Introduction:
    """Return what shards are told of a node. The catalog names their leaders, so only priority 0 counts."""
    return replace(introduction, peer_address="", configuration=NOTHING, priority=min(introduction.priority, 1))
