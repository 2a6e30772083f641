"""Plans for shards that some nodes can't read yet."""

import pytest

from aegis_replication.shard.planning import Site, place, plan


def test_repair_prefers_an_avoided_node_to_an_outdated_one():
    nodes = {"a": "up", "b": "up", "c": "lost", "d": "up", "e": "draining"}

    (move,) = plan(place("hash", 1, ["a", "b", "c"]), nodes, avoid=["e"], outdated={2: ["d"]})

    assert move.voters == ("a", "b", "e")


def test_node_that_is_outdated_for_one_shard_receives_another():
    (move,) = plan(place("hash", 2, ["a"], factor=1), {"a": "up", "b": "up"}, factor=1, outdated={2: ["b"]})

    assert (move.shard, move.voters) == (3, ("b",))


@pytest.mark.parametrize(("outdated", "count"), [([], 1), (["c"], 0)])
def test_replicas_are_spread_only_to_nodes_that_can_read_them(outdated, count):
    shards, sites = place("hash", 1, ["a", "b"], factor=2), {"a": Site("one"), "b": Site("one"), "c": Site("two")}

    assert len(plan(shards, dict.fromkeys(sites, "up"), factor=2, sites=sites, outdated={2: outdated})) == count
