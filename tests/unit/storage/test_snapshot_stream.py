"""A stream of a frozen state gives the bytes of a snapshot's file, and keeps few of them."""

from array import array
from pathlib import Path

import pytest

from aegis_replication.errors import StorageError
from aegis_replication.log import SnapshotMeta
from aegis_replication.storage.files import RealFiles
from aegis_replication.storage.snapshot_format import pack_head
from aegis_replication.storage.snapshot_stream import SnapshotStream
from aegis_replication.storage.snapshots import FileSnapshots

META = SnapshotMeta(2, 20, 0, b"", 1)
PIECES = [b"a" * 300, b"", b"b", *[bytes([number]) * 50 for number in range(20)]]


def measured(pieces=PIECES):
    stream = SnapshotStream(pack_head(1, META, "tests"), iter(PIECES), iter(pieces))
    list(stream.measure())
    return stream


def read(stream, offset, size):
    list(stream.advance(offset + size, keep_from=offset))
    return stream.read(offset, size)


@pytest.mark.parametrize("size", [1, 7, 100, 10_000])
def test_stream_has_the_bytes_of_the_file(tmp_path, size):
    snapshots = FileSnapshots(RealFiles(), str(tmp_path), cluster="tests")
    writer = snapshots.create(1, META)
    for piece in PIECES:
        writer.write(piece)
    writer.finish()
    stream = measured()

    data = b"".join(read(stream, offset, size) for offset in range(0, stream.size, size))

    assert data == Path(snapshots.path_of(1, META.id)).read_bytes()


def test_view_of_floats_is_written_and_streamed_as_its_bytes(tmp_path):
    snapshots, view = FileSnapshots(RealFiles(), str(tmp_path), cluster="tests"), memoryview(array("d", [1.0, 2.0]))
    writer = snapshots.create(1, META)
    writer.write(view)
    writer.finish()
    stream = SnapshotStream(pack_head(1, META, "tests"), [view], [view])
    list(stream.measure())

    assert [*snapshots.pieces(1, META.id)] == [view.tobytes()]
    assert read(stream, 0, stream.size) == Path(snapshots.path_of(1, META.id)).read_bytes()


def test_stream_keeps_only_the_piece_of_the_oldest_wanted_byte_and_later_ones():
    stream = measured()

    read(stream, 1000, 10)

    assert stream.can_read(1000)
    assert not stream.can_read(1000 - 60)


@pytest.mark.parametrize("pieces", [PIECES[:-1], [*PIECES, b"c"], [b"c" * 300, *PIECES[1:]]])
def test_stream_whose_pieces_differ_from_the_measured_ones_is_never_completed(pieces):
    stream = measured(pieces)

    with pytest.raises(StorageError, match="different pieces"):
        read(stream, 0, stream.size)
