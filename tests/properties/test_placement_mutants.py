"""Tests that the placement laws detect mutants, each of which omits one step.

test_placement_laws.py shows that the laws hold for the real code.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from random import Random
from typing import Any

import pytest
from hypothesis import Phase, find, settings
from hypothesis import strategies as st
from hypothesis.errors import NoSuchExample

from aegis_replication.hash import (
    AnchorHash,
    BoundedLoad,
    HashFunction,
    HashRing,
    MaglevHash,
    Node,
    RendezvousHash,
    base,
    maglev,
    plan,
    ring,
    spread,
)
from aegis_replication.hash.anchor import Anchor
from aegis_replication.hash.functions import mix
from aegis_replication.hash.maglev import MaglevTable
from aegis_replication.hash.ring import RingView
from tests.properties import placement_laws as laws
from tests.properties.placement_laws import MAKERS

pytestmark = [
    pytest.mark.long,
    # Some mutants need a hash function with collisions.
    pytest.mark.filterwarnings("ignore:hash function:RuntimeWarning"),
]

Keys = Sequence[Any]
# Any counterexample will do, so none is shrunk.
SEARCH = settings(max_examples=400, database=None, deadline=None, phases=[Phase.generate])

# So few positions that virtual nodes collide.
CROWDED = HashFunction("crowded", lambda key: mix(sum(key) + 257 * len(key), 7) >> 58)


def breaks(law: Callable[..., None], arguments: st.SearchStrategy[tuple[Any, ...]]) -> bool:
    """Return whether some example violates the law."""

    def fails(example: tuple[Any, ...]) -> bool:
        try:
            law(*example)
        except AssertionError, KeyError, IndexError, ValueError:
            return True
        return False

    try:
        find(arguments, fails, settings=SEARCH, random=Random(1))
    except NoSuchExample:
        return False
    return True


def nodes_and_keys(make: laws.Make, *, least: int = 2, weighted: bool = False) -> st.SearchStrategy[tuple[Any, ...]]:
    return st.tuples(st.just(make), laws.node_lists(least=least, weighted=weighted), laws.keys)


# --- ring -----------------------------------------------------------------------------------------------------------


class LastPointWins(HashRing):
    """Keeps the points in a dict, so that a collision silently replaces another node's point."""

    def _points_of(self, nodes: Mapping[str, Node]) -> Iterator[tuple[int, str, int]]:
        by_position = {point[0]: point for point in super()._points_of(dict(nodes))}
        return iter(by_position.values())


def test_laws_detect_colliding_ring_points_replacing_each_other() -> None:
    def crowded(kind: type[HashRing]) -> laws.Make:
        return lambda nodes: kind(4, nodes=nodes, hash_function=CROWDED)

    assert breaks(laws.the_order_of_additions_does_not_matter, nodes_and_keys(crowded(LastPointWins)))
    assert not breaks(laws.the_order_of_additions_does_not_matter, nodes_and_keys(crowded(HashRing)))
    assert not breaks(laws.only_the_leaver_loses, with_leaver(crowded(HashRing)))


def with_leaver(make: laws.Make) -> st.SearchStrategy[tuple[Any, ...]]:
    return laws.node_lists(least=2).flatmap(
        lambda nodes: st.tuples(st.just(make), st.just(nodes), st.sampled_from([node.id for node in nodes]), laws.keys)
    )


def test_laws_detect_ring_without_wraparound(monkeypatch: pytest.MonkeyPatch) -> None:
    def locate(self: RingView, position: int) -> str:
        index = ring.bisect_left(self.points, position)
        return self.owners[min(index, len(self.points) - 1)]

    monkeypatch.setattr(RingView, "locate", locate)
    monkeypatch.setattr(ring, "_slot_table", lambda points, owners, shift, slot_count: [""] * slot_count)

    few = lambda nodes: HashRing(1, nodes=nodes)  # noqa: E731
    assert breaks(laws.a_plan_covers_every_move, two_lists(few)) or breaks(
        lambda make, nodes, keys: laws.replicas_are_distinct_and_begin_with_the_primary(make, nodes, keys, 1),
        nodes_and_keys(few),
    )


def two_lists(make: laws.Make) -> st.SearchStrategy[tuple[Any, ...]]:
    return st.tuples(st.just(make), laws.node_lists(), laws.node_lists(), laws.keys)


def test_laws_detect_ring_lookup_without_binary_search(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ring, "_only_owner", lambda points, owners, first, slot_after: owners[first])
    monkeypatch.setattr(ring, "_SLOTS_PER_POINT", 1)

    law = lambda make, nodes, keys: laws.replicas_are_distinct_and_begin_with_the_primary(make, nodes, keys, 1)  # noqa: E731
    assert breaks(law, nodes_and_keys(MAKERS["ring"]))


class BatchWithoutBisection(HashRing):
    def get_many(self, keys: Any) -> list[str]:
        view = self._view()
        positions = [self.key_position(key) for key in keys]
        return [view.table[position >> view.shift] or view.owners[0] for position in positions]


def test_laws_detect_batch_lookup_without_binary_search() -> None:
    make = lambda nodes: BatchWithoutBisection(20, nodes=nodes)  # noqa: E731
    assert breaks(laws.a_batch_is_its_single_lookups, nodes_and_keys(make))


class Modulo(HashRing):
    """Places keys by hash % n, which is not consistent hashing."""

    def get_many(self, keys: Any) -> list[str]:
        ids = sorted(node.id for node in self.nodes)
        return [ids[self.key_position(key) % len(ids)] for key in keys]


def test_laws_detect_modulo_hashing_moving_keys_between_existing_nodes() -> None:
    assert breaks(laws.only_the_newcomer_gains, nodes_and_keys(lambda nodes: Modulo(20, nodes=nodes)))


# --- the other algorithms -------------------------------------------------------------------------------------------


class WeightTimesHash(RendezvousHash):
    """Multiplies the hash by the weight, which gives heavier nodes too many keys."""

    def _node_at(self, view: Any, position: int) -> str:
        weights = view.weights or [1.0] * len(view.ids)
        bids = [mix(position, seed) * weight for seed, weight in zip(view.seeds, weights)]
        return str(view.ids[bids.index(max(bids))])


def test_linear_rendezvous_weights_skew_key_distribution() -> None:
    nodes = [Node("n1"), Node("n2"), Node("n3", 2.0)]

    exact = laws.share_of_keys(RendezvousHash(nodes=nodes), 20_000)
    mutant = laws.share_of_keys(WeightTimesHash(nodes=nodes), 20_000)

    assert all(0.96 < ratio < 1.04 for ratio in exact.values()), exact
    assert not all(0.96 < ratio < 1.04 for ratio in mutant.values()), mutant


class InOrderOfArrival(MaglevHash):
    def _build_view(self, snapshot: Any) -> MaglevTable:
        nodes = list(snapshot.nodes.values())
        slots = maglev._fill_table(nodes, [self._digest(node.id.encode()) for node in nodes], self._table_size)
        return MaglevTable(slots, len(nodes))


def test_laws_detect_maglev_table_depending_on_insertion_order() -> None:
    make = lambda nodes: InOrderOfArrival(1_009, nodes=nodes)  # noqa: E731
    assert breaks(laws.the_order_of_additions_does_not_matter, nodes_and_keys(make))


def test_laws_detect_anchor_hash_ignoring_removal_history(monkeypatch: pytest.MonkeyPatch) -> None:
    def lookup(self: Anchor, position: int) -> int:
        bucket = position % len(self.size_when_removed)
        if self.size_when_removed[bucket]:
            # Left out: the draw among the buckets that were in use when this one went, and the way from there.
            bucket = self.working[mix(position, bucket) % sum(map(bool, self.names))]
        return bucket

    monkeypatch.setattr(Anchor, "lookup", lookup)

    assert breaks(laws.only_the_leaver_loses, with_leaver(MAKERS["anchor"]))


class WithoutItsPast(AnchorHash):
    """Forgets in which order nodes left."""

    def _history_to_list(self, history: Any) -> list[Any]:
        return [sorted(history.buckets.items()), sorted(history.unused)]


def test_anchor_hash_encoding_without_removal_order_changes_lookups() -> None:
    placement = WithoutItsPast(16, nodes=[f"n{index}" for index in range(8)])
    for id in ("n2", "n5", "n1"):
        placement.remove_node(id)

    twin = WithoutItsPast.from_bytes(placement.to_bytes())

    keys = [f"key-{index}" for index in range(200)]
    assert twin.get_many(keys) != placement.get_many(keys)
    assert twin.to_bytes() == placement.to_bytes()


class FromScratch(BoundedLoad):
    """Forgets the present assignment at each change."""

    def _reassign_partitions(self, nodes: dict[str, Node], old: Sequence[str], added: set[str]) -> tuple[str, ...]:
        return super()._reassign_partitions(nodes, (), set())


def test_laws_detect_bounded_load_reassigning_from_scratch() -> None:
    make = lambda nodes: FromScratch(29, 1.05, vnodes=10, nodes=nodes)  # noqa: E731
    assert breaks(laws.only_the_leaver_loses, with_leaver(make))


class Unbounded(BoundedLoad):
    """Reports a capacity but doesn't enforce it."""

    def _reassign_partitions(self, nodes: dict[str, Node], old: Sequence[str], added: set[str]) -> tuple[str, ...]:
        ring = self._ring_of(nodes)
        return tuple(next(self._preference_order(ring, partition)) for partition in range(self.partition_count))


def test_laws_detect_bounded_load_exceeding_capacity() -> None:
    make = lambda nodes: Unbounded(29, 1.25, vnodes=10, nodes=nodes)  # noqa: E731
    assert breaks(laws.no_node_is_above_its_cap, st.tuples(st.just(make), laws.changes))


# --- replicas, plans, bytes, copies ---------------------------------------------------------------------------------


def test_laws_detect_replica_selection_ignoring_labels(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spread, "_spread_by_labels", lambda candidates, nodes, _, n, labels: list(candidates)[:n])

    law = lambda make, nodes, keys: laws.replicas_spread_as_far_as_they_can(make, nodes, keys, 2)  # noqa: E731
    assert breaks(law, nodes_and_keys(MAKERS["ring"]))


def test_laws_detect_unreported_spread_violations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spread, "_unmet_constraints", lambda chosen, nodes, n, labels: ())

    law = lambda make, nodes, keys: laws.replicas_spread_as_far_as_they_can(make, nodes, keys, 4)  # noqa: E731
    assert breaks(law, nodes_and_keys(MAKERS["ring"]))


def test_laws_detect_migration_plan_missing_last_ring_segment(monkeypatch: pytest.MonkeyPatch) -> None:
    whole = plan._exact_regions
    monkeypatch.setattr(plan, "_exact_regions", lambda cuts, bits: iter(list(whole(cuts, bits))[:-1]))

    assert breaks(laws.a_plan_covers_every_move, two_lists(lambda nodes: HashRing(1, nodes=nodes)))


def test_laws_detect_encoding_that_depends_on_node_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base.PlacementBase, "_canonical_nodes", lambda self, nodes: nodes.values())

    assert breaks(laws.the_order_of_additions_does_not_matter, nodes_and_keys(MAKERS["ring"]))


class ChangedInPlace(HashRing):
    """Shares its nodes with its copies and modifies them in place."""

    def remove_node(self, id: str) -> None:
        del self._snapshot.nodes[id]
        self._snapshot.view = None


def test_laws_detect_mutation_shared_between_copies() -> None:
    assert breaks(laws.the_backup_takes_over, nodes_and_keys(lambda nodes: ChangedInPlace(20, nodes=nodes)))
