"""Whether the shards of an SQLiteEngine may leave entry format 15, after which the previous release can't open them.

Data that breaks a rule of `shard_by` gets no commands with keys, so its owner must still be able to roll back. Each
leader checks its own shard. Only the catalog's leader hears of all shards, so it compares them, and holds the format.
"""

from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise
from typing import Final

from aegis_replication._base.ids import FIRST_SHARD, GroupId
from aegis_replication._core.sharding.node_reports import NodeReports
from aegis_replication.log.frames import FORMAT_CHECKED_RECORDINGS
from aegis_replication.shard.catalog import Catalog
from aegis_replication.shard.reports import PassedCheck

FOUNDING_FORMAT: Final = FORMAT_CHECKED_RECORDINGS
"""The entry format that a new cluster with `shard_by` has before its first shard. It has no data to hold one for."""


def format_obstacles(catalog: Catalog, reports: NodeReports) -> Iterator[str]:
    """Yield each reason to keep the format. Every user may see these texts."""
    passed: dict[GroupId, PassedCheck] = {}
    for shard, placement in sorted(catalog.placements.items()):
        if (told := reports.current(placement)) and told.passed_check:
            passed[shard] = told.passed_check
    if others := sorted(catalog.placements.keys() - passed.keys()):
        yield f"these shards haven't passed the check of shard_by: {', '.join(map(str, others))}"
    yield from _differing_tables(passed)
    yield from _overlapping_ids(passed)


def _differing_tables(passed: dict[GroupId, PassedCheck]) -> Iterator[str]:
    """Yield a fault for each shared table whose rows differ between two shards."""
    holders = defaultdict[str, dict[int, GroupId]](dict)  # the first shard with each hash
    for shard, check in passed.items():
        for table, value in check.shared_hashes:
            holders[table].setdefault(value, shard)
    for table, by_hash in holders.items():
        if len(shards := [*by_hash.values()]) > 1:
            yield (
                f"the shared table {table} differs between shards {shards[0]} and {shards[1]}: replace its rows with "
                "call_all, or list it in local_tables"
            )


def _overlapping_ids(passed: dict[GroupId, PassedCheck]) -> Iterator[str]:
    """Yield a fault for each column of generated ids whose present or next values lie in one range in two shards."""
    ranges = defaultdict[str, list[tuple[int, int, GroupId]]](list)
    for shard, check in passed.items():
        for column, lowest, highest in check.id_ranges:
            ranges[column].append((lowest, highest, shard))
    for column, found in ranges.items():
        for (_, highest, first), (lowest, _, second) in pairwise(sorted(found)):
            if lowest <= highest:
                yield (
                    f"shards {first} and {second} have or would generate overlapping values of {column}: if those may "
                    f"repeat between shards, add '{column}' to unique_per_shard. Otherwise, set format_highest = "
                    f"{FORMAT_CHECKED_RECORDINGS} on all nodes, which gives each shard its own ids, and ends the "
                    f"rollback. Then, in each shard but shard {FIRST_SHARD}, insert the rows again without their ids, "
                    "give the new ids to the rows that refer to them, and only then delete the old ones"
                )
                break
