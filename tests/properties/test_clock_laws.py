"""Property tests of the clock laws. test_clock_mutants.py runs the same laws on mutants."""

from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from aegis_replication.vector_clock import DottedVersionVectorSet, VectorClock
from tests.properties import clock_laws as laws


@pytest.mark.long
@given(three=st.tuples(laws.clocks, laws.clocks, laws.clocks) | st.tuples(laws.vectors, laws.vectors, laws.vectors))
def test_vector_clock_comparison_is_a_partial_order(three: tuple[Any, Any, Any]) -> None:
    laws.order_is_partial(*three)


@pytest.mark.long
@given(three=st.tuples(laws.clocks, laws.clocks, laws.clocks) | st.tuples(laws.vectors, laws.vectors, laws.vectors))
def test_merge_is_the_least_upper_bound(three: tuple[Any, Any, Any]) -> None:
    laws.merge_is_the_least_upper_bound(*three)


@given(with_zeros=laws.counts, other=laws.clocks)
def test_zero_counters_equal_absent_entries(with_zeros: dict[str, int], other: VectorClock) -> None:
    laws.zeros_are_as_absent(with_zeros, other)


@given(history=laws.histories)
def test_vector_clock_order_matches_happened_before(history: Sequence[laws.Step]) -> None:
    laws.vector_order_is_happened_before(history)


@pytest.mark.long
@given(one=laws.dots, other=laws.dots)
def test_version_vectors_are_sets_of_dots(one: set[tuple[str, int]], other: set[tuple[str, int]]) -> None:
    laws.vectors_are_sets_of_dots(one, other)


@given(history=laws.histories)
def test_siblings_are_exactly_the_writes_not_overwritten(history: Sequence[laws.Step]) -> None:
    laws.siblings_are_exact(history)


@pytest.mark.long
@given(history=laws.histories)
def test_interval_tree_clock_order_matches_happened_before(history: Sequence[laws.Step]) -> None:
    laws.tree_order_is_happened_before(history)


@pytest.mark.long
@given(history=laws.histories)
def test_interval_tree_clock_join_undoes_fork(history: Sequence[laws.Step]) -> None:
    laws.join_undoes_fork(history)


@pytest.mark.long
@given(steps=laws.walls)
def test_hybrid_timestamps_increase_and_stay_within_max_offset(steps: Sequence[laws.Step]) -> None:
    laws.hybrid_stamps_rise_within_the_bound(steps)


@given(steps=laws.histories)
def test_lamport_timestamps_increase(steps: Sequence[laws.Step]) -> None:
    laws.lamport_stamps_rise(steps)


@given(clock=laws.everything)
def test_clocks_round_trip_through_bytes_and_json(clock: Any) -> None:
    laws.reads_back(clock)


@pytest.mark.long
@given(value=laws.any_values, clock=laws.clocks)
@example(value={1: "x"}, clock=VectorClock())
@example(value=[(1,)], clock=VectorClock())
def test_versioned_values_round_trip_or_are_rejected(value: Any, clock: VectorClock) -> None:
    laws.values_read_back_or_are_refused(value, clock)


@pytest.mark.long
@given(clock=laws.everything, at=st.integers(0, 500), bit=st.integers(0, 7))
@example(clock=DottedVersionVectorSet({"00¡": (128, ({"": None},))}), at=36, bit=6)  # text as a key becomes a number
def test_corrupted_clock_bytes_decode_or_raise_typed_error(clock: Any, at: int, bit: int) -> None:
    laws.a_changed_byte_is_a_typed_error_or_another_clock(clock, at, bit)
