"""Tests of when a storage engine's shards are sized, and of which of them split."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from aegis_replication._core.engines.shards.machine import Range
from aegis_replication._core.engines.shards.splitter import EngineSplitter
from aegis_replication._core.sharding import overview, splits
from aegis_replication._core.sharding.node_reports import NodeReports
from aegis_replication.cli.shard import _policy_in_force
from aegis_replication.partition.ranges import even_ranges
from aegis_replication.shard.catalog import Catalog, CatalogNode, Placement, Sharding, SplitOrder
from aegis_replication.shard.map import Shard
from aegis_replication.shard.reports import ReplicaReport, Report

MIB = 1 << 20
AUTO = Sharding(shard_count=1, replication_factor=1, auto=True)
SMALL = Sharding(shard_count=1, replication_factor=1, split_bytes=10_000)


def view(sharding, generations, keys=None, *, is_oversized=False):
    """Return the catalog and the reports of a sole node with shards of these generations."""
    placements, replicas, voters = {}, {}, ("n1",)
    for shard, (tokens, generation) in enumerate(zip(even_ranges(len(generations)), generations, strict=True), 2):
        placements[shard] = Placement(Shard(shard, tokens.start, tokens.end, generation, voters), voters, 1, 1, voters)
        replicas[shard] = ReplicaReport(keys, led_term=1, generation=generation, is_oversized=is_oversized)
    heard = NodeReports(300, 0)
    heard.add("n1", Report(0, 1, replicas))
    return Catalog(1, sharding, {"n1": CatalogNode()}, placements), heard


class SizedLeader:
    """The replica, shard and tasks of a splitter that has sized once. An entry has 1 byte; a sizing takes 100 ms."""

    published_range, pruning_ms, applied, now_ms, online = Range(b"", None), 0.0, 0, 0.0, None
    commands = SimpleNamespace(parts=SimpleNamespace(threaded=None))
    raft = SimpleNamespace(term=1, log=SimpleNamespace(bytes_between=lambda first, last: last - first))

    def __init__(self, size_bytes, sharding=SMALL, shards=1):
        self.size_bytes, self.catalog = size_bytes, view(sharding, [1] * shards)[0]
        self.splitter = EngineSplitter(self, self, self, None)
        assert self.sizes_after(1)

    def measure_key_runs(self, checks_all):
        return ((bytes([key]), 1, self.size_bytes // 10) for key in range(10))

    def start_read(self, read, on_done):
        read()
        on_done(SimpleNamespace(error=None, took_ms=100.0), None)

    def sizes_after(self, logged_bytes, *, ms=0, order=None):
        self.applied += logged_bytes
        self.now_ms += ms
        return self.splitter._measure(order, self.catalog)


@pytest.mark.parametrize(("size_bytes", "logged_bytes"), [(4000, 6000), (9600, 1200)])
def test_shard_is_sized_early_once_enough_bytes_are_logged(size_bytes, logged_bytes):
    leader = SizedLeader(size_bytes)

    assert [leader.sizes_after(each) for each in (logged_bytes, 1, 1)] == [False, True, False]


@pytest.mark.parametrize("shards", [1, 24])
def test_overwritten_shard_pauses_for_25_times_its_own_sizing(shards):
    leader = SizedLeader(9600, shards=shards)
    assert leader.sizes_after(1201)

    assert [leader.sizes_after(MIB, ms=ms) for ms in (2499, 1, 2499, 1)] == [False, True, False, True]


@pytest.mark.parametrize(("file_bytes", "is_sized"), [(4000, False), (6000, True)])
def test_shard_with_shard_by_is_sized_after_the_pause_only_if_its_files_are_large(file_bytes, is_sized):
    leader = SizedLeader(1000)
    leader.online, leader.commands = True, SimpleNamespace(parts=SimpleNamespace(measure_files=lambda: file_bytes))

    assert leader.sizes_after(1, ms=60_000) == is_sized


def test_growing_shard_is_sized_without_a_pause():
    leader = SizedLeader(8000)
    leader.size_bytes = 9600
    assert leader.sizes_after(2001)

    assert leader.sizes_after(1201)


def test_overwritten_shard_loses_its_pause_once_it_grows_again():
    leader = SizedLeader(8000, shards=24)
    assert leader.sizes_after(2001)
    leader.size_bytes = 9600
    assert leader.sizes_after(2001, ms=2500)

    assert leader.sizes_after(1201)


def test_bulk_load_into_a_quiet_shard_is_sized_without_a_pause():
    leader = SizedLeader(9600)
    assert leader.sizes_after(100, ms=2500)

    assert leader.sizes_after(1201)


def test_oversized_shard_is_not_sized_early():
    assert not SizedLeader(20_000).sizes_after(MIB)


@pytest.mark.parametrize("shards", [1, 24])
def test_leaders_of_a_node_share_the_time_for_sizing(shards):
    leader = SizedLeader(1000, shards=shards)

    assert [leader.sizes_after(1, ms=ms) for ms in (2500 * shards - 1, 1)] == [False, True]


@pytest.mark.parametrize(
    ("strategy", "size", "is_reused"), [("hash", MIB, True), ("hash", 90, False), ("range", MIB, False)]
)
def test_order_reuses_only_the_sizing_of_an_oversized_hash_shard(strategy, size, is_reused):
    online, other = (SizedLeader(size, replace(SMALL, strategy=strategy)) for _ in range(2))
    online.online = True

    assert online.sizes_after(1, order=SplitOrder(1)) != is_reused
    assert other.sizes_after(1, order=SplitOrder(1))  # without `shard_by`, it must seek misplaced data


def test_shard_stops_being_oversized_once_there_are_enough():
    splitter = SizedLeader(1024 * MIB, AUTO).splitter

    assert [splitter.is_oversized(view(AUTO, [1] * shards)[0]) for shards in (31, 32)] == [True, False]


@pytest.mark.parametrize(
    ("changes", "shards", "mib"),
    [
        ({"split_bytes": 256 * MIB}, 31, 512),
        ({"split_bytes": 16 * MIB}, 63, 128),
        ({"split_bytes": 16 * MIB}, 64, 0),
        ({"strategy": "range"}, 32, 256),
        ({"auto": False, "split_bytes": 256 * MIB}, 32, 256),
    ],
)
def test_only_auto_with_many_large_hash_shards_stops_splitting(changes, shards, mib):
    assert splits.engine_split_bytes(replace(AUTO, **changes), shards) == mib * MIB


@pytest.mark.parametrize(("keys", "shards", "mib"), [(None, 31, 128), (None, 32, 0), (5, 32, 256)])
def test_operator_sees_whether_shards_still_split(keys, shards, mib):
    shown = overview.describe(*view(AUTO, [1] * shards, keys), MIB)

    assert _policy_in_force(shown)["current_split_bytes"] == mib * MIB
    assert any("split only on request" in note for note in shown.notes) == (not mib)


@pytest.mark.parametrize(("keys", "ordered"), [(None, [4, 5]), (5, [2, 3])])
def test_only_engines_split_the_lowest_generation_first(keys, ordered):
    catalog = splits.order_due_splits(*view(SMALL, [4, 4, 3, 2], keys, is_oversized=True))

    assert [shard for shard, each in catalog.placements.items() if each.split] == ordered
