"""The adaptive policy over many rounds, on a seeded model of the nodes: it converges, and then stays at rest."""

from collections import Counter
from functools import cache
from random import Random

import pytest
from msgspec.structs import replace

from aegis_replication._core.consensus.configuration import Configuration
from aegis_replication._core.protocol.management import Rebalance, SetPolicy, SplitShard
from aegis_replication._core.sharding import adapting, decisions, merges, orders, splits
from aegis_replication._core.sharding.balancing import FOLLOWER_SHARE
from aegis_replication._core.sharding.node_reports import NodeReports
from aegis_replication.errors import InvalidArgument
from aegis_replication.shard import Site
from aegis_replication.shard.catalog import SHARDS_MAX, Sharding
from aegis_replication.shard.reports import ReplicaReport, Report
from tests.support.variants import long

PERIOD_MS = 300
MIB = 2**20
END = 2**32
AUTO = Sharding("range", auto=True)


def token(position):
    return int(position * END).to_bytes(4, "big")


def bounds(shard):
    return int.from_bytes(shard.start, "big") / END, 1.0 if shard.end is None else int.from_bytes(shard.end) / END


def amount(parts, low, high):
    """Return how much of the (start, end, amount) parts lies between two positions."""
    return sum(whole * max(min(high, end) - max(low, start), 0) / (end - start) for start, end, whole in parts)


@cache
def middle(parts, low, high):
    start, half = low, amount(parts, low, high) / 2
    for _ in range(30):
        at = (low + high) / 2
        low, high = (at, high) if amount(parts, start, at) < half else (low, at)
    return token(low)


class Model:
    """Nodes that carry out each order within one period, and report their load with noise."""

    def __init__(self, nodes, sharding=AUTO, *, seed=1, zones=1):
        print(f"seed {seed}")
        self.random, self.load, self.data = Random(seed), [], []
        self.history = []  # in bytes, like `data`
        self.commits_slowly = False
        self.sites = {f"n{number}": Site(f"h{number}", f"z{number % zones}") for number in range(nodes)}
        self.reports = NodeReports(PERIOD_MS, 0)
        for node, site in self.sites.items():
            self.reports.add(node, Report(0, 0, {}, site=site))
        self.catalog = decisions.initial_catalog(sharding, Configuration(tuple(self.sites)), self.reports)
        self.run(2)

    def _report(self):
        catalog, replicas = self.catalog, {node: {} for node in self.sites}
        for shard, placement in catalog.placements.items():
            (low, high), generation = bounds(placement.shard), placement.shard.generation
            load = amount(self.load, low, high) * self.random.uniform(0.9, 1.1)
            size = int(amount(self.data, low, high))
            told = ReplicaReport(led_term=1, settled_version=placement.version, generation=generation)
            told = replace(told, load=round(load), data_bytes=size, is_oversized=0 < catalog.split_bytes < size)
            history = int(amount(self.history, low, high))
            told = replace(told, history_bytes=history, has_long_history=history > 64 * MIB)
            told = replace(told, commits_slowly=self.commits_slowly)
            if load > catalog.sharding.busy_requests:
                told = replace(told, busy_token=middle(tuple(self.load), low, high))
            if placement.split:
                at = placement.split.at or middle(tuple(self.data), low, high)
                told = replace(told, generation=generation + 1, split_at=at)
            donor = 0 if placement.merge else catalog.merge_partner(shard)
            if donor and set(catalog.placements[donor].holders) == set(placement.holders):
                told = replace(told, generation=generation + 1, last_donor=donor)
            replicas[placement.shard.voters[0]][shard] = told
            for node in placement.shard.voters[1:]:
                replicas[node][shard] = ReplicaReport()
        self.reports.tick(self.reports.age_ms + PERIOD_MS, self.sites)
        for node, site in self.sites.items():
            self.reports.add(node, Report(0, catalog.revision, replicas[node], site=site))

    def run(self, rounds):
        """Decide as the manager does, and return in how many rounds the catalog changed."""
        changes, reports = 0, self.reports
        for _ in range(rounds):
            self._report()
            before = self.catalog
            reports.update_usage(before)
            reports.quiet_since_ms = adapting.quiet_since(before, reports)
            catalog = splits.record_splits(merges.record_merges(before, reports), reports)
            if (catalog := decisions.complete_moves(catalog, reports)) == before:
                catalog = splits.order_due_splits(decisions.begin_moves(catalog, reports), reports)
                catalog = merges.align_donors(adapting.order_due_merges(catalog, reports), reports)
            if catalog != before:
                self.catalog, changes = replace(catalog, revision=before.revision + 1), changes + 1
        return changes

    def ask(self, request):
        self.catalog = orders.apply_request(request, self.catalog, self.reports)

    def peak(self, parts, follower_share):
        """Return the amount on the fullest node, divided by that on an average node."""
        totals = Counter()
        for shard in self.catalog.shards:
            for index, node in enumerate(shard.voters):
                totals[node] += amount(parts, *bounds(shard)) * (follower_share if index else 1)
        return max(totals.values()) * len(self.sites) / totals.total()

    @property
    def count(self):
        return len(self.catalog.placements)


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, *long(*range(2, 6))])
@pytest.mark.parametrize("nodes", [4, 9, *(pytest.param(nodes, marks=pytest.mark.long) for nodes in (30, 100))])
def test_uniform_load_spreads_over_all_nodes_and_then_nothing_moves(nodes, seed):
    model = Model(nodes, seed=seed)
    model.load = [(0, 1, 5000 * nodes)]

    model.run(100)

    assert nodes * 2 / 3 <= model.count <= nodes * 3 / 2
    assert model.peak(model.load, FOLLOWER_SHARE) < 1.4
    assert model.run(100) <= (0 if nodes < 30 else 10)


@pytest.mark.long
@pytest.mark.parametrize("zones", [1, 3])
def test_skewed_load_and_its_data_are_both_spread_within_the_zone_rule(zones):
    model = Model(9, zones=zones)
    model.load, model.data = [(0, 1, 4000), (0.5, 0.51, 36_000)], [(0, 1, 1000 * MIB)]

    for _ in range(120):
        model.run(1)
        assert all(len({model.sites[node].zone for node in shard.voters}) == zones for shard in model.catalog.shards)

    assert model.peak(model.load, FOLLOWER_SHARE) < 1.3
    assert model.peak(model.data, 1) < 1.4
    reasons = {placement.why.partition(":")[0] for placement in model.catalog.placements.values()}
    assert "" not in reasons
    assert reasons >= {"moves", "moves its leader"}
    assert model.run(100) == 0


def test_rebalance_continues_until_all_replicas_of_a_shard_have_moved():
    model = Model(9, Sharding(shard_count=2, auto_rebalance=False, adaptive=True))
    model.load = [(0, 1, 40_000)]
    first, second = model.catalog.placements.values()
    model.catalog = model.catalog.with_placement(second.moved_to(first.shard.voters, "").settled_at(second.committed))
    assert model.run(10) == 0

    model.ask(Rebalance())
    moving = {shard: replace(each, version=each.version + 1) for shard, each in model.catalog.placements.items()}
    assert decisions.begin_moves(replace(model.catalog, placements=moving), model.reports).is_rebalancing
    model.run(20)

    assert len({node for shard in model.catalog.shards for node in shard.voters}) == 6
    assert not model.catalog.is_rebalancing


def test_busy_shard_stays_whole_if_every_node_holds_it():
    model = Model(3)
    model.load = [(0, 1, 50_000)]

    assert model.run(30) == 0


@pytest.mark.long
def test_shards_merge_back_a_minute_after_the_load_ends():
    model = Model(9)
    model.load, model.data = [(0, 1, 40_000)], [(0, 1, MIB)]
    model.run(60)
    model.load, count = [], model.count

    model.run(190)
    assert model.count == count >= 6
    model.run(1000)
    assert model.count == 1


@pytest.mark.long
def test_shard_count_stays_level_under_a_retention_window():
    model, counts = Model(5, Sharding("range", adaptive=True)), []

    for step in range(900):
        model.data = [(step / 1000, step / 1000 + 0.05, 200 * MIB)]
        model.run(1)
        counts.append(model.count)

    assert model.catalog.splits > 50
    assert max(counts) <= 12


def test_explicit_count_is_a_minimum_and_an_operators_split_stays():
    model = Model(3, Sharding("range", adaptive=True))
    hashed = Model(3, Sharding(shard_count=4, adaptive=True))

    model.ask(SplitShard(2, 1, token(0.5)))
    model.run(30)
    hashed.run(30)

    assert (model.count, hashed.count) == (2, 4)


@pytest.mark.long
def test_auto_raises_the_split_size_so_that_data_never_reaches_the_shard_limit():
    model = Model(3)
    model.data = [(0, 1, 2**40)]

    model.run(250)

    assert model.count < SHARDS_MAX * 2 / 3
    assert not list(splits.oversized(model.catalog, model.reports))


def test_cluster_ignores_load_until_it_opts_in():
    model = Model(9, Sharding("range"))
    model.load = [(0, 1, 40_000)]

    assert model.run(20) == 0
    model.ask(SetPolicy(adaptive=True))
    model.run(20)
    assert model.count > 1


@pytest.mark.parametrize(
    ("request_", "message"),
    [(SetPolicy(adaptive=False), "turn off auto too"), (SetPolicy(busy_requests=0), "give 1 to")],
)
def test_invalid_policy_is_refused(request_, message):
    with pytest.raises(InvalidArgument, match=message):
        Model(3).ask(request_)


@pytest.mark.long
def test_merge_that_might_trim_a_history_waits_ten_minutes():
    model = Model(3)
    model.data = [(0, 1, 200 * MIB)]
    model.run(30)
    model.data, model.history = [], [(0, 1, 200 * MIB)]

    model.run(9 * 60_000 // PERIOD_MS)
    assert model.count == 2

    model.run(2 * 60_000 // PERIOD_MS)
    assert model.count == 1


def test_automatic_merge_waits_until_commits_are_quick_again():
    model = Model(4)
    model.data = [(0, 1, 100 * MIB)]
    model.run(5)
    model.data, model.commits_slowly = [], True

    model.run(20)
    assert model.count == 2
    model.commits_slowly = False
    model.run(10)
    assert model.count == 1


def test_shard_with_less_to_copy_is_the_donor():
    model = Model(3)
    model.data = [(0, 1, 100 * MIB)]
    model.run(30)
    left, _ = sorted(model.catalog.shards, key=lambda shard: shard.start)
    model.data, model.history = [(0.6, 1, MIB)], [(0, 0.4, 10 * MIB)]

    model.run(30)

    assert [*model.catalog.placements] == [left.id]
