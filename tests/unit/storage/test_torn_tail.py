"""Tests of torn writes: recovery permanently truncates an unfinished last write, whatever follows it on disk."""

from collections.abc import Callable
from random import Random

import pytest

from aegis_replication.log import NOTHING, HardState, RecoveredGroup
from aegis_replication.storage import records, recovery, wal_opening
from aegis_replication.storage.memory import MemoryFiles
from aegis_replication.storage.segments import SegmentFiles
from tests.support import variants
from tests.support.storage_lab import Lab, copy_of, forgotten


def nothing_behind(lab: Lab) -> None:
    """Leave the zeros with which a segment is filled."""


def garbage_behind(lab: Lab) -> None:
    end = lab.storage._wal.end
    lab.overwrite(lab.segment_path(end >> 32), end & 0xFFFF_FFFF, Random(7).randbytes(2000))


def earlier_life_behind(lab: Lab) -> None:
    """Make the log continue in a recycled segment that is full of stale records."""
    lab.write(lab.append(1, 100, group=9))
    first = 100
    while lab.storage._wal.current.id < 4 or lab.storage._wal.end & 0xFFFF_FFFF > 20_000:
        lab.write(lab.append(first, first + 20, group=9))
        lab.write(forgotten(lab, first + 19, group=9))
        lab.maintain()
        first += 20
    end = lab.storage._wal.end
    left_over = lab.read(lab.segment_path(end >> 32))[end & 0xFFFF_FFFF :]
    assert left_over.count(b"9:1:") > 100, "the segment wasn't used before"


@variants.quick("earlier_life_behind")
@pytest.mark.parametrize("behind", [nothing_behind, garbage_behind, earlier_life_behind])
def test_torn_write_keeps_its_complete_records(behind: Callable[[Lab], None]) -> None:
    lab = Lab(memory=MemoryFiles())
    lab.start()
    behind(lab)
    lab.write(lab.vote(3, "n2"), lab.append(1, 4, term=3))
    before, start = copy_of(lab.files), lab.storage._wal.end
    lab.write(lab.vote(4, "n1"), lab.append(4, 6, term=4))
    path, end = lab.segment_path(start >> 32), lab.storage._wal.end & 0xFFFF_FFFF
    written = lab.read(path)
    after_vote = (start & 0xFFFF_FFFF) + records.record_bytes(len(records.encode_body([1, 4, "n1"])))
    ends = [after_vote, (after_vote + end) // 2, end]  # both entries are equally long

    for after in range(start & 0xFFFF_FFFF, end):
        torn = copy_of(before)
        torn._files[path][:after] = written[:after]
        whole = sum(torn._files[path][:at] == written[:at] for at in ends)
        node = Lab(memory=torn)
        found = node.start()[1]

        state = HardState(4, "n1") if whole else HardState(3, "n2")
        entries = [*node.entries(1, 4, 3), *node.entries(4, 4 + max(whole - 1, 0), 4)]
        assert found == RecoveredGroup(state, NOTHING, entries), f"torn at {after}"

        node.write(node.append(len(entries) + 1, len(entries) + 3, 5))
        entries += node.entries(len(entries) + 1, len(entries) + 3, 5)
        assert node.restart()[1].entries == entries, f"torn at {after}, then written to"


def test_valid_records_after_unflushed_gap_are_not_corruption(lab: Lab) -> None:
    """Unflushed writes reach the disk in any order, so a valid record after a gap proves nothing."""
    assert lose_the_middle(lab) == list(lab.entries(1, 3))


def lose_the_middle(lab: Lab) -> list[object]:
    """Acknowledge entries 1 and 2, write 3 to 5 without a flush, and lose entry 3. Return the recovered entries."""
    lab.start()
    lab.write(lab.append(1, 3))
    lost_at = lab.storage._wal.end
    lab.write(lab.append(3, 4, size=1000), durable=False)
    lab.write(lab.append(4, 6, size=1000), durable=False)
    lab.disk.kill()
    lab.overwrite(lab.segment_path(lost_at >> 32), lost_at & 0xFFFF_FFFF, bytes(512))
    return list(lab.start()[1].entries)


def test_mutant_that_ignores_flush_positions_reports_false_corruption(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recovery, "proof_of_flush", lambda end, leftovers: leftovers[0] if leftovers else None)

    with pytest.raises(Exception, match="damaged"):
        lose_the_middle(lab)


def cut_and_write_the_same_again(lab: Lab) -> HardState:
    """Lose the first record of an unfinished batch and keep its second, a vote. Then write the first again."""
    lose = lab.append(3, 4, size=1000)
    lab.start()
    lab.write(lab.append(1, 3))
    lost_at = lab.storage._wal.end
    lab.write(lose, lab.vote(7, "n3"), durable=False)
    lab.disk.kill()
    lab.overwrite(lab.segment_path(lost_at >> 32), lost_at & 0xFFFF_FFFF, bytes(512))
    lab.start()
    lab.write(lose)  # a leader sends the same entry again: byte for byte the record that was lost
    lab.disk.kill()
    return lab.start()[1].hard_state


def test_truncated_records_never_reappear(lab: Lab) -> None:
    assert cut_and_write_the_same_again(lab) == HardState()


def tear_two_votes(lab: Lab, cut: int) -> HardState:
    """Lose the first `cut` bytes of a vote, restart, and keep only those bytes of another vote."""
    lab.start()
    lab.write(lab.append(1, 3))
    path, start = lab.segment_path(1), records.offset_of(lab.storage._wal.end)
    lab.write(lab.vote(5, "n1"), durable=False)
    lab.disk.kill()
    lab.overwrite(path, start, bytes(cut))
    assert lab.start()[1].hard_state == HardState()
    lab.disk.cut_power("unsynced")
    lab.start()
    rest = lab.read(path)[start + cut : start + 512]
    lab.write(lab.vote(5, "n2"), durable=False)
    lab.disk.kill()
    lab.overwrite(path, start + cut, rest)
    return lab.start()[1].hard_state


@pytest.mark.parametrize("cut", [16, 32])
def test_second_torn_write_does_not_complete_the_first(lab: Lab, cut: int) -> None:
    assert tear_two_votes(lab, cut) == HardState()


def test_mutant_that_keeps_a_torn_header_resurrects_its_record(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wal_opening, "_erase_torn_header", lambda files, segments, chain: None)

    assert tear_two_votes(lab, 16) == HardState(5, "n1")


def test_log_in_a_recycled_segment_opens_on_a_full_copy_on_write_disk(lab: Lab) -> None:
    lab.start()
    earlier_life_behind(lab)
    lab.write(lab.vote(3, "n2"))
    lab.disk.kill()
    lab.disk.full = lab.disk.full_in_place = True

    assert lab.start()[1].hard_state == HardState(3, "n2")
    assert lab.disk.faults["disk_full"]


def test_mutant_that_skips_truncation_resurrects_old_records(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wal_opening, "cut_unfinished_write", lambda files, segments, chain: None)

    assert cut_and_write_the_same_again(lab) == HardState(7, "n3"), "the mutant shows no difference"


@pytest.mark.long
def test_torn_write_across_segment_boundary_is_truncated() -> None:
    for seed in range(30):
        lab = Lab(seed)
        lab.start()
        lab.write(lab.append(1, 100, size=400))
        lab.write(lab.append(100, 130, size=400), durable=False)  # passes the end of segment 1
        assert lab.storage._wal.current.id == 2
        lab.lose_power("some")

        found = lab.start()[1].entries
        assert found[:99] == list(lab.entries(1, 100, size=400))
        assert found == list(lab.entries(1, len(found) + 1, size=400))
        lab.write(lab.append(len(found) + 1, 140, term=2, size=400))
        assert lab.restart()[1].entries == [*found, *lab.entries(len(found) + 1, 140, 2, size=400)], f"seed {seed}"


def test_entries_recovered_from_page_cache_survive_power_loss(lab: Lab) -> None:
    """After a kill, the log is read from the page cache. It must be on disk before the node acknowledges it."""
    lab.start()
    lab.write(lab.append(1, 10), durable=False)
    lab.disk.kill()

    promised = lab.start()[1].entries
    lab.lose_power("unsynced")

    assert lab.start()[1].entries == promised


def test_mutant_that_skips_flush_after_recovery_loses_entries(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    lab.start()
    lab.write(lab.append(1, 10), durable=False)
    lab.disk.kill()
    load = SegmentFiles.load
    monkeypatch.setattr(SegmentFiles, "load", lambda self, segment, read_only: load(self, segment, read_only=True))

    promised = lab.start()[1].entries
    lab.lose_power("unsynced")

    assert promised
    assert lab.start() == {}, "the mutant shows no difference"


def test_chained_checksum_rejects_record_after_substituted_predecessor() -> None:
    """Replacing a record with another of the same length invalidates the records after it."""
    assert splice_two_lives() == [1, 2]


def splice_two_lives() -> list[int]:
    """Put a record of one log between two records of another with the same prefix. Return the recovered entries."""
    images = []
    for term in (1, 2):
        lab = Lab(memory=MemoryFiles())
        lab.start()
        lab.write(lab.append(1, 2), durable=False)
        start = lab.storage._wal.end & 0xFFFF_FFFF
        lab.write(lab.append(2, 3, term), durable=False)
        after = lab.storage._wal.end & 0xFFFF_FFFF
        lab.write(lab.append(3, 4, term), durable=False)
        images.append(lab)
    one, other = images
    one.files._files[one.segment_path(1)][start:after] = other.read(other.segment_path(1))[start:after]
    node = Lab(memory=copy_of(one.files))
    return [entry.index for entry in node.start()[1].entries]


def test_mutant_without_chained_checksum_accepts_spliced_log(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recovery, "follows", lambda header, previous: True)

    assert splice_two_lives() == [1, 2, 3], "the mutant shows no difference"


def test_recovery_fails_when_next_segment_is_missing(lab: Lab) -> None:
    lab.start()
    lab.write(lab.append(1, 200, size=400))
    lab.storage.close()
    lab.disk.unlink(lab.segment_path(2))

    with pytest.raises(Exception, match=r"0000000002\.wal.*no such file"):
        lab.start()
