"""Property tests of the placement laws for all eight algorithms."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aegis_replication.hash import Node
from tests.properties import placement_laws as laws
from tests.properties.placement_laws import MAKERS, MINIMAL, NAMES, ORDERED, WEIGHTED

EVERY = sorted(MAKERS)
EXACT = ["ring", "ketama", "maglev", "bounded_load"]


@pytest.mark.long
@pytest.mark.parametrize("algorithm", EVERY)
@given(case=st.data(), keys=laws.keys, replicas=st.integers(1, 10))
def test_placement_satisfies_lookup_laws(
    algorithm: str, case: st.DataObject, keys: list[str | bytes], replicas: int
) -> None:
    """The laws check the same example, because generating one costs more than checking it."""
    make, nodes = MAKERS[algorithm], case.draw(laws.node_lists(weighted=algorithm in WEIGHTED))
    leaver = case.draw(st.sampled_from([None, *(node.id for node in nodes)]))

    laws.a_batch_is_its_single_lookups(make, nodes, keys)
    laws.replicas_are_distinct_and_begin_with_the_primary(make, nodes, keys, replicas)
    laws.bytes_bring_it_back(make, nodes, leaver, keys)
    laws.shares_add_up(make, nodes)
    if algorithm not in ORDERED:
        laws.the_order_of_additions_does_not_matter(make, nodes, keys)


@pytest.mark.long
@pytest.mark.parametrize("algorithm", EVERY)
@given(case=st.data(), keys=laws.keys)
def test_placement_satisfies_node_addition_and_removal_laws(
    algorithm: str, case: st.DataObject, keys: list[str | bytes]
) -> None:
    make, nodes = MAKERS[algorithm], case.draw(laws.node_lists(least=2, weighted=algorithm in WEIGHTED))
    leaver = nodes[-1] if algorithm == "jump" else case.draw(st.sampled_from(nodes))

    if algorithm in MINIMAL:
        laws.only_the_newcomer_gains(make, nodes, keys)
    if algorithm in {*MINIMAL, "bounded_load"}:
        laws.only_the_leaver_loses(make, nodes, leaver.id, keys)
    if algorithm in {*MINIMAL, "maglev", "ketama"}:
        laws.coming_back_undoes_leaving(make, nodes, leaver, keys)
    if algorithm in {"ring", "rendezvous"}:
        laws.the_backup_takes_over(make, nodes, keys)


@pytest.mark.long
@pytest.mark.parametrize("algorithm", EVERY)
@given(case=st.data(), n=st.integers(1, 8))
def test_replicas_spread_over_as_many_zones_as_possible(algorithm: str, case: st.DataObject, n: int) -> None:
    nodes = case.draw(laws.node_lists())
    laws.replicas_spread_as_far_as_they_can(MAKERS[algorithm], nodes, case.draw(laws.keys), n)


@pytest.mark.long
@pytest.mark.parametrize("algorithm", EXACT)
@given(case=st.data())
def test_migration_plan_covers_every_moved_key(algorithm: str, case: st.DataObject) -> None:
    before, after = case.draw(laws.node_lists(weighted=True)), case.draw(laws.node_lists(weighted=True))
    laws.a_plan_covers_every_move(MAKERS[algorithm], before, after, case.draw(laws.keys))


@given(steps=laws.changes)
def test_bounded_load_keeps_every_node_within_capacity(steps: list[tuple[str, str, float]]) -> None:
    laws.no_node_is_above_its_cap(MAKERS["bounded_load"], steps)


@pytest.mark.long
@given(id=st.sampled_from(NAMES[2:]), factor=st.sampled_from([1.5, 2.0, 4.0]), looked_up=laws.keys)
def test_raising_node_weight_moves_keys_only_to_that_node(id: str, factor: float, looked_up: list[str | bytes]) -> None:
    for algorithm in ("ring", "rendezvous"):
        placement = MAKERS[algorithm]([Node(name) for name in NAMES])
        old = placement.get_many(looked_up)

        placement.set_weight(id, factor)

        assert all(now in (was, id) for was, now in zip(old, placement.get_many(looked_up)))
