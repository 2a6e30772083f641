"""The behaviour of rocksdict that the disk store has to work around."""

import tempfile
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from aegis_replication._base import descriptors
from aegis_replication.errors import CorruptRecord, DiskFailed, StorageError
from aegis_replication.storage._disk_store.disk_store import DiskStore
from aegis_replication.storage._disk_store.table_space import TableSpace
from tests.support import variants
from tests.support.disk_extra import import_or_skip
from tests.support.waiting import until

rocks = import_or_skip("rocks")
rocks_options = import_or_skip("rocks_options")
RocksEngine = rocks.RocksEngine
CACHE_BYTES = rocks_options.CACHE_BYTES

ROWS = [(b"%04d" % number, Random(number).randbytes(500)) for number in range(200)]


@pytest.fixture
def path(tmp_path):
    """Return the directory of a closed engine that holds ROWS in one file."""
    with closing(RocksEngine(str(tmp_path / "store"))) as engine:
        engine.write(ROWS)
        engine.flush()
    return engine.path


def saved_options(path):
    """Return the text of the latest options file."""
    return max(Path(path).glob("OPTIONS-*")).read_text()


@pytest.mark.long
@pytest.mark.parametrize(("limit", "reserved"), [(1024, 256), (65_536, 512)])
def test_engine_reserves_descriptors_from_connection_budget(path, monkeypatch, limit, reserved):
    monkeypatch.setattr(pytest.importorskip("resource"), "getrlimit", lambda kind: (limit, limit))
    monkeypatch.setattr(descriptors, "_reserved", {})

    with closing(RocksEngine(path)) as engine:
        assert descriptors.descriptors_max() == limit - reserved
        assert engine._pacer._open_files_max == reserved // 2
        assert f"max_open_files={reserved // 2}\n" in saved_options(path)

    assert descriptors.descriptors_max() == limit


@pytest.mark.long
def test_reads_do_not_reopen_files_below_the_limit_of_open_files(tmp_path, monkeypatch):
    monkeypatch.setattr(rocks, "_DESCRIPTORS", 128)
    with closing(RocksEngine(str(tmp_path / "store"))) as engine:
        engine._db.set_options({"disable_auto_compactions": "true"})
        for row in ROWS[:30]:
            engine.write([row])
            engine.flush()
        files = list(Path(engine.path).glob("*.sst"))
        assert len(files) == 30

        for file in files:
            file.rename(file.with_suffix(".hidden"))

        assert [engine.get(key) for key, _ in ROWS[:30]] == [value for _, value in ROWS[:30]]


@pytest.mark.long
def test_the_blocks_of_compacted_files_leave_the_cache(path, monkeypatch):
    options = rocks_options.opening_options(rocks_options.make_cache())
    options.set_avoid_unnecessary_blocking_io(False)  # so that the compaction itself releases its files
    monkeypatch.setattr(rocks, "opening_options", lambda _: options)
    with closing(RocksEngine(path)) as engine:
        assert list(engine.scan(b"", b"z")) == ROWS
        after_scan = engine._db.property_int_value("rocksdb.block-cache-usage")
        engine.write(ROWS[::10])

        engine._db.compact_range(None, None)
        engine._db.cancel_all_background(True)  # waits for the end of the compaction

        assert engine._db.property_int_value("rocksdb.block-cache-usage") < after_scan - 500 * len(ROWS)


@pytest.mark.long
def test_filters_are_partitioned_once_they_outgrow_the_cache(tmp_path, monkeypatch):
    monkeypatch.setattr(rocks, "_BYTES_PER_TUNING", 25_000)
    monkeypatch.setattr(rocks_options, "_WHOLE_FILTER_KEYS", 150)
    with closing(RocksEngine(str(tmp_path / "store"))) as engine:
        for rows, is_partitioned in ((ROWS[:100], "false"), (ROWS[100:], "true")):
            engine.write(rows)
            engine.flush()
            assert f" partition_filters={is_partitioned}\n" in saved_options(engine.path)

        assert engine.get_all([key for key, _ in ROWS]) == [value for _, value in ROWS]
    with closing(RocksEngine(engine.path)):
        assert " partition_filters=true\n" in saved_options(engine.path)


@pytest.mark.long
@pytest.mark.parametrize(("step_bytes", "files"), [(200_000, 4), (80_000, 8), (1_000, 16)])
def test_level_0_grows_with_the_data_up_to_a_limit(path, monkeypatch, step_bytes, files):
    monkeypatch.setattr(rocks_options, "_SCALE_STEP_BYTES", step_bytes)

    with closing(RocksEngine(path)):
        assert f" level0_file_num_compaction_trigger={files}\n" in saved_options(path)
        assert f" max_bytes_for_level_base={files * 64 * 2**20}\n" in saved_options(path)


def test_failing_compactions_are_reported_as_full_disk(path, monkeypatch):
    state = SimpleNamespace(seconds=0.0, errors=0)
    monkeypatch.setattr(rocks, "time", SimpleNamespace(monotonic=lambda: state.seconds))
    with closing(RocksEngine(path)) as engine:
        db = engine._db = Mock(wraps=engine._db, property_int_value=lambda name: state.errors)
        db.write.side_effect = Exception("Result incomplete: Write stall")
        assert (engine.write(ROWS), engine.full) == (False, "")

        for state.errors in range(1, 6):
            state.seconds += 1
            assert not engine.write(ROWS)
            assert "too full for a compaction" in engine.full
            db.write.side_effect = None  # in a backlog, RocksDB accepts a write now and then
        assert " level0_slowdown_writes_trigger=1004\n" in saved_options(path)  # so that flushes don't wait
        state.seconds += 3

        assert (engine.write(ROWS), engine.full) == (True, "")
        assert " level0_slowdown_writes_trigger=20\n" in saved_options(path)


def test_a_snapshot_does_not_fill_the_cache(tmp_path):
    with closing(RocksEngine(str(tmp_path / "store"))) as engine:
        store = DiskStore(TableSpace(engine, Random(0)), 1)
        store.put_all((key, (value, 1)) for key, value in ROWS)
        store.write_buffer()
        engine.flush()

        assert sum(map(len, store.snapshot(1000))) == len(ROWS)
        after_snapshot = engine._db.property_int_value("rocksdb.block-cache-usage")
        assert len(list(store.items())) == len(ROWS)

        assert engine._db.property_int_value("rocksdb.block-cache-usage") > after_snapshot + 500 * len(ROWS)


@variants.quick("False")
@pytest.mark.parametrize("reverse", [False, True])
def test_a_scan_keeps_its_bounds_and_does_not_see_later_writes(path, reverse):
    with closing(RocksEngine(path)) as engine:
        rows = engine.scan(b"0010", b"0020", reverse=reverse)

        engine.write([(b"0015", None), (b"0019x", b"later")])

        assert list(rows) == sorted(ROWS[10:20], reverse=reverse)


@variants.quick("True")
@pytest.mark.parametrize("reverse", [False, True])
def test_a_flipped_bit_fails_scans_and_reads_until_the_engine_is_reset(path, reverse):
    [file] = Path(path).glob("*.sst")
    data = bytearray(file.read_bytes())
    data[data.index(ROWS[100][1])] ^= 1
    file.write_bytes(data)

    with closing(RocksEngine(path)) as engine:
        with pytest.raises(CorruptRecord, match="checksum"):
            list(engine.scan(b"", b"9", reverse=reverse))
        with pytest.raises(CorruptRecord, match="checksum"):
            engine.get(ROWS[100][0])
        with pytest.raises(CorruptRecord, match="checksum"):
            engine.get_all([ROWS[0][0], ROWS[100][0]])
        engine.reset()

        assert engine.write(ROWS[:1])
        assert list(engine.scan(b"", b"9")) == ROWS[:1]
    assert Path(f"{path}.damaged", file.name).read_bytes() == data


def test_reset_keeps_a_linked_store_on_its_volume(path, tmp_path):
    link, [file] = tmp_path / "link", Path(path).glob("*.sst")
    link.symlink_to(path)
    Path(path, "foreign").touch()

    with closing(RocksEngine(str(link))) as engine:
        engine.reset()

        assert engine.write(ROWS[:1])
        assert list(engine.scan(b"", b"9")) == ROWS[:1]
    assert link.is_symlink()
    assert Path(path, "link.damaged", file.name).exists()
    assert Path(path, "foreign").exists()


@pytest.mark.long
def test_closing_releases_the_directory_and_fails_open_scans(path):
    with closing(RocksEngine(path)) as engine:
        rows = engine.scan(b"", b"9")

    RocksEngine(path).close()

    with pytest.raises(CorruptRecord, match="closed"):
        list(rows)


@pytest.mark.long
def test_reopened_engine_keeps_cache_size_and_disables_wal_and_pickle(path):
    with closing(RocksEngine(path)) as engine:
        engine.write(ROWS)

        assert engine._db.property_int_value("rocksdb.block-cache-capacity") == CACHE_BYTES
        assert not any(file.stat().st_size for file in Path(path).glob("*.log"))
        with pytest.raises(Exception, match="bytes"):
            engine.write([(b"key", ["not bytes"])])


@contextmanager
def no_descriptors():
    """Let this process open no further file during the block."""
    resource = pytest.importorskip("resource")
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_writes_pause_while_descriptors_are_exhausted(path, monkeypatch):
    monkeypatch.setattr(rocks, "WRITE_BUFFER_BYTES", 4 * 2**20)
    large = [(b"large", bytes(3 * 2**20))]
    with closing(RocksEngine(path)) as engine:
        with no_descriptors():
            assert engine.write(ROWS[:1])
            with pytest.raises(StorageError, match="too many open files"):
                engine.flush()
            assert not engine.write(large)
            assert "ulimit -n" in engine.full

        assert (engine.write(large), engine.full) == (True, "")
        engine.flush()


def test_a_flush_that_runs_out_of_descriptors_names_the_cause(path, monkeypatch):
    monkeypatch.setattr(rocks, "_lacks_descriptors", lambda: False)
    with closing(RocksEngine(path)) as engine:
        engine.write(ROWS)

        with no_descriptors(), pytest.raises(DiskFailed, match=r"too many open files.*ulimit -n"):
            engine.flush()


def test_read_only_engine_reports_real_path_of_corrupt_file(path, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    [file] = Path(path).glob("*.sst")
    file.write_bytes(file.read_bytes().replace(ROWS[100][1], bytes(500)))

    with closing(RocksEngine(path, read_only=True)) as engine, pytest.raises(CorruptRecord) as raised:
        list(engine.scan(b"", b"9"))

    assert str(file) in str(raised.value)
    assert list(tmp_path.iterdir()) == [Path(path)]


def test_starts_without_the_file_current_lose_no_rows(path, tmp_path):
    lost = Path(path, "CURRENT").rename(tmp_path / "lost")

    for _ in range(2):
        with closing(RocksEngine(path)) as engine:
            assert engine.damage is not None
    lost.replace(Path(path, "CURRENT"))

    with closing(RocksEngine(path)) as engine:
        assert list(engine.scan(b"", b"9")) == ROWS


@pytest.mark.long
def test_get_cached_returns_a_value_only_after_it_was_read(path):
    key, value = ROWS[100]
    with closing(RocksEngine(path)) as engine:
        assert engine.get_cached(key) == (True, None)

        engine.get_all([key])

        assert engine.get_cached(key) == (True, value)
        assert engine.get_cached(key + b"-absent") == (False, None)


def test_compactions_begin_a_while_after_a_store_with_data_is_opened(path, monkeypatch):
    clock = SimpleNamespace(seconds=100.0)
    monkeypatch.setattr(rocks, "time", SimpleNamespace(monotonic=lambda: clock.seconds))

    def is_compacting():
        return "disable_auto_compactions=true" not in saved_options(path)

    with closing(RocksEngine(path)) as engine:
        engine.reclaim()
        assert not is_compacting()

        clock.seconds += rocks._STARTING_SECONDS
        engine.reclaim()
        assert is_compacting()


@pytest.mark.long
@pytest.mark.parametrize(("base_rows", "files_max"), [(0, 3), (200, 15)], ids=["small store", "large store"])
def test_short_runs_leave_a_bounded_number_of_files_in_level_0(tmp_path, base_rows, files_max):
    path, counts = str(tmp_path / "store"), []
    with closing(RocksEngine(path)) as engine:
        engine.write([(key, value * 50) for key, value in ROWS[:base_rows]])
        engine.flush()
        engine._db.compact_range(None, None)

    for _ in range(24):
        with closing(RocksEngine(path)) as engine:
            engine.write(ROWS[:1])
            until("the overdue compactions have ended", lambda engine=engine: not engine.expedite_compactions())
            counts.append(sum(file["level"] == 0 for file in engine._db.live_files()))

    assert max(counts) == files_max


def test_new_store_compacts_at_once(tmp_path):
    with closing(RocksEngine(str(tmp_path / "store"))) as engine:
        assert "disable_auto_compactions=false" in saved_options(engine.path)


def test_starts_with_an_empty_file_current_lose_no_rows(path):
    current = Path(path, "CURRENT")
    contents = current.read_bytes()
    current.write_bytes(b"")

    for _ in range(2):
        with closing(RocksEngine(path)) as engine:
            assert engine.damage is not None
    current.write_bytes(contents)

    with closing(RocksEngine(path)) as engine:
        assert list(engine.scan(b"", b"9")) == ROWS


def test_engine_is_crowded_once_many_flushes_wait_for_a_compaction(path):
    with closing(RocksEngine(str(path))) as engine:  # compactions pause after opening
        engine._compact_after, seen = float("inf"), []
        for _ in range(7):
            engine.write([(b"key", b"value")])
            engine.flush()
            seen.append(engine.is_crowded)

    assert seen == [False] * 6 + [True]
