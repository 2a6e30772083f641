"""A snapshot is complete when it has its name, damage of it is found, and no state is lost for it."""

from collections.abc import Callable, Iterator

import pytest

from aegis_replication.errors import CorruptRecord, DiskFailed, IncompatibleVersion, LimitExceeded, StorageError
from aegis_replication.log import EntryId, LogWrite
from aegis_replication.simulation.disk import PowerCut
from aegis_replication.storage import snapshot_format, snapshot_writing
from aegis_replication.storage.inspection import Inspection
from aegis_replication.storage.memory import MemoryFiles
from aegis_replication.storage.snapshot_format import CHECKSUM, HEAD, seal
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


def test_every_flipped_byte_of_a_snapshot_is_found() -> None:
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


def test_a_snapshot_of_a_later_format_is_refused_whatever_formats_directories_have() -> None:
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


def test_every_shortened_snapshot_is_found_and_kept() -> None:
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


def test_swapped_pieces_are_found() -> None:
    lab = Lab(memory=MemoryFiles())
    lab.start()
    lab.save(9, pieces=[b"aaaa", b"bbbb"])
    content = lab.files._files[path_of(lab)]
    first = content.index(b"aaaa") - 8
    content[first : first + 24] = content[first + 12 : first + 24] + content[first : first + 12]

    with pytest.raises(CorruptRecord, match="2 pieces"):
        list(lab.storage.snapshots.pieces(1, EntryId(1, 9)))


def test_a_snapshot_that_the_log_needs_and_that_is_gone_is_named_and_known() -> None:
    """The log holds the snapshot's meta, and in it the members."""
    lab = with_snapshot()
    lab.storage.close()
    lab.files.unlink(path_of(lab))

    found = lab.start()[1]

    assert (found.base, found.snapshot) == (EntryId(1, 9), lab.meta(9))
    with pytest.raises(CorruptRecord, match=r"1-1-9\.snap.*the snapshot that the log of group 1 needs.*no such file"):
        list(lab.storage.snapshots.pieces(1, EntryId(1, 9)))


@pytest.mark.parametrize("what", ["gone", "damaged"])
def test_a_directory_without_a_whole_state_is_not_one_to_go_on_with(what: str) -> None:
    """`aegis cluster recover` would make its node the only voter, and nobody could send it the state."""
    lab = with_snapshot()
    lab.storage.close()
    if what == "gone":
        lab.files.unlink(path_of(lab))
    else:
        lab.files._files[path_of(lab)][200] ^= 1

    with Inspection(lab.path, files=lab.files) as inspection, pytest.raises(CorruptRecord, match=r"1-1-9\.snap"):
        inspection.groups()


def with_two_snapshots(*, forget_below: int) -> Lab:
    """Return a stopped node that crashed after it had named a second snapshot and before it removed the first."""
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
def test_an_older_snapshot_that_the_log_reaches_takes_the_place_of_a_damaged_one(at: int) -> None:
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


def test_an_older_snapshot_that_the_log_does_not_reach_takes_nobodys_place() -> None:
    lab = with_two_snapshots(forget_below=10)
    lab.files._files[path_of(lab)][200] ^= 1

    found = lab.start()[1]

    assert found.snapshot == lab.meta(9)
    with pytest.raises(CorruptRecord, match=r"1-1-9\.snap"):
        list(lab.storage.snapshots.pieces(1, EntryId(1, 9)))


def test_a_damaged_snapshot_is_not_missed_where_the_log_reaches_back_to_the_beginning() -> None:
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
def test_a_state_that_stands_in_a_damaged_snapshot_only_is_never_taken_for_none(at: int) -> None:
    """That is so after a restore, and after a crash between naming a leader's snapshot and writing that to the log."""
    lab = Lab(memory=MemoryFiles())
    lab.start()
    lab.save(9, pieces=PIECES)
    lab.storage.close()
    lab.files._files[path_of(lab)][at] ^= 1

    with pytest.raises(CorruptRecord, match=r"1-1-9\.snap"):
        read_all(lab)


@pytest.mark.parametrize("index", [9, 11])
def test_a_damaged_snapshot_stays_until_a_whole_one_has_taken_its_place(index: int) -> None:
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


@pytest.mark.parametrize("chunk_bytes", [7, 100, 10_000])
def test_damage_is_found_by_whoever_reads_a_snapshot_to_send_it(chunk_bytes: int) -> None:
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


def test_a_snapshot_that_the_disk_can_not_read_any_more_is_a_damaged_one(monkeypatch: pytest.MonkeyPatch) -> None:
    lab = with_snapshot()

    def fail(handle: int, size: int, offset: int) -> bytes:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(lab.files, "pread", fail)

    with pytest.raises(CorruptRecord, match=r"expected bytes that can be read, found .*Input/output error"):
        list(lab.storage.snapshots.pieces(1, EntryId(1, 9)))
    lab.storage.snapshots._newest[1] = lab.meta(9)
    with pytest.raises(CorruptRecord, match=r"expected bytes that can be read, found .*Input/output error"):
        lab.storage.snapshots.read(1, EntryId(1, 9), 0, 100)


def test_a_snapshot_that_is_gone_is_not_missed_where_the_log_still_reaches_back() -> None:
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


def test_leftovers_of_a_crash_are_removed_and_strange_files_are_not(lab: Lab) -> None:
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


def test_an_older_snapshot_that_a_crash_left_is_removed(lab: Lab) -> None:
    lab.start()
    lab.save(3)
    lab.storage.snapshots.remove = lambda _: None  # type: ignore[method-assign]
    lab.save(8)
    lab.disk.kill()

    found = lab.start()

    assert found[1].snapshot == lab.meta(8)
    assert lab.disk.list(f"{lab.path}/snapshots") == ["1-1-8.snap"]


def test_a_power_cut_in_any_call_leaves_the_old_snapshot_or_the_new_one() -> None:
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


def test_mutant_the_name_comes_before_the_flush(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_writing.AppendedFile, "sync", lambda self: None)

    with pytest.raises((AssertionError, CorruptRecord)):
        test_a_power_cut_in_any_call_leaves_the_old_snapshot_or_the_new_one()


def test_a_large_snapshot_is_flushed_piece_by_piece(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    """There are flushes in between, so that the last one doesn't take long."""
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


def test_a_piece_beyond_the_limit_is_refused(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_writing, "PIECE_BYTES_MAX", 100)
    lab.start()
    writer = lab.storage.snapshots.create(1, lab.meta(5))

    writer.write(bytes(100))
    with pytest.raises(LimitExceeded, match="101 bytes, the limit is 100"):
        writer.write(bytes(101))


def test_a_snapshot_that_a_newer_one_replaced_says_so(lab: Lab) -> None:
    lab.start()
    lab.save(3)
    lab.save(9)

    with pytest.raises(StorageError, match="a newer one has replaced it"):
        list(lab.storage.snapshots.pieces(1, EntryId(1, 3)))


def test_two_snapshots_at_once_and_one_coming_in_do_not_meet(lab: Lab) -> None:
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
    lab.storage.snapshots.receiver.keep(1)

    assert list(lab.storage.snapshots.pieces(1, EntryId(1, 9))) == PIECES
    assert list(lab.storage.snapshots.pieces(2, EntryId(1, 9))) == [b"two"]


def test_a_snapshot_says_nothing_of_the_node_that_wrote_it() -> None:
    made: list[bytes] = []
    for incarnation in (1, 2):
        lab = Lab(memory=MemoryFiles())
        lab.identity = lab.identity.__class__("c", f"n{incarnation}", incarnation)
        lab.start()
        lab.save(9, pieces=PIECES)
        made.append(lab.read(path_of(lab)))

    assert made[0] == made[1]


@pytest.mark.parametrize("total", [0, 1, 60])
def test_a_peers_nonsense_is_refused_without_harm(lab: Lab, total: int) -> None:
    lab.start()

    receive: Callable[..., int] = lab.storage.snapshots.receiver.receive
    assert receive(1, lab.meta(9), 0, total, b"x" * total) == 0
    assert receive(1, lab.meta(9), total, total, b"") == 0

    assert lab.storage.snapshots.newest(1) is None
    assert lab.disk.list(f"{lab.path}/snapshots") == []


def test_what_can_not_be_begun_leaves_nothing_open(monkeypatch: pytest.MonkeyPatch) -> None:
    """A backup on a full disk tries again and again, and must not cost the node a descriptor each time."""
    lab = Lab(memory=MemoryFiles())
    lab.start()

    def no_room(handle: int, buffers: object, offset: int) -> None:
        raise OSError(28, "No space left on device")

    closed = list[int]()
    close = lab.files.close
    monkeypatch.setattr(lab.files, "pwritev", no_room)
    monkeypatch.setattr(lab.files, "close", lambda handle: (closed.append(handle), close(handle)))

    with pytest.raises(DiskFailed, match="The disk is full"):
        lab.storage.snapshots.create(1, lab.meta(9))

    assert len(closed) == 1
    assert lab.files.list(f"{lab.path}/snapshots") == []


def test_a_snapshot_that_somebody_removed_is_gone_and_one_that_can_not_be_opened_now_waits(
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
