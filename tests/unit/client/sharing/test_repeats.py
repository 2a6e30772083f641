"""The results that a client of a shared directory keeps, beside a change table and stores in this process."""

import errno
import itertools
import socket
import sys
import tracemalloc
from unittest.mock import Mock

import pytest

from aegis_replication._base import change_table
from aegis_replication._base.change_table import ChangeTable, map_table, void_table
from aegis_replication._client.sharing import repeats as module
from aegis_replication._client.sharing.repeats import RepeatedReads
from aegis_replication._keys.store.memory import MemoryStore
from aegis_replication.state_machine.commands import KeyValue
from aegis_replication.storage.directory import take_lock
from aegis_replication.storage.files import RealFiles

FOUND = KeyValue(b"a", b"1", 1)


@pytest.fixture
def path(tmp_path):
    (tmp_path / "shared").mkdir()
    return tmp_path / "shared/changes"


@pytest.fixture
def table(path):
    return ChangeTable(str(path))


@pytest.fixture
def ends():
    near, far = socket.socketpair()
    with near, far:
        yield near, far


@pytest.fixture
def repeats(table, path, ends):
    repeats = RepeatedReads(map_table(str(path)), ends[0])
    repeats.keep(b"a", repeats.counter_of(b"a"), FOUND)
    assert repeats.look_up_all([b"a"]) == [FOUND]
    return repeats


def is_forgotten(repeats, key=b"a"):
    return repeats.look_up(key) is None and repeats.look_up_all([key]) is None


def test_result_is_forgotten_when_the_nodes_end_closes_the_lifeline(repeats, ends):
    ends[1].close()

    assert is_forgotten(repeats)


def test_result_is_forgotten_when_the_store_is_restored(repeats, table):
    store = MemoryStore()
    store.on_change = table.count

    list(store.restore([]))

    assert is_forgotten(repeats)


@pytest.mark.parametrize("is_reader", [False, True])
def test_only_a_writer_that_locks_the_directory_voids_the_table(repeats, tmp_path, is_reader):
    (tmp_path / "lock").touch()
    files = RealFiles()

    files.close(take_lock(files, str(tmp_path), shared=is_reader))

    assert is_forgotten(repeats) != is_reader


def test_closed_results_ignore_a_socket_that_reuses_their_descriptor(repeats, monkeypatch):
    monkeypatch.setattr(module, "is_silent", lambda descriptor: True)

    repeats.close()

    assert is_forgotten(repeats)


def test_voiding_leaves_another_file_alone(path):
    path.write_bytes(b"no change table")

    void_table(str(path))

    assert path.read_bytes() == b"no change table"


def test_table_that_cannot_be_made_leaves_no_file(path, monkeypatch):
    monkeypatch.setattr(change_table, "_map", Mock(side_effect=OSError(errno.ENOSPC, "full")))

    with pytest.raises(OSError, match="full"):
        ChangeTable(str(path))

    assert not path.exists()


@pytest.mark.parametrize("value_bytes", [2, 5_000, 200_000])
def test_results_stay_within_their_memory(repeats, monkeypatch, value_bytes):
    monkeypatch.setattr(module, "BYTES_MAX", 100_000)
    tracemalloc.start()
    try:
        for number in range(1000, 3000):
            key = b"%d" % number
            repeats.keep(key, repeats.counter_of(key), KeyValue(key, bytes(value_bytes), number))
        held_bytes, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert held_bytes <= 100_000
    assert peak_bytes <= 100_000 + 2 * value_bytes


def test_key_that_changes_often_displaces_no_other(repeats, monkeypatch):
    monkeypatch.setattr(module, "BYTES_MAX", 10_000)

    for _ in range(100):
        repeats.keep(b"hot", repeats.counter_of(b"hot"), None)

    assert not is_forgotten(repeats)


@pytest.mark.parametrize("raises", [False, True])
def test_signal_handler_that_reads_at_any_line_of_keep_revives_no_old_result(repeats, table, raises):
    def handle_at(lines_left):
        def trace(frame, event, _):
            if event == "line" and next(lines_left) == 0:
                table.count(b"a")
                repeats.keep(b"a", repeats.counter_of(b"a"), newer)
                if raises:
                    raise KeyboardInterrupt
            return trace

        return trace

    newer, tracer = KeyValue(b"a", b"2", 2), sys.gettrace()
    for line in range(7):
        counter = repeats.counter_of(b"a")
        sys.settrace(handle_at(itertools.count(line, -1)))
        try:
            repeats.keep(b"a", counter, FOUND)
        except KeyboardInterrupt:
            pass
        finally:
            sys.settrace(tracer)

        assert repeats.look_up_all([b"a"]) in (None, [newer]), f"line {line}"
