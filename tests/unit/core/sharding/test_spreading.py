"""The splits and merges that spread a range cluster's keys over `shard_count` shards, against a model of the keys."""

from bisect import bisect_left
from random import Random

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from aegis_replication._core.protocol.management import SetPolicy
from aegis_replication._core.sharding import adapting, orders, overview, splits
from aegis_replication._core.sharding.node_reports import NodeReports
from aegis_replication._core.sharding.spreading import EARLY_SPLIT_BYTES, FINAL_SPLIT_BYTES
from aegis_replication.shard.catalog import FIRST_ENTRY, Catalog, CatalogNode, Placement, Sharding, to_stored
from aegis_replication.shard.map import Shard
from aegis_replication.shard.reports import ReplicaReport, Report

MIB = 1024 * 1024


class Model:
    """One node, whose shards obey each order at once. Each key has `key_bytes`."""

    def __init__(self, stored, key_bytes=1000, **reported):
        first = Placement(Shard(2, voters=("n1",)), ()).settled_at(FIRST_ENTRY)
        self.catalog = Catalog(1, stored.for_new_cluster(), {"n1": CatalogNode()}, {2: first})
        self.heard, self.keys, self.key_bytes, self.reported = NodeReports(300, 0), [], key_bytes, reported

    def held(self, shard):
        return self.keys[bisect_left(self.keys, shard.start) : shard.end and bisect_left(self.keys, shard.end)]

    @property
    def counts(self):
        return [len(self.held(shard)) for shard in self.catalog.shards]

    def report(self):
        told = {}
        for shard, count in zip(self.catalog.shards, self.counts, strict=True):
            size = count * self.key_bytes
            fields = {"data_bytes": size, "measured_bytes": size, "undivided_bytes": size * (count == 1)}
            told[shard.id] = ReplicaReport(led_term=1, generation=shard.generation, load=0, **fields | self.reported)
        self.heard.age_ms += 2000
        self.heard.add("n1", Report(0, 1, told))
        self.heard.update_usage(self.catalog)
        self.heard.quiet_since_ms = adapting.quiet_since(self.catalog, self.heard)

    def step(self):
        """Report, decide and obey. Return whether anything was ordered."""
        self.report()
        before = self.catalog
        catalog = ordered = adapting.order_due_merges(splits.order_due_splits(before, self.heard), self.heard)
        for shard, each in ordered.placements.items():
            if each.split:
                held = self.held(each.shard)
                left, right = each.split_at(held[len(held) // 2], catalog.last_shard + 1)
                catalog = catalog.with_placement(left).with_placement(right.settled_at(FIRST_ENTRY))
            elif each.merge:
                catalog = catalog.merged(shard, each.merge.into, 1)
        self.catalog = catalog
        return ordered != before

    def add(self, numbers):
        self.keys = sorted({*self.keys, *(b"%06d" % number for number in numbers)})

    def rest(self):
        """Step until nothing is ordered twice in a row, which is longer than a merge waits."""
        assert any(not (self.step() or self.step()) for _ in range(30)), "splits and merges undo each other"


def wanting(count, **settings):
    return to_stored(Sharding("range", count, replication_factor=1, **settings))


def test_keys_that_arrive_at_once_fill_exactly_the_wanted_shards():
    model = Model(wanting(4))
    model.add(range(100))

    model.rest()

    assert model.counts == [25] * 4


@pytest.mark.parametrize("is_ascending", [True, False])
@pytest.mark.parametrize("count", [2, 5, 16])
def test_keys_that_keep_arriving_end_in_shards_of_similar_size(count, is_ascending):
    model, numbers = Model(wanting(count)), list(range(400))
    if not is_ascending:
        Random(1).shuffle(numbers)

    for first in range(0, 400, 20):
        model.add(numbers[first : first + 20])
        model.step()
    model.rest()

    assert count <= len(model.counts) <= count * 5 // 4
    assert max(model.counts) <= 1.8 * 400 / count


@pytest.mark.parametrize("stored", [to_stored(Sharding("range")), Sharding("range", 16), wanting(16, auto=True)])
def test_cluster_that_has_asked_for_no_number_stays_at_one_shard(stored):
    model = Model(stored)
    model.add(range(100))

    assert not model.step()
    assert overview.describe(model.catalog, model.heard, 1).sharding.shards_min == 1


def test_surplus_shard_stays_if_the_result_of_its_merge_would_split_again():
    model = Model(wanting(32))
    model.add(range(320))
    model.rest()
    model.catalog = replace(model.catalog, sharding=wanting(31).for_new_cluster())

    model.rest()

    assert (model.counts, model.catalog.merges) == ([10] * 32, 0)


def test_wanted_shards_do_not_merge_when_their_keys_are_deleted():
    model = Model(wanting(4))
    model.add(range(100))
    model.rest()

    model.keys.clear()
    model.rest()

    assert model.counts == [0] * 4


@pytest.mark.parametrize(
    ("stored", "reported"), [(wanting(4, adaptive=False), {}), (wanting(4), {"keys": None, "data_bytes": None})]
)
def test_shards_that_cannot_merge_split_later_and_only_up_to_the_number(stored, reported):
    model = Model(stored, FINAL_SPLIT_BYTES // 8, **reported)
    model.add(range(8))
    assert not model.step()

    for after in (100, 1000):
        model.add(range(after))
        model.rest()

    assert sorted(model.counts) == [25, 25, 25, 925]


def test_shard_that_no_key_divides_is_not_ordered_to_split_again():
    model = Model(wanting(4), 10 * EARLY_SPLIT_BYTES)
    model.add([1])

    assert not model.step()


def test_cluster_is_not_at_rest_while_a_size_is_unknown():
    model = Model(wanting(4), data_bytes=None, measured_bytes=None)

    assert not model.step()
    assert splits.splitting(model.catalog, model.heard) == {2}


def test_split_bytes_of_zero_stops_these_splits_and_says_so():
    model = Model(wanting(4, split_bytes=0))
    model.add(range(100))

    assert not model.step()
    assert "keeps the cluster from reaching its 4 shards" in overview.describe(model.catalog, model.heard, 1).notes[0]


def test_stored_settings_have_only_the_fields_and_defaults_of_earlier_releases():
    earlier = {"strategy": "range", "shard_count": 16, "replication_factor": 3, "auto_rebalance": True}
    earlier |= {"replace_after_ms": 300_000, "split_bytes": 64 * MIB, "auto": False, "adaptive": None}
    earlier |= {"busy_requests": 1000}
    chosen = to_stored(Sharding("range", 16, split_bytes=64 * MIB))

    assert msgpack.encode(to_stored(Sharding("range"))) == msgpack.encode(earlier)
    assert msgpack.encode(chosen) == msgpack.encode(earlier | {"shard_count": -16, "split_bytes": 64 * MIB + 1})
    assert chosen.describe() == "strategy = range, shard_count = 16, replication_factor = 3"


def test_report_of_the_previous_release_has_no_sizes():
    fields = msgpack.decode(msgpack.encode(ReplicaReport()))[:-4]

    assert msgpack.decode(msgpack.encode([*fields, [[], []]]), type=ReplicaReport).measured_bytes is None


def test_split_bytes_of_64_mib_stands_for_shard_by_once_it_is_chosen():
    model = Model(to_stored(Sharding(auto=True)), keys=None, splits_online=True)
    model.report()
    founded = replace(model.catalog, sharding=to_stored(Sharding(auto=True, split_bytes=64 * MIB)))
    changed = orders.apply_request(SetPolicy(split_bytes=64 * MIB), model.catalog, model.heard)

    shown = [overview.describe(each, model.heard, 1) for each in (model.catalog, founded, changed)]

    assert [each.online_split_bytes for each in shown] == [4096 * MIB, 64 * MIB, 64 * MIB]
    assert {each.sharding.split_bytes for each in shown} == {64 * MIB}
