"""Tests of the sample that stands for a long result of an engine's `sizes`."""

import pytest

from aegis_replication._server.engines.size_samples import RUN_KEYS, sample_sizes

FIRST_RUN = [("first", 1)] * RUN_KEYS


def sample_later(pairs):
    return [*sample_sizes(FIRST_RUN + pairs)][RUN_KEYS:]


def test_short_result_is_kept_whole():
    assert [*sample_sizes(FIRST_RUN)] == FIRST_RUN


def test_few_pairs_carry_the_total_of_a_long_result():
    assert sample_later([("a", 10)] * 2 * RUN_KEYS) == [("a", 640)] * 512


def test_one_large_key_keeps_its_share():
    sample = sample_later([("small", 1)] * 9000 + [("large", 9000)])

    assert sum(size for key, size in sample if key == "large") == pytest.approx(9000, rel=0.2)


def test_run_without_bytes_adds_nothing():
    assert sample_later([("a", 0), ("b", -1000)]) == []
