"""`shared/notes` and `shared/changes` keep their meaning, because processes of several releases share a directory.

Release 0.4.0 wrote the golden files, from NOTES and CHANGED_KEYS. Never change them.
"""

import lzma
import socket
import struct
from pathlib import Path

import pytest

from aegis_replication._base.change_table import ChangeTable, map_table, void_table
from aegis_replication._base.shared_files import SharedFiles
from aegis_replication._client.sharing.repeats import RepeatedReads
from aegis_replication._server.shared_notes import Notes, read_notes, write_notes

GOLDEN = Path(__file__).parent
NOTES = Notes(state_machine="Seats", format_highest=9, value_bytes=2_000_000)
CHANGED_KEYS = [b"once", b"twice", b"twice"]


@pytest.fixture
def files(tmp_path):
    files = SharedFiles(str(tmp_path))
    files.make_folder()
    return files


@pytest.fixture
def changes():
    """Return the golden change table, which is little-endian, in this machine's byte order."""
    stored = lzma.decompress((GOLDEN / "shared-changes-1.xz").read_bytes())
    return struct.pack("=65537Q", *struct.unpack("<65537Q", stored))


def test_golden_notes_are_read_and_written_unchanged(files):
    write_notes(files, NOTES)

    assert Path(files.notes).read_bytes() == (GOLDEN / "shared-notes-1.json").read_bytes()
    assert read_notes(files) == NOTES


def test_a_node_writes_the_golden_change_table(files, changes):
    table = ChangeTable(files.changes)

    for key in CHANGED_KEYS:
        table.count(key)

    assert map_table(files.changes).tobytes() == changes


def test_a_client_finds_the_counters_of_the_golden_change_table(files, changes):
    Path(files.changes).write_bytes(changes)
    near, far = socket.socketpair()

    with near, far:
        repeats = RepeatedReads(map_table(files.changes), near)

        assert [repeats.counter_of(key)[1] for key in (b"never", b"once", b"twice")] == [0, 1, 2]


def test_voiding_the_golden_change_table_zeroes_its_first_word(files, changes):
    Path(files.changes).write_bytes(changes)

    void_table(files.changes)

    assert Path(files.changes).read_bytes() == bytes(8) + changes[8:]
