"""Tests of replica spreading, movement plans, statistics and explanations."""

from collections import Counter
from random import Random
from typing import Any

import pytest

from aegis_replication.errors import (
    InvalidCount,
    SpreadNotMet,
)
from aegis_replication.hash import (
    ALGORITHMS,
    AnchorHash,
    BoundedLoad,
    HashRing,
    MaglevHash,
    Node,
    RendezvousHash,
)
from tests.support import variants
from tests.support.executed_lines import executed_lines

EVERY = sorted(ALGORITHMS)
KEYS = [f"user:{index}" for index in range(2_000)]


def placement(algorithm: str, *nodes: Any) -> Any:
    made: Any = ALGORITHMS[algorithm]
    return made(nodes=nodes or ("n1", "n2", "n3"))


# --- replicas -------------------------------------------------------------------------------------------------------


def zoned() -> HashRing:
    ring = HashRing()
    for index in range(9):
        ring.add_node(f"n{index}", labels={"zone": "abc"[index % 3], "host": f"h{index % 3}{index // 6}"})
    return ring


def test_replicas_are_spread_over_all_zones() -> None:
    ring = zoned()
    zone_of = {node.id: node.labels["zone"] for node in ring.nodes}

    for key in KEYS[:200]:
        three, five = ring.get_nodes(key, 3, ("zone",)), ring.get_nodes(key, 5, ("zone", "host"))

        assert {zone_of[id] for id in three} == {"a", "b", "c"}
        assert three.unmet == ()
        assert sorted(Counter(zone_of[id] for id in five).values()) == [1, 2, 2]
        assert [unmet.label for unmet in five.unmet] == ["zone"]
        assert str(five.unmet[0]).startswith("wanted 5 distinct values of 'zone', found 3")


@variants.quick("2")
@pytest.mark.parametrize("seed", range(3))
def test_each_replica_is_the_first_node_that_shares_the_fewest_labels(seed: int) -> None:
    random, ring, labels, spread = Random(seed), HashRing(4), {}, ("zone", "rack")

    def sharing(node: str) -> list[int]:
        return [sum(labels[node].get(label) == labels[each].get(label) for each in expected) for label in spread]

    for name in "abcdefghijkl":
        labels[name] = {label: random.choice("xxyz") for label in spread if random.random() < 0.9}
        ring.add_node(name, labels=labels[name])
        for key in KEYS[:5]:
            order, expected = ring.get_nodes(key, len(ring)), list[str]()
            while order:
                expected.append(min(order, key=sharing))
                order.remove(expected[-1])

            assert ring.get_nodes(key, len(ring) + 1, spread) == expected


@pytest.mark.parametrize("call", [lambda made, key: made.get_nodes(key, 5, "zone"), AnchorHash.explain])
def test_spread_replicas_and_explanations_cost_about_the_same_with_ten_times_the_nodes(call: Any) -> None:
    def cost(count: int) -> int:
        made = AnchorHash(count, nodes=[Node(f"n{each}", labels={"zone": f"z{each % 3}"}) for each in range(count)])
        call(made, "builds the tables")
        with executed_lines("hash") as lines:
            for key in KEYS[:20]:
                call(made, key)
        return lines.count

    assert cost(300) < 1.2 * cost(30)


def test_strict_mode_raises_when_spread_cannot_be_met() -> None:
    ring = zoned()

    with pytest.raises(SpreadNotMet, match="'zone'") as caught:
        ring.get_nodes("k", 4, ("zone",), strict=True)
    with pytest.raises(SpreadNotMet, match="'node'"):
        ring.get_nodes("k", 10, strict=True)

    assert caught.value.unmet[0].found == 3
    assert len(ring.get_nodes("k", 3, ("zone",), strict=True)) == 3


def test_unlabeled_nodes_count_as_one_zone() -> None:
    ring = HashRing(nodes=["n1", "n2", "n3"])

    replicas = ring.get_nodes("k", 2, ("zone",))

    assert len(replicas) == 2
    assert [(unmet.label, unmet.found) for unmet in replicas.unmet] == [("zone", 1)]


def test_spread_accepts_a_single_label_string() -> None:
    assert zoned().get_nodes("k", 3, "zone") == zoned().get_nodes("k", 3, ("zone",))


# --- plans, statistics, explanations --------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("algorithm", EVERY)
def test_diff_predicts_actual_key_movement(algorithm: str) -> None:
    before = placement(algorithm, *(f"n{index}" for index in range(5)))
    after = before.copy()
    after.add_node("new")

    plan = before.diff(after)
    keys = [f"key-{index}" for index in range(20_000)]
    moved = Counter(pair for pair in zip(before.get_many(keys), after.get_many(keys)) if pair[0] != pair[1])

    assert plan.moved_fraction == pytest.approx(sum(moved.values()) / len(keys), abs=0.02)
    assert plan.ideal_fraction == pytest.approx(1 / 6)
    received = sum(count for (_, target), count in moved.items() if target == "new")
    assert plan.received["new"] == pytest.approx(received / len(keys), abs=0.02)
    assert sum(plan.sent.values()) == pytest.approx(plan.moved_fraction)
    assert plan.moves == tuple(sorted(plan.moves, key=lambda move: -move.fraction))
    assert plan.exact == (algorithm in ("ring", "ketama", "maglev", "bounded_load"))
    assert before.diff(before).moves == ()


@pytest.mark.long
def test_diff_with_replicas_moves_the_ideal_fraction() -> None:
    before = RendezvousHash(nodes=[Node(f"n{index}", labels={"zone": "abc"[index % 3]}) for index in range(12)])
    after = before.copy()
    after.add_node("n12", labels={"zone": "a"})

    plan = before.diff(after, replicas=3, spread=("zone",))

    # A fifth node in one of three zones takes a fifth of the third of all replicas that are there.
    assert plan.moved_fraction == pytest.approx(1 / 15, abs=0.01)
    assert set(plan.received) == {"n12"}
    assert all(move.source in {"n0", "n3", "n6", "n9"} for move in plan.moves)


@pytest.mark.long
def test_diff_between_incomparable_placements_is_an_estimate() -> None:
    ring, other = HashRing(nodes=["n1", "n2"]), HashRing(nodes=["n1", "n2"], hash_function="blake2b_64")

    assert not ring.diff(other).exact
    assert ring.diff(other).moved_fraction == pytest.approx(0.5, abs=0.05)
    assert not ring.diff(RendezvousHash(nodes=["n1", "n2"])).exact
    assert ring.diff(MaglevHash(nodes=["n1", "n2"])).exact


@pytest.mark.long
@pytest.mark.parametrize("algorithm", EVERY)
def test_stats_match_sampled_key_distribution(algorithm: str) -> None:
    made = placement(algorithm, *(f"n{index}" for index in range(5)))
    counted = Counter(made.get_many([f"key-{index}" for index in range(50_000)]))

    stats = made.stats()

    assert stats.algorithm == algorithm
    assert stats.node_count == 5
    for share in stats.shares:
        assert share.share == pytest.approx(counted[share.node] / 50_000, abs=0.02)
        assert share.expected == pytest.approx(0.2)
    assert stats.max_over_mean == pytest.approx(max(share.ratio for share in stats.shares))
    assert stats.table_bytes >= 0


@pytest.mark.parametrize("algorithm", EVERY)
def test_explanation_names_the_node_and_how_it_was_found(algorithm: str) -> None:
    made = placement(algorithm)

    explained = made.explain("user:123")

    assert explained.node == made.get_node("user:123")
    assert [explained.node, *explained.then] == made.get_nodes("user:123", 3)
    assert explained.position == made.key_position("user:123")
    assert str(explained).startswith(f"'user:123' is on {explained.node}\n")
    assert len(explained.steps) >= 2
    assert made.explain(b"\xff").key == "\\xff"


def test_bounded_load_reports_partitions_caps_and_loads() -> None:
    bounded = BoundedLoad(nodes=["n1", "n2", "n3"])

    assert bounded.partition_count == 271
    assert set(bounded.caps().values()) == {113}
    assert sum(bounded.load().values()) == 271
    assert bounded.partition_owner(bounded.partition_of("k")) == bounded.get_node("k")
    with pytest.raises(InvalidCount, match="partition"):
        bounded.partition_owner(271)


def test_copy_is_independent_of_original() -> None:
    for algorithm in EVERY:
        one = placement(algorithm)
        other = one.copy()
        other.add_node("n4")

        assert one.node_count == 3
        assert other.node_count == 4
        assert one != other
        assert one == placement(algorithm)
        assert repr(one).endswith("(n1, n2, n3)")


def test_ideal_movement_accounts_for_fewer_nodes_than_replicas() -> None:
    before, after = HashRing(nodes=["a", "b", "c"]), HashRing(nodes=["a", "b"])

    plan = before.diff(after, replicas=3)

    assert plan.moved_fraction == 0.0
    assert plan.ideal_fraction == 0.0
    assert after.diff(before, replicas=3).ideal_fraction == pytest.approx(1 / 3)
    assert HashRing(nodes=["a"]).diff(after, replicas=1).ideal_fraction == pytest.approx(1 / 2)


def test_copy_does_not_share_node_labels() -> None:
    ring = HashRing(nodes=[Node("a", labels={"zone": "x"})])

    ring.copy().nodes[0].labels["zone"] = "y"

    assert ring.nodes[0].labels == {"zone": "x"}


@pytest.mark.parametrize("kind", [HashRing, RendezvousHash])
def test_second_replica_takes_over_from_a_removed_node(kind: Any) -> None:
    before = kind(nodes=[Node(f"n{each}", weight=1 + each % 3) for each in range(10)])
    after = before.copy()

    after.remove_node("n4")

    survivors = [next(node for node in before.get_nodes(key, 2) if node != "n4") for key in KEYS]
    assert [after.get_node(key) for key in KEYS] == survivors
