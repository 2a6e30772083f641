"""Tests of Histogram: cumulative buckets and their bounds."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aegis_replication._base.histogram import LONG_BUCKETS_SECONDS, SHORT_BUCKETS_SECONDS, Histogram

VALUES = st.lists(st.one_of(st.sampled_from(SHORT_BUCKETS_SECONDS), st.floats(0, 100)))


@given(VALUES)
def test_each_bucket_counts_all_values_up_to_its_bound(values: list[float]) -> None:
    histogram = Histogram()

    for value in values:
        histogram.observe(value)

    edges = dict(histogram.cumulative())
    assert edges == {edge: sum(value <= edge for value in values) for edge in (*SHORT_BUCKETS_SECONDS, float("inf"))}
    assert histogram.count == len(values)
    assert histogram.total == pytest.approx(sum(values))


def test_bucket_bounds_must_be_strictly_increasing() -> None:
    assert list(LONG_BUCKETS_SECONDS) == sorted(LONG_BUCKETS_SECONDS)
    with pytest.raises(AssertionError, match="bounds must rise"):
        Histogram((1.0, 1.0))
