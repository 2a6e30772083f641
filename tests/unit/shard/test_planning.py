"""Tests of the rebalancing planner: plans restore and balance replicas, preserve majorities, and converge."""

from collections import Counter
from random import Random

import msgspec
import pytest

from aegis_replication.errors import InvalidArgument
from aegis_replication.shard import Shard, ShardMap, Site, place, plan
from tests.support import variants

THREE = {"n1": "up", "n2": "up", "n3": "up"}


def carried_out(shards, moves):
    """Apply the moves, check each one, and return the resulting shards."""
    found = {shard.id: shard for shard in shards}
    for move in moves:
        before, after = set(found[move.shard].voters), set(move.voters)
        assert len(move.voters) == len(after)
        assert len(before & after) >= len(before) - 1, "one replica at a time: the others keep the majority"
        found[move.shard] = msgspec.structs.replace(found[move.shard], voters=move.voters)
    return list(found.values())


def replicas(shards):
    return Counter(node for shard in shards for node in shard.voters)


def leaders(shards):
    return Counter(shard.voters[0] for shard in shards)


def test_new_node_gets_its_share_with_minimal_moves() -> None:
    shards = place("hash", 16, THREE)

    moves = plan(shards, {**THREE, "n4": "up"})
    after = carried_out(shards, moves)

    assert sum("holds fewer" in move.why for move in moves) == 12
    assert set(replicas(after).values()) == {12}
    assert set(leaders(after).values()) == {4}


def test_a_balanced_cluster_has_nothing_to_plan() -> None:
    assert plan(place("hash", 16, THREE), THREE) == []


def test_replicas_of_a_lost_node_are_replaced_before_anything_else() -> None:
    shards = place("hash", 16, [*THREE, "n4", "n5"])

    moves = plan(shards, {**THREE, "n4": "up", "n5": "lost"})
    after = carried_out(shards, moves)

    held = replicas(shards)["n5"]
    assert [move.why for move in moves[:held]] == ["n5 is lost"] * held
    assert set(replicas(after)) == {"n1", "n2", "n3", "n4"}


def test_draining_node_gives_up_leadership_but_keeps_replicas() -> None:
    shards = place("hash", 16, THREE)

    after = carried_out(shards, plan(shards, {**THREE, "n2": "draining"}))

    assert replicas(after) == replicas(shards)
    assert leaders(after) == {"n1": 8, "n3": 8}


def test_plan_rejects_fewer_nodes_than_replication_factor() -> None:
    shards = place("hash", 16, THREE)

    with pytest.raises(InvalidArgument, match="3 replicas of each shard need 3 nodes, but there are 2"):
        plan(shards, {**THREE, "n3": "leaving"})


@variants.quick("13", "38")
@pytest.mark.parametrize("seed", range(40))
def test_planning_converges_to_balanced_placement(seed: int) -> None:
    """Nodes come, leave, drain and are lost, and the factor changes; plans are sometimes cut off."""
    random = Random(seed)
    nodes = {f"n{number}": "up" for number in range(1, random.randrange(4, 9))}
    factor = random.choice([1, 3])
    shards = list(place("hash", random.randrange(1, 40), nodes, factor=factor))
    for _ in range(6):
        nodes[f"n{random.randrange(1, 12)}"] = random.choice(["up", "up", "draining", "leaving", "lost"])
        able = [node for node, state in nodes.items() if state in ("up", "draining")]
        factor = random.choice([each for each in (1, 3, 5) if each <= max(len(able), 1)])
        if len(able) < factor:
            continue
        moves = plan(shards, nodes, factor=factor)
        if random.random() < 0.3:
            shards = carried_out(shards, moves[: random.randrange(len(moves) + 1)])
            continue
        shards = carried_out(shards, moves)

        assert plan(shards, nodes, factor=factor) == [], "a plan that was carried out leaves nothing to plan"
        assert all(len(shard.voters) == factor for shard in shards)
        held = [replicas(shards)[node] for node in able]
        assert max(held) - min(held) <= 1
        assert sum(held) == factor * len(shards)


@pytest.mark.parametrize(
    ("misuse", "said"),
    [
        (lambda: place("hash", 4, "abc"), "nodes = 'abc' is a single value, but a list is expected"),
        (lambda: place("hash", 4, ["n1", "n2", "n1"]), "nodes lists 'n1' twice"),
        (lambda: place("hash", 4, THREE, factor="3"), "factor = '3': give a whole number"),
        (lambda: place("hash", 4, THREE, factor=True), "factor = True: give a whole number"),
        (lambda: ShardMap("hash", [Shard(2, voters="abc")]), "voters of shard 2 = 'abc' is a single value"),
        (lambda: plan(place("hash", 4, THREE), {**THREE, "n3": "down"}, factor=2), "state 'down' of node 'n3': give"),
        (lambda: plan(place("hash", 4, THREE), [*THREE]), "give a dict of names and states"),
    ],
)
def test_invalid_node_names_and_states_are_rejected(misuse, said) -> None:
    with pytest.raises(InvalidArgument, match=said):
        misuse()


@pytest.mark.long
def test_plans_preserve_majorities_and_spread_over_failure_domains() -> None:
    """Nodes are lost, leave and come at once, on shared hosts and in zones."""
    for seed in range(150):
        random = Random(seed)
        names = [f"n{number}" for number in range(random.randrange(5, 10))]
        sites = {name: Site(f"h{(host := random.randrange(6))}", f"z{host % 3}") for name in names}
        shards = place("hash", random.randrange(1, 12), names[: random.randrange(3, len(names))])
        nodes = {name: random.choice(["up", "draining", "leaving", "lost"]) for name in names}
        nodes |= dict.fromkeys(random.sample(names, 3), "up")
        able = [name for name in names if nodes[name] in ("up", "draining")]

        moves = plan(shards, nodes, sites=sites)

        alive = {shard.id: sum(nodes[node] != "lost" for node in shard.voters) for shard in shards}
        for move in moves:
            before, alive[move.shard] = alive[move.shard], sum(nodes[node] != "lost" for node in move.voters)
            assert alive[move.shard] >= before, f"seed {seed}"
        after = carried_out(shards, moves)
        assert plan(after, nodes, sites=sites) == [], f"seed {seed}"
        for shard in after:
            for label in ("host", "zone"):
                used, there = ({getattr(sites[node], label) for node in each} for each in (shard.voters, able))
                assert len(used) == min(3, len(there)), f"seed {seed}"


@pytest.mark.parametrize("lost", ["n1", "n2", "n3", "n4", "n5"])
def test_rebalancing_after_node_loss_copies_only_lost_replicas(lost) -> None:
    nodes = {**THREE, "n4": "up", "n5": "up"}
    shards = place("hash", 16, nodes)

    moves = plan(shards, {**nodes, lost: "lost"})

    assert sum("leads more" not in move.why for move in moves) == replicas(shards)[lost]
    assert set(replicas(carried_out(shards, moves)).values()) == {12}


@pytest.mark.parametrize(("lost", "leaving"), [("a", "b"), ("b", "a")])
@pytest.mark.parametrize("is_listed", [True, False])
def test_lower_factor_drops_a_lost_replica_before_one_that_still_has_the_data(lost, leaving, is_listed) -> None:
    nodes = {leaving: "leaving", "c": "up"} | ({lost: "lost"} if is_listed else {})

    moves = plan([Shard(2, voters=("a", "b"))], nodes, factor=1, avoid=[leaving])

    assert [move.voters for move in moves] == [(leaving,), ("c",)]
