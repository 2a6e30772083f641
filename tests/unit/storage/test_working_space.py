"""Tests of the limits on RocksDB's working space, and of the size of its largest compaction."""

from contextlib import closing

import pytest

from aegis_replication.storage._disk_store.working_space import (
    SpaceLimits,
    largest_compaction_bytes,
    limits_for,
    settled_capacity,
)
from aegis_replication.storage.files import RealFiles
from tests.support.disk_extra import import_or_skip

MIB = 1024 * 1024
LIMITS = SpaceLimits(compaction_bytes=10, table_bytes=1, deleted_bytes=2)


def table(level, keys, size):
    """Return RocksDB's description of a file whose keys range from the first to the second letter of `keys`."""
    return {"level": level, "start_key": keys[:1].encode(), "end_key": keys[1:].encode(), "size": size}


def test_compaction_is_limited_to_a_tenth_of_the_capacity():
    assert limits_for(1280 * MIB) == (128 * MIB, 8 * MIB, 16 * MIB)


@pytest.mark.parametrize(("capacity_mib", "expected_mib"), [(0, (16, 1, 2)), (10**6, (1600, 64, 128))])
def test_limits_are_bounded(capacity_mib, expected_mib):
    assert limits_for(capacity_mib * MIB) == tuple(each * MIB for each in expected_mib)


@pytest.mark.parametrize(("measured", "expected"), [(600, 600), (700, 1000), (1400, 1000), (1600, 1600)])
def test_capacity_follows_only_large_changes(measured, expected):
    assert settled_capacity(1000, measured) == expected


def test_level_0_is_compacted_with_the_whole_base_level_and_no_other():
    files = [table(0, "ab", 30), table(0, "ac", 30), table(5, "xy", 7), table(6, "ab", 20), table(6, "cd", 20)]

    assert largest_compaction_bytes(files, 5, LIMITS) == 67


def test_file_from_larger_limits_is_compacted_with_all_files_that_it_overlaps():
    files = [table(5, "dg", 5), *(table(6, keys, 64) for keys in ("ij", "ab", "gh", "cd", "ef"))]

    assert largest_compaction_bytes(files, 4, LIMITS) == 5 + 3 * 64


def test_compaction_of_the_last_level_exceeds_the_limit_by_at_most_one_file():
    assert largest_compaction_bytes([table(6, keys, 4) for keys in ("ab", "cd", "ef", "gh", "ij")], 5, LIMITS) == 14


def test_idle_engine_lowers_its_limits_when_other_files_fill_the_volume(tmp_path, monkeypatch):
    rocks = import_or_skip("rocks")
    monkeypatch.setattr(rocks, "_TUNING_SECONDS", 0.0)
    monkeypatch.setattr(RealFiles, "space", lambda self, path: (10**12, 10**12))
    with closing(rocks.RocksEngine(str(tmp_path / "store"))) as engine:
        monkeypatch.setattr(RealFiles, "space", lambda self, path: (480 * MIB, 10**12))

        engine.reclaim()

        assert (engine.compaction_bytes, engine.deleted_bytes_max) == (48 * MIB, 6 * MIB)
        assert f"max_bytes_for_level_base={32 * MIB}\n" in max((tmp_path / "store").glob("OPTIONS-*")).read_text()
