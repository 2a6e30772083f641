"""Tests of snapshot files: atomic creation, detection of corruption, and fallback to an older snapshot or the log."""

from collections.abc import Callable, Iterator

import pytest

from aegis_replication.errors import CorruptRecord, DiskFailed, IncompatibleVersion, LimitExceeded, StorageError
from aegis_replication.log import EntryId, LogWrite
from aegis_replication.simulation.disk import PowerCut
from aegis_replication.storage import snapshot_format, snapshot_writing
from aegis_replication.storage.inspection import Inspection
from aegis_replication.storage.memory import MemoryFiles
from aegis_replication.storage.snapshot_format import CHECKSUM, HEAD, seal
from tests.support import variants
from tests.support.snapshot_chunks import keep_received
from tests.support.storage_lab import Lab, copy_of, forgotten

PIECES = [b"piece %d;" % count * (count + 1) for count in range(12)]


def with_snapshot(index: int = 9) -> Lab:
    lab = Lab(memory=MemoryFiles())
    lab.start()
    lab.write(lab.append(1, 12))
    lab.write(LogWrite(1, 2, snapshot=lab.save(index, pieces=PIECES)))
    return lab


def path_of(lab: Lab, name: str = "1-1-9.snap") -> str:
    return f"{lab.path}/snapshots/{name}"


@pytest.mark.long
def test_any_corrupt_byte_in_snapshot_is_detected() -> None:
    lab = with_snapshot()
    path, size = path_of(lab), len(lab.files._files[path_of(lab)])
    lab.storage.close()

    for at in range(size):
        damaged = copy_of(lab.files)
        damaged._files[path][at] ^= 16
        node = Lab(memory=damaged)
        with pytest.raises((CorruptRecord, IncompatibleVersion)) as caught:
            read_all(node)
        assert path in str(caught.value), f"byte {at}"


def read_all(node: Lab) -> None:
    node.start()
    list(node.storage.snapshots.pieces(1, EntryId(1, 9)))


def test_newer_snapshot_format_is_rejected() -> None:
    lab = with_snapshot()
    path, later = path_of(lab), snapshot_format.FORMAT_CHECKPOINT + 1
    lab.storage.close()
    whole = bytes(lab.files._files[path])
    head_bytes = HEAD.size + HEAD.unpack_from(whole)[-1]
    changed = bytearray(whole[:head_bytes])
    changed[8:10] = later.to_bytes(2, "little")
    lab.files._files[path][: head_bytes + CHECKSUM.size] = seal(bytes(changed))

    with pytest.raises(IncompatibleVersion, match=f"has format {later}, but this release supports 1 to {later - 1}"):
        Lab(memory=lab.files).start()

    receiver = Lab(memory=MemoryFiles())
    receiver.start()
    data = bytes(lab.files._files[path])
    assert receiver.storage.snapshots.receiver.receive(1, lab.meta(9), 0, len(data), data) == 0


@pytest.mark.long
def test_truncated_snapshot_is_detected_and_not_deleted() -> None:
    lab = with_snapshot()
    path, whole = path_of(lab), bytes(lab.files._files[path_of(lab)])
    lab.storage.close()

    for size in range(len(whole)):
        damaged = copy_of(lab.files)
        damaged._files[path] = bytearray(whole[:size])
        node = Lab(memory=damaged)
        with pytest.raises(CorruptRecord, match=r"1-1-9\.snap"):
            read_all(node)
        assert node.read(path) == whole[:size]


def test_swapped_snapshot_pieces_are_detected() -> None:
    lab = Lab(memory=MemoryFiles())
    lab.start()
    lab.save(9, pieces=[b"aaaa", b"bbbb"])
    content = lab.files._files[path_of(lab)]
    first = content.index(b"aaaa") - 8
    content[first : first + 24] = content[first + 12 : first + 24] + content[first : first + 12]

    with pytest.raises(CorruptRecord, match="2 pieces"):
        list(lab.storage.snapshots.pieces(1, EntryId(1, 9)))


def test_missing_snapshot_keeps_its_metadata_and_fails_on_read() -> None:
    """The log holds the snapshot's metadata, which includes the members."""
    lab = with_snapshot()
    lab.storage.close()
    lab.files.unlink(path_of(lab))

    found = lab.start()[1]

    assert (found.base, found.snapshot) == (EntryId(1, 9), lab.meta(9))
    with pytest.raises(CorruptRecord, match=r"1-1-9\.snap.*the snapshot that the log of group 1 needs.*no such file"):
        list(lab.storage.snapshots.pieces(1, EntryId(1, 9)))


@pytest.mark.parametrize("what", ["gone", "damaged"])
def test_inspection_rejects_group_with_missing_or_corrupt_snapshot(what: str) -> None:
    """`aegis cluster recover` would make this node the only voter, and no other node could send it the state."""
    lab = with_snapshot()
    lab.storage.close()
    if what == "gone":
        lab.files.unlink(path_of(lab))
    else:
        lab.files._files[path_of(lab)][200] ^= 1

    with Inspection(lab.path, files=lab.files) as inspection, pytest.raises(CorruptRecord, match=r"1-1-9\.snap"):
        inspection.groups()


def with_two_snapshots(*, forget_below: int) -> Lab:
    """Return a stopped node that crashed after it completed a second snapshot and before it removed the first."""
    lab = Lab(memory=MemoryFiles())
    lab.start()
    lab.write(lab.append(1, 12))
    lab.write(LogWrite(1, 2, snapshot=lab.save(4, pieces=PIECES), forget_below=4))
    kept = lab.read(path_of(lab, "1-1-4.snap"))
    lab.write(LogWrite(1, 3, snapshot=lab.save(9, pieces=PIECES[::-1]), forget_below=forget_below))
    lab.storage.close()
    lab.files._files[path_of(lab, "1-1-4.snap")] = bytearray(kept)
    return lab


@pytest.mark.parametrize("at", [3, 60, 200, -3], ids=["magic", "meta", "piece", "trailer"])
def test_recovery_falls_back_to_older_snapshot_if_log_connects(at: int) -> None:
    lab = with_two_snapshots(forget_below=4)
    lab.files._files[path_of(lab)][at] ^= 1

    found = lab.start()[1]

    assert found.snapshot == lab.meta(4)
    assert found.entries == list(lab.entries(4, 12))
    assert list(lab.storage.snapshots.pieces(1, EntryId(1, 4))) == PIECES
    [note] = lab.storage.notes
    assert note.startswith(f"{path_of(lab)}: damaged at byte ")
    assert note.endswith(": not needed, the log starts before it")
    assert lab.restart()[1] == found


def test_recovery_ignores_older_snapshot_if_log_does_not_connect() -> None:
    lab = with_two_snapshots(forget_below=10)
    lab.files._files[path_of(lab)][200] ^= 1

    found = lab.start()[1]

    assert found.snapshot == lab.meta(9)
    with pytest.raises(CorruptRecord, match=r"1-1-9\.snap"):
        list(lab.storage.snapshots.pieces(1, EntryId(1, 9)))


def test_corrupt_snapshot_is_skipped_when_log_is_complete() -> None:
    lab = Lab(memory=MemoryFiles())
    lab.start()
    lab.write(lab.append(1, 12))
    lab.write(LogWrite(1, 2, snapshot=lab.save(9, pieces=PIECES), forget_below=1))
    lab.storage.close()
    lab.files._files[path_of(lab)][200] ^= 1

    found = lab.start()[1]

    assert (found.snapshot, found.entries) == (None, list(lab.entries(1, 12)))
    assert len(lab.storage.notes) == 1


@pytest.mark.parametrize("at", [3, 60, 200], ids=["magic", "meta", "piece"])
def test_corrupt_snapshot_without_log_is_not_treated_as_empty_state(at: int) -> None:
    """This occurs after a restore, and after a crash between completing a leader's snapshot and logging it."""
    lab = Lab(memory=MemoryFiles())
    lab.start()
    lab.save(9, pieces=PIECES)
    lab.storage.close()
    lab.files._files[path_of(lab)][at] ^= 1

    with pytest.raises(CorruptRecord, match=r"1-1-9\.snap"):
        read_all(lab)


@pytest.mark.parametrize("index", [9, 11])
def test_corrupt_snapshot_is_kept_until_replaced(index: int) -> None:
    lab = with_snapshot()
    lab.storage.close()
    lab.files._files[path_of(lab)][200] ^= 1
    damaged = lab.read(path_of(lab))
    with pytest.raises(CorruptRecord):
        read_all(lab)
    lab.storage.close()

    with pytest.raises(CorruptRecord):
        read_all(lab)
    before = lab.read(path_of(lab))
    lab.save(index, pieces=PIECES[::-1])

    assert before == damaged
    assert lab.files.list(f"{lab.path}/snapshots") == [f"1-1-{index}.snap"]
    assert list(lab.storage.snapshots.pieces(1, EntryId(1, index))) == PIECES[::-1]


@variants.quick("10000")
@pytest.mark.parametrize("chunk_bytes", [7, 100, 10_000])
def test_corruption_is_detected_while_sending_snapshot(chunk_bytes: int) -> None:
    lab = with_snapshot()
    whole = lab.read(path_of(lab))
    snapshots = lab.storage.snapshots

    def send() -> None:
        sent = 0
        while sent < len(whole):
            sent += len(snapshots.read(1, EntryId(1, 9), sent, chunk_bytes)[0])

    send()
    for at in range(0, len(whole), 5):
        lab.files._files[path_of(lab)][:] = whole
        lab.files._files[path_of(lab)][at] ^= 4
        snapshots._newest[1] = lab.meta(9)  # as whoever found it whole goes on to believe

        with pytest.raises(CorruptRecord, match=r"1-1-9\.snap"):
            send()

        assert snapshots.read(1, EntryId(1, 9), 0, 100) == (b"", 0)
        assert snapshots.newest(1) is None


def test_snapshot_read_error_raises_corrupt_record(monkeypatch: pytest.MonkeyPatch) -> None:
    lab = with_snapshot()

    def fail(handle: int, size: int, offset: int) -> bytes:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(lab.files, "pread", fail)

    with pytest.raises(CorruptRecord, match=r"expected bytes that can be read, found .*Input/output error"):
        list(lab.storage.snapshots.pieces(1, EntryId(1, 9)))
    lab.storage.snapshots._newest[1] = lab.meta(9)
    with pytest.raises(CorruptRecord, match=r"expected bytes that can be read, found .*Input/output error"):
        lab.storage.snapshots.read(1, EntryId(1, 9), 0, 100)


def test_missing_snapshot_is_skipped_when_log_is_complete() -> None:
    lab = Lab(memory=MemoryFiles())
    lab.start()
    lab.write(lab.append(1, 12))
    lab.write(LogWrite(1, 2, snapshot=lab.save(9), forget_below=1))
    lab.storage.close()
    lab.files.unlink(path_of(lab))

    found = lab.start()[1]

    assert (found.snapshot, found.entries) == (None, list(lab.entries(1, 12)))
    lab.write(forgotten(lab, 5))
    assert lab.restart()[1].snapshot == lab.meta(5)


def test_startup_removes_temporary_files_and_keeps_unknown_ones(lab: Lab) -> None:
    lab.start()
    lab.save(3)
    half = lab.storage.snapshots.create(1, lab.meta(5))
    half.write(b"half")
    lab.storage.snapshots.receiver.receive(2, lab.meta(7), 0, 1000, b"half")
    directory = f"{lab.path}/snapshots"
    lab.disk.close(lab.disk.open(f"{directory}/notes.txt", "create"))
    assert len(lab.disk.list(directory)) == 4

    lab.disk.kill()
    lab.start()

    assert lab.disk.list(directory) == ["1-1-3.snap", "2-1-7.part", "notes.txt"], "what a peer sent is gone on with"


def test_startup_removes_superseded_snapshot(lab: Lab) -> None:
    lab.start()
    lab.save(3)
    lab.storage.snapshots.remove = lambda _: None  # type: ignore[method-assign]
    lab.save(8)
    lab.disk.kill()

    found = lab.start()

    assert found[1].snapshot == lab.meta(8)
    assert lab.disk.list(f"{lab.path}/snapshots") == ["1-1-8.snap"]


def test_power_cut_leaves_either_old_or_new_snapshot() -> None:
    for cut_at in range(1, 100):
        lab = Lab(cut_at)
        lab.start()
        lab.write(lab.append(1, 12))
        lab.write(LogWrite(1, 2, snapshot=lab.save(4, pieces=PIECES)))
        lab.disk.cut_at = lab.disk.calls + cut_at
        named = False
        try:
            lab.save(9, pieces=PIECES[::-1])
            named = True
            lab.write(LogWrite(1, 3, snapshot=lab.meta(9)))
        except PowerCut:
            pass
        else:
            assert cut_at > 10, "no call was cut"
            return
        lab.lose_power("some")

        found = lab.start()[1]

        assert found.snapshot == lab.meta(9) or (found.snapshot == lab.meta(4) and not named), f"cut in call {cut_at}"
        pieces = list(lab.storage.snapshots.pieces(1, found.snapshot.id))
        assert pieces == (PIECES[::-1] if found.snapshot == lab.meta(9) else PIECES)
        assert found.entries == list(lab.entries(found.snapshot.index + 1, 12))
    raise AssertionError("the snapshot is never finished")


def test_renaming_snapshot_before_flush_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_writing.AppendedFile, "sync", lambda self: None)

    with pytest.raises((AssertionError, CorruptRecord)):
        test_power_cut_leaves_either_old_or_new_snapshot()


@pytest.mark.long
def test_large_snapshot_is_flushed_incrementally(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    """Intermediate flushes keep the final one short."""
    lab.start()
    flushes: list[int] = []
    sync = snapshot_writing.AppendedFile.sync
    monkeypatch.setattr(
        snapshot_writing.AppendedFile, "sync", lambda self: (flushes.append(self.size - self._synced), sync(self))
    )

    def pieces() -> Iterator[bytes]:
        for count in range(40):
            yield bytes([count]) * 1_000_000

    lab.save(9, pieces=list(pieces()))

    assert len(flushes) >= 4
    assert max(flushes) < 10_000_000
    assert all(
        piece == wanted for piece, wanted in zip(lab.storage.snapshots.pieces(1, EntryId(1, 9)), pieces(), strict=True)
    )


def test_oversized_snapshot_piece_is_rejected(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_writing, "PIECE_BYTES_MAX", 100)
    lab.start()
    writer = lab.storage.snapshots.create(1, lab.meta(5))

    writer.write(bytes(100))
    with pytest.raises(LimitExceeded, match="101 bytes, the limit is 100"):
        writer.write(bytes(101))


def test_reading_replaced_snapshot_raises_storage_error(lab: Lab) -> None:
    lab.start()
    lab.save(3)
    lab.save(9)

    with pytest.raises(StorageError, match="a newer one has replaced it"):
        list(lab.storage.snapshots.pieces(1, EntryId(1, 3)))


def test_concurrent_snapshot_writes_and_receive_do_not_interfere(lab: Lab) -> None:
    source = with_snapshot()
    total = source.storage.snapshots.read(1, EntryId(1, 9), 0, 1)[1]
    data = source.storage.snapshots.read(1, EntryId(1, 9), 0, total)[0]
    lab.start()
    one, two = lab.storage.snapshots.create(1, lab.meta(9)), lab.storage.snapshots.create(2, lab.meta(9))

    one.write(b"one")
    lab.storage.snapshots.receiver.receive(1, lab.meta(9), 0, total, data[:50])
    two.write(b"two")
    one.finish()
    two.finish()
    assert list(lab.storage.snapshots.pieces(1, EntryId(1, 9))) == [b"one"]
    assert lab.storage.snapshots.receiver.receive(1, lab.meta(9), 50, total, data[50:]) == total
    keep_received(lab.storage.snapshots, 1)

    assert list(lab.storage.snapshots.pieces(1, EntryId(1, 9))) == PIECES
    assert list(lab.storage.snapshots.pieces(2, EntryId(1, 9))) == [b"two"]


def test_snapshot_bytes_are_independent_of_node_identity() -> None:
    made: list[bytes] = []
    for incarnation in (1, 2):
        lab = Lab(memory=MemoryFiles())
        lab.identity = lab.identity.__class__("c", f"n{incarnation}", incarnation)
        lab.start()
        lab.save(9, pieces=PIECES)
        made.append(lab.read(path_of(lab)))

    assert made[0] == made[1]


@pytest.mark.parametrize("total", [0, 1, 60])
def test_garbage_snapshot_from_peer_is_discarded(lab: Lab, total: int) -> None:
    lab.start()

    receive: Callable[..., int] = lab.storage.snapshots.receiver.receive
    assert receive(1, lab.meta(9), 0, total, b"x" * total) == 0
    assert receive(1, lab.meta(9), total, total, b"") == 0

    assert lab.storage.snapshots.newest(1) is None
    assert lab.disk.list(f"{lab.path}/snapshots") == []


def test_failed_snapshot_creation_leaks_no_descriptor(monkeypatch: pytest.MonkeyPatch) -> None:
    """A backup on a full disk retries repeatedly, and must not leak a descriptor each time."""
    lab = Lab(memory=MemoryFiles())
    lab.start()

    def raise_disk_full(handle: int, buffers: object, offset: int) -> None:
        raise OSError(28, "No space left on device")

    closed = list[int]()
    close = lab.files.close
    monkeypatch.setattr(lab.files, "pwritev", raise_disk_full)
    monkeypatch.setattr(lab.files, "close", lambda handle: (closed.append(handle), close(handle)))

    with pytest.raises(DiskFailed, match="The disk is full"):
        lab.storage.snapshots.create(1, lab.meta(9))

    assert len(closed) == 1
    assert lab.files.list(f"{lab.path}/snapshots") == []


def test_read_distinguishes_deleted_snapshot_from_transient_open_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lab = with_snapshot()

    def open_none(path: str, mode: str, *, dsync: bool = False) -> int:
        raise OSError(24, "Too many open files")

    with monkeypatch.context() as patch:
        patch.setattr(lab.files, "open", open_none)
        with pytest.raises(StorageError, match="can't be opened now"):
            lab.storage.snapshots.read(1, EntryId(1, 9), 0, 100)
    assert lab.storage.snapshots.read(1, EntryId(1, 9), 50, 100)[0], "the first read need not be from the beginning"
    lab.files.unlink(path_of(lab))
    assert lab.storage.snapshots.read(1, EntryId(1, 9), 0, 100) == (b"", 0)
