"""Tests of Inspection, which reads and verifies a stopped node's directory without changing it."""

import pytest

from aegis_replication.errors import CorruptRecord, StorageError
from aegis_replication.log import Kind, LogWrite
from aegis_replication.storage.inspection import Finding, Inspection
from aegis_replication.storage.memory import MemoryFiles
from tests.support.storage_lab import Lab, copy_of


def stopped() -> Lab:
    lab = Lab(memory=MemoryFiles())
    lab.start()
    lab.write(lab.vote(3, "n2"), lab.append(1, 4, 3), lab.vote(1, None, group=7))
    lab.write(LogWrite(1, 2, snapshot=lab.save(2, 3, pieces=[b"a", b"b"]), forget_below=2))
    lab.storage.close()
    return lab


def test_records_are_listed_in_order_with_positions() -> None:
    lab = stopped()

    with Inspection(lab.path, files=lab.files) as inspection:
        shown = list(inspection.records())

    assert [record.type for record in shown] == ["hard_state", "frame", "frame", "frame", "hard_state", "base", "mark"]
    vote, first, base = shown[0], shown[1], shown[5]
    assert (vote.position, vote.group, vote.term, vote.detail) == ("1:4096", 1, 3, "voted for n2")
    assert (first.group, first.term, first.index, first.kind, first.count) == (1, 3, 1, Kind.COMMANDS.name.lower(), 1)
    assert (base.term, base.index, base.detail) == (3, 1, "snapshot 3:2")
    offset = 4096
    for record in shown:
        assert record.position == f"1:{offset}"
        offset += record.bytes
    assert shown[-1].flushed_before == shown[-1].position


def test_intact_directory_has_no_findings_and_is_not_modified() -> None:
    lab = stopped()
    before = copy_of(lab.files)._files

    with Inspection(lab.path, files=lab.files) as inspection:
        findings = inspection.verify()
        snapshots = inspection.snapshots()
        pieces = list(inspection.pieces(snapshots[0]))

    assert findings == []
    assert [(view.group, view.meta, view.piece_count) for view in snapshots] == [(1, lab.meta(2, 3), 2)]
    assert pieces == [b"a", b"b"]
    assert lab.files._files == before


def test_verify_distinguishes_corruption_from_torn_tail() -> None:
    lab = stopped()
    path = lab.segment_path(1)
    lab.files._files[path][4200] ^= 1

    assert [(finding.severity, finding.path) for finding in verify(lab)] == [("damage", path)]

    lab.files._files[path][4200] ^= 1
    lab.start()
    lab.write(lab.append(4, 6, 3, size=2000), durable=False)
    end = lab.storage._wal.end & 0xFFFF_FFFF
    torn = Lab(memory=copy_of(lab.files))
    torn.files._files[path][end - 4000 : end - 3900] = bytes(100)
    before = copy_of(torn.files)._files

    found = verify(torn)

    assert [finding.severity for finding in found] == ["torn"]
    assert "2 records of unfinished writes" in found[0].message
    assert torn.files._files == before


def test_damaged_entry_covered_by_snapshot_is_reported_as_healed() -> None:
    lab = stopped()
    with Inspection(lab.path, files=lab.files) as inspection:
        covered, needed = [each for each in inspection.records() if each.type == "frame" and each.index in (2, 3)]
    for record in (covered, needed):
        payload = int(record.position.partition(":")[2]) + record.bytes - 9
        lab.files._files[lab.segment_path(1)][payload] ^= 1

    found = verify(lab)

    assert [finding.severity for finding in found] == ["healed", "damage"]
    assert found[0].message.endswith("entry 2 of group 1 isn't needed: the snapshot up to 3:2 is intact")
    assert found[1].message.endswith("entry 3 of group 1 is damaged: the node fetches it from the other members")


def test_groups_are_readable_unless_a_damaged_entry_follows_the_snapshot() -> None:
    lab = stopped()
    segment = lab.files._files[lab.segment_path(1)]
    with Inspection(lab.path, files=lab.files) as inspection:
        frames = [each for each in inspection.records() if each.type == "frame"]
        _, covered, needed = (int(each.position.partition(":")[2]) + each.bytes - 9 for each in frames)

        segment[covered] ^= 1
        assert inspection.groups()[1].damaged == (2,)

        segment[needed] ^= 1
        with pytest.raises(CorruptRecord, match="entry 3 of group 1"):
            inspection.groups()


def test_verify_reports_a_missing_snapshot() -> None:
    lab = stopped()
    lab.files.unlink(snapshot := f"{lab.path}/snapshots/1-3-2.snap")

    assert [(finding.severity, finding.path) for finding in verify(lab)] == [("damage", snapshot)]


def test_verify_reports_a_missing_first_segment_that_leaves_no_gap() -> None:
    lab = stopped()
    lab.start()
    lab.storage.retire_segments()
    lab.storage.close()
    lab.files.unlink(lab.segment_path(1))

    assert [(finding.severity, finding.path) for finding in verify(lab)] == [("damage", lab.segment_path(1))]


def test_verify_reports_every_damaged_file() -> None:
    lab = stopped()
    snapshot = f"{lab.path}/snapshots/1-3-2.snap"
    lab.files._files[snapshot][-40] ^= 1
    lab.files.unlink(lab.segment_path(1))

    found = verify(lab)

    assert {finding.path for finding in found} == {snapshot, lab.segment_path(1)}
    assert all(finding.severity == "damage" for finding in found)


def test_corrupt_or_missing_identity_is_an_error() -> None:
    lab = stopped()
    lab.files._files[f"{lab.path}/identity"][3] ^= 1
    with pytest.raises(CorruptRecord, match="identity"):
        verify(lab)

    lab.files.unlink(f"{lab.path}/identity")
    with pytest.raises(StorageError, match="isn't the data directory of a node"):
        verify(lab)


def test_directory_without_lock_file_can_be_inspected() -> None:
    lab = stopped()
    lab.files.unlink(f"{lab.path}/lock")

    assert verify(lab) == []
    assert f"{lab.path}/lock" not in lab.files._files


def verify(lab: Lab) -> list[Finding]:
    with Inspection(lab.path, files=lab.files) as inspection:
        return inspection.verify()


def test_verify_reports_offset_of_unreadable_block(monkeypatch: pytest.MonkeyPatch) -> None:
    lab = stopped()
    pread = lab.files.pread

    def reading(handle: int, size: int, offset: int) -> bytes:
        if offset <= 8192 < offset + size and size > 1000:
            raise OSError(5, "Input/output error")
        return pread(handle, size, offset)

    monkeypatch.setattr(lab.files, "pread", reading)

    with Inspection(lab.path, files=lab.files) as inspection:
        (finding,) = [each for each in inspection.verify() if each.path.endswith(".wal")]

    assert finding.offset == 8192
    assert "expected bytes that can be read" in finding.message
