"""Movement plans and balance statistics, computed exactly or by sampling the key space."""

import math
from collections.abc import Iterator, Sequence

import msgspec

from aegis_replication.errors import PlacementError
from aegis_replication.hash.checks import checked_count, ordered_names
from aegis_replication.hash.functions import mix
from aegis_replication.hash.model import (
    Move,
    MovementPlan,
    Node,
    NodeShare,
    Placement,
    PlacementStats,
    PositionRange,
)

REPLICAS_MAX = 1_000
SAMPLE_COUNT_MIN = 64
SAMPLE_COUNT_MAX = 1 << 24
# A dedicated seed keeps the samples independent of the positions of real keys.
_SAMPLE_SEED = 0x5A4D504C


class Region(msgspec.Struct, frozen=True, gc=False):
    """A range of the key space on which each of two placements is constant, or a single sample."""

    before: int  # the position to look up in each placement; they differ only if the hash functions do
    after: int
    start: int  # positions [start, end), empty for a sample
    end: int
    fraction: float


def movement_plan(
    before: Placement, after: Placement, *, replicas: int, spread: Sequence[str], sample_count: int
) -> MovementPlan:
    """Compute the result of `Placement.diff`."""
    replicas = checked_count("replicas", replicas, 1, REPLICAS_MAX)
    spread = ordered_names("spread", spread, PlacementError) if replicas > 1 else ()
    regions, sample_count = _regions(before, after, sample_count)
    sums: dict[tuple[str, str], float] = {}
    ranges: dict[tuple[str, str], list[PositionRange]] = {}
    for region in regions:
        if replicas == 1:
            old, new = [before.node_at(region.before)], [after.node_at(region.after)]
        else:
            old = before.nodes_at(region.before, replicas, spread)
            new = after.nodes_at(region.after, replicas, spread)
        if old == new:
            continue
        for pair in _replica_transfers(old, new):
            sums[pair] = sums.get(pair, 0.0) + region.fraction / replicas
            if not sample_count:
                _append_region(ranges.setdefault(pair, []), region)
    moves = [Move(s, t, total, tuple(ranges.get((s, t), ()))) for (s, t), total in sums.items()]
    moves.sort(key=lambda move: (-move.fraction, move.source, move.target))
    ideal = _ideal_fraction(before.nodes, after.nodes, replicas)
    return MovementPlan(tuple(moves), ideal, not sample_count, sample_count)


def placement_stats(placement: Placement, table_bytes: int, *, sample_count: int) -> PlacementStats:
    """Compute the result of `Placement.stats`."""
    regions, sample_count = _regions(placement, placement, sample_count)
    held = {node.id: 0.0 for node in placement.nodes}
    for region in regions:
        held[placement.node_at(region.before)] += region.fraction
    weight = sum(node.weight for node in placement.nodes)
    shares = tuple(NodeShare(node.id, held[node.id], node.weight / weight) for node in placement.nodes)
    ratios = [share.ratio for share in shares]
    return PlacementStats(
        algorithm=placement.algorithm,
        node_count=len(shares),
        max_over_mean=max(ratios),
        min_over_mean=min(ratios),
        coefficient_of_variation=math.sqrt(sum((ratio - 1.0) ** 2 for ratio in ratios) / len(ratios)),
        table_bytes=table_bytes,
        exact=not sample_count,
        sample_count=sample_count,
        shares=shares,
    )


def _replica_transfers(old: Sequence[str], new: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield (source, target) for each new replica. The source is a departing replica if any, else the old primary."""
    leaving = [id for id in old if id not in new]
    joining = [id for id in new if id not in old]
    for index, target in enumerate(joining):
        yield (leaving[index] if index < len(leaving) else old[0]), target


def _regions(before: Placement, after: Placement, sample_count: int) -> tuple[Iterator[Region], int]:
    """Return the regions and the number of samples, which is 0 if the regions cover the key space exactly."""
    if before.hash_function == after.hash_function and (cuts := before.cuts()) is not None:
        other_cuts = cuts if after is before else after.cuts()
        if other_cuts is not None:
            return _exact_regions(sorted({*cuts, *other_cuts}), before.position_bits), 0
    sample_count = checked_count("sample_count", sample_count, SAMPLE_COUNT_MIN, SAMPLE_COUNT_MAX)
    # Raise EmptyPlacement now instead of when the generator runs.
    before.cuts(), after.cuts()
    return _sampled_regions(before, after, sample_count), sample_count


def _exact_regions(cuts: list[int], position_bits: int) -> Iterator[Region]:
    space = 1 << position_bits
    start = 0
    for cut in cuts:
        yield Region(cut, cut, start, cut + 1, (cut + 1 - start) / space)
        start = cut + 1
    if start < space:
        yield Region(space - 1, space - 1, start, space, (space - start) / space)


def _sampled_regions(before: Placement, after: Placement, sample_count: int) -> Iterator[Region]:
    same_positions = before.hash_function == after.hash_function
    for index in range(sample_count):
        if same_positions:
            old = new = mix(index, _SAMPLE_SEED)
        else:
            old, new = before.key_position(f"sample-{index}"), after.key_position(f"sample-{index}")
        yield Region(old, new, 0, 0, 1 / sample_count)


def _append_region(ranges: list[PositionRange], region: Region) -> None:
    if ranges and ranges[-1].after == region.start:
        ranges[-1] = PositionRange(ranges[-1].start, region.end)
    else:
        ranges.append(PositionRange(region.start, region.end))


def _ideal_fraction(before: Sequence[Node], after: Sequence[Node], replicas: int) -> float:
    """Return the minimum fraction of all replicas that must move."""
    old, new = _ideal_shares(before, replicas), _ideal_shares(after, replicas)
    return sum(max(0.0, part - old.get(id, 0.0)) for id, part in new.items()) / replicas


def _ideal_shares(nodes: Sequence[Node], replicas: int) -> dict[str, float]:
    """Return each node's ideal fraction of the keys: proportional to its weight, and at most 1."""
    weights = {node.id: node.weight for node in nodes}
    left, held = min(replicas, len(nodes)), dict[str, float]()
    while weights:
        total = sum(weights.values())
        whole = [id for id, weight in weights.items() if weight * left >= total]
        if not whole:
            return held | {id: weight * left / total for id, weight in weights.items()}
        for id in whole:
            held[id] = 1.0
            del weights[id]
        left -= len(whole)
    return held
