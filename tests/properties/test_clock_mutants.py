"""Tests that the clock laws detect mutants, each of which omits one step.

test_clock_laws.py shows that the laws hold for the real code.
"""

from collections.abc import Callable
from random import Random
from typing import Any, TypeAlias

import pytest
from hypothesis import Phase, find, settings
from hypothesis import strategies as st
from hypothesis.errors import NoSuchExample

from aegis_replication.errors import AegisError
from aegis_replication.vector_clock import (
    HybridLogicalClock,
    HybridTimestamp,
    IntervalTreeClock,
    LamportClock,
    VectorClock,
    VersionVector,
    dotted,
    encodable,
    interval_tree,
    values,
    versioned,
)
from tests.properties import clock_laws as laws

pytestmark = pytest.mark.long

Entry: TypeAlias = tuple[int, tuple[Any, ...]]

# Any counterexample will do, so none is shrunk.
SEARCH = settings(max_examples=400, database=None, deadline=None, phases=[Phase.generate])
three_clocks = st.tuples(laws.clocks, laws.clocks, laws.clocks)
two_sets = st.tuples(laws.dots, laws.dots)
history = st.tuples(laws.histories)
walls = st.tuples(laws.walls)


def breaks(law: Callable[..., None], arguments: st.SearchStrategy[Any]) -> bool:
    """Return whether some example violates the law."""

    def fails(example: tuple[Any, ...]) -> bool:
        try:
            law(*example)
        except AssertionError, AegisError:
            return True
        return False

    try:
        find(arguments, fails, settings=SEARCH, random=Random(1))
    except NoSuchExample:
        return False
    return True


def test_laws_detect_merge_that_overwrites_higher_count(monkeypatch: pytest.MonkeyPatch) -> None:
    def merge(self: VectorClock, other: VectorClock) -> VectorClock:
        self._counts.update(other._counts)
        return self

    monkeypatch.setattr(VectorClock, "merge", merge)

    assert breaks(laws.merge_is_the_least_upper_bound, three_clocks)
    assert breaks(laws.vector_order_is_happened_before, history)


def test_laws_detect_receive_without_merge(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(VectorClock, "merge", lambda self, other: self)

    assert breaks(laws.vector_order_is_happened_before, history)


def test_laws_detect_stored_zero_counters(monkeypatch: pytest.MonkeyPatch) -> None:
    def keep(self: VectorClock, node: str, count: int) -> None:
        self._counts[node] = count

    monkeypatch.setattr(VectorClock, "set", keep)

    assert breaks(laws.zeros_are_as_absent, st.tuples(laws.counts, laws.clocks))


def test_laws_detect_dot_set_collapsed_to_its_maximum(monkeypatch: pytest.MonkeyPatch) -> None:
    def replace(self: VersionVector, actor: str, found: list[tuple[int, int]]) -> None:
        self._prefix[actor] = max((last for _, last in found), default=0)

    monkeypatch.setattr(VersionVector, "_replace", replace)

    assert breaks(laws.vectors_are_sets_of_dots, two_sets)


def test_laws_detect_sync_that_keeps_overwritten_siblings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dotted, "_merge_entries", lambda one, other: max(one, other, key=lambda entry: entry[0]))

    assert breaks(laws.siblings_are_exact, history)


def test_laws_detect_sync_that_drops_concurrent_siblings(monkeypatch: pytest.MonkeyPatch) -> None:
    def merged(one: Entry, other: Entry) -> Entry:
        """Treat a lower count as older values, as version vectors keyed by server do."""
        return max(one, other, key=lambda entry: (entry[0], -len(entry[1])))

    monkeypatch.setattr(dotted, "_merge_entries", merged)

    assert breaks(laws.siblings_are_exact, history)


def test_laws_detect_interval_tree_comparison_that_ignores_base(monkeypatch: pytest.MonkeyPatch) -> None:
    right = interval_tree._leq
    monkeypatch.setattr(interval_tree, "_leq", lambda one, one_base, other, base: right(one, 0, other, 0))

    assert breaks(laws.tree_order_is_happened_before, history)


def test_laws_detect_fork_that_duplicates_identity(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(IntervalTreeClock, "fork", lambda self: (self, self))

    assert breaks(laws.tree_order_is_happened_before, history)
    assert breaks(laws.join_undoes_fork, history)


def test_laws_detect_event_that_fills_intervals_of_other_owners(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(interval_tree, "_fill", lambda identity, events: interval_tree._max_count(events))

    assert breaks(laws.tree_order_is_happened_before, history)


def test_laws_detect_hybrid_counter_wrapping_within_a_millisecond(monkeypatch: pytest.MonkeyPatch) -> None:
    advance = HybridLogicalClock._advance

    def advancing(self: HybridLogicalClock, now_ms: int, remote_ms: int, *rest: Any) -> HybridTimestamp:
        latest_ms = max(now_ms, self.read().physical_ms, remote_ms)
        stamp = advance(self, now_ms, remote_ms, *rest)
        if stamp.physical_ms > latest_ms:
            self._physical_ms = latest_ms
        return self.read()

    monkeypatch.setattr(HybridLogicalClock, "_advance", advancing)

    assert breaks(laws.hybrid_stamps_rise_within_the_bound, walls)


def test_laws_detect_hybrid_clock_restarting_below_persisted_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    def forgetful(node: str, kept: dict[str, int]) -> HybridLogicalClock:
        clock = resumed(node, kept)
        clock._physical_ms, clock._logical = 0, 0
        return clock

    resumed = laws.hybrid
    monkeypatch.setattr(laws, "hybrid", forgetful)

    assert breaks(laws.hybrid_stamps_rise_within_the_bound, walls)


def test_laws_detect_hybrid_clock_that_never_persists_its_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    def late(node: str, kept: dict[str, int]) -> HybridLogicalClock:
        clock = resumed(node, kept)
        clock._persist = lambda bound_ms: None
        return clock

    resumed = laws.hybrid
    monkeypatch.setattr(laws, "hybrid", late)

    assert breaks(laws.hybrid_stamps_rise_within_the_bound, walls)


def test_laws_detect_accepting_timestamp_beyond_max_offset(monkeypatch: pytest.MonkeyPatch) -> None:
    def trusting(node: str, kept: dict[str, int]) -> HybridLogicalClock:
        clock = resumed(node, kept)
        clock.max_offset_ms = 10 * laws.MAX_OFFSET_MS
        return clock

    resumed = laws.hybrid
    monkeypatch.setattr(laws, "hybrid", trusting)

    assert breaks(laws.hybrid_stamps_rise_within_the_bound, walls)


def test_laws_detect_lamport_receive_that_ignores_remote_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LamportClock, "receive", lambda self, remote: self.tick())

    assert breaks(laws.lamport_stamps_rise, history)


def test_laws_detect_accepting_values_that_do_not_round_trip(monkeypatch: pytest.MonkeyPatch) -> None:
    """Numbers as keys would come out of JSON as text, tuples as lists."""
    for module in (dotted, versioned):
        monkeypatch.setattr(module, "carried", lambda value, carrier, path: value)

    assert breaks(laws.values_read_back_or_are_refused, st.tuples(laws.any_values, laws.clocks))


def test_laws_detect_rejecting_values_that_round_trip(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(values, "BYTES", values.JSON)
    monkeypatch.setattr(encodable, "BYTES", values.JSON)

    assert breaks(laws.values_read_back_or_are_refused, st.tuples(laws.any_values, laws.clocks))
