"""Gets use threads only while rows come from the disk rather than from the page cache."""

from contextlib import closing
from types import SimpleNamespace

import pytest

from aegis_replication.storage._disk_store import page_cache
from tests.support import variants
from tests.support.disk_extra import import_or_skip

rocks = import_or_skip("rocks")

WARM_AFTER_GETS = 3


@pytest.fixture
def system(monkeypatch):
    """The clock, and the number of blocks that have been read."""
    state = SimpleNamespace(seconds=1.0, blocks=0)
    monkeypatch.setattr(page_cache, "time", SimpleNamespace(perf_counter=lambda: state.seconds))
    monkeypatch.setattr(page_cache, "blocks_read", lambda: state.blocks)
    monkeypatch.setattr(page_cache, "WARM_AFTER_GETS", WARM_AFTER_GETS)
    return state


@pytest.fixture
def engine(tmp_path, system):
    """An engine whose gets have not read the disk for a while."""
    with closing(rocks.RocksEngine(str(tmp_path / "store"))) as engine:
        assert [engine.may_read_disk() for _ in range(WARM_AFTER_GETS + 1)] == [True, True, True, False]
        yield engine


@variants.quick("0")
@pytest.mark.parametrize("blocks", [0, 8])
def test_slow_get_on_the_event_loop_enables_threads_only_if_it_has_read_the_disk(engine, system, blocks):
    system.seconds += 0.001
    system.blocks += blocks

    assert engine.may_read_disk() == bool(blocks)


@variants.quick("8")
@pytest.mark.parametrize("blocks", [0, 8])
def test_load_in_a_thread_keeps_threads_enabled_only_if_it_has_read_the_disk(engine, monkeypatch, blocks):
    monkeypatch.setattr(rocks, "blocks_read", iter([0, blocks]).__next__)

    engine.get_all([b"key"])

    assert engine.may_read_disk() == bool(blocks)
