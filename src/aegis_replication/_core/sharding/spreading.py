"""The spreading of a range cluster's keys over `shard_count` shards of similar size, as pure functions.

Nobody knows the keys in advance, so the largest shards split until there are enough. Later keys may fall into a few of
them, as ascending ones do. A shard that has far more than its *share*, the bytes of all shards divided by
`shard_count`, then splits too, and two small neighbours merge in return. Their sum stays below the size that splits.
"""

from collections.abc import Iterator
from math import inf
from typing import Final

from aegis_replication._base.ids import GroupId
from aegis_replication._core.sharding.node_reports import NodeReports
from aegis_replication.shard.catalog import Catalog, Placement
from aegis_replication.shard.reports import ReplicaReport

EARLY_SPLIT_BYTES: Final = 2 * 1024
FINAL_SPLIT_BYTES: Final = 64 * 1024
"""The least size of a shard that splits for `shard_count`. A boundary that no merge can correct needs more keys."""

_SPLIT_SHARES: Final = 1.8
_MERGE_SHARES: Final = 1.6

_RETRY_CHANGE: Final = 0.2
"""By this fraction the size of a shard must change before it is tried again, if no key has divided it."""


def is_spreading(catalog: Catalog) -> bool:
    """Return whether the cluster is sharded by range, wants several shards, and splits automatically."""
    sharding = catalog.sharding
    return sharding.strategy == "range" and sharding.split_bytes > 0 and catalog.shards_min > 1


def lacks_ranges(catalog: Catalog) -> bool:
    """Return whether shards will split to reach `shard_count` as soon as they have enough keys."""
    return is_spreading(catalog) and len(catalog.placements) < catalog.shards_min


def due_splits(catalog: Catalog, node_reports: NodeReports) -> Iterator[tuple[Placement, str]]:
    """Yield the shards that should split in the middle, the largest first, each with the reason."""
    is_changing = any(each.split or each.parent or each.merge for each in catalog.placements.values())
    if is_changing or not _needs_sizes(catalog, node_reports):
        return
    reports = {shard: node_reports.current(each) for shard, each in catalog.placements.items()}
    sizes = {shard: size for shard, told in reports.items() if told and (size := _size_bytes(told)) is not None}
    if len(sizes) < len(reports):
        return
    least_bytes = EARLY_SPLIT_BYTES if _can_merge(catalog, node_reports) else FINAL_SPLIT_BYTES
    divisible = [
        shard
        for shard, told in reports.items()
        if told and sizes[shard] > least_bytes and abs(1 - told.undivided_bytes / sizes[shard]) > _RETRY_CHANGE
    ]
    divisible.sort(key=sizes.__getitem__, reverse=True)
    wanted, count = catalog.shards_min, len(sizes)
    if count < wanted:
        for shard in divisible[: wanted - count]:
            if 3 * sizes[shard] > 2 * sizes[divisible[0]]:  # or the halves of the largest may need that split more
                yield catalog.placements[shard], "splits to reach shard_count"
        return
    for shard in divisible[: max(wanted + wanted // 2 - count, 0)]:  # limited, because merges may lag or be impossible
        if sizes[shard] > _SPLIT_SHARES * sum(sizes.values()) / wanted:
            yield catalog.placements[shard], "splits to even out the sizes"


def unmeasured(catalog: Catalog, node_reports: NodeReports) -> list[GroupId]:
    """Return the shards whose leaders have yet to report a size on which further splits depend."""
    if not _needs_sizes(catalog, node_reports):
        return []
    reports = {shard: node_reports.current(each) for shard, each in catalog.placements.items()}
    return [shard for shard, told in reports.items() if told and _size_bytes(told) is None]


def merged_bytes_max(catalog: Catalog, node_reports: NodeReports) -> float:
    """Return the size that a merged shard may have without splitting again for `shard_count`."""
    if not is_spreading(catalog):
        return inf
    share = sum(each.data_bytes for each in node_reports.usage.values()) / catalog.shards_min
    return max(_MERGE_SHARES * share, EARLY_SPLIT_BYTES / 2)


def _needs_sizes(catalog: Catalog, node_reports: NodeReports) -> bool:
    """Return whether the sizes can cause a split. Without merges, evening them out would only add shards."""
    return lacks_ranges(catalog) or (is_spreading(catalog) and _can_merge(catalog, node_reports))


def _can_merge(catalog: Catalog, node_reports: NodeReports) -> bool:
    """Return whether shards merge automatically."""
    return catalog.sharding.is_adaptive and node_reports.has_keys


def _size_bytes(told: ReplicaReport) -> int | None:
    """Return the bytes of a shard's keys and values; None if unknown, or if they may include a split-off half."""
    if told.split_at is not None:
        return None
    return told.measured_bytes if told.data_bytes is None else told.data_bytes
