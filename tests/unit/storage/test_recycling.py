"""Tests of segment recycling: the log stays small and loses no live record."""

import pytest

from aegis_replication.errors import CorruptRecord, DiskFailed
from aegis_replication.log import EntryId, HardState, LogWrite
from aegis_replication.storage import records
from aegis_replication.storage.live import LiveRecords
from aegis_replication.storage.recycling import Recycler
from aegis_replication.storage.segments import FILL_STEP_BYTES
from tests.support.storage_lab import Lab, forgotten

MIB = 1024 * 1024


def test_idle_groups_vote_and_entries_survive_recycling(lab: Lab) -> None:
    keep_one_group_quiet(lab)

    found = lab.restart()[5]

    assert found.hard_state == HardState(9, "n3")
    assert found.entries == list(lab.entries(1, 4, term=8, group=5))


def keep_one_group_quiet(lab: Lab) -> None:
    """Let group 5 vote and write three entries, then group 1 alone write through many segments."""
    lab.start()
    lab.write(lab.append(1, 4, term=8, group=5), lab.vote(9, "n3", group=5))
    for first in range(1, 1500, 10):
        lab.write(lab.append(first, first + 10, size=300))
        if first % 50 == 1:
            lab.write(forgotten(lab, first + 9))
        lab.maintain()
    assert lab.storage._wal.segment_ids[0] > 1, "the first segment is still there"


def test_mutant_that_skips_relocating_the_vote_loses_it(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    def forget(self: Recycler, oldest: int, group: int, of: object) -> int:
        self._wal.live._subtract_bytes(*of.hard_place)  # type: ignore[attr-defined]
        of.hard_place = (0, 0)  # type: ignore[attr-defined]
        return 0

    monkeypatch.setattr(Recycler, "_rewrite_hard_state", forget)
    keep_one_group_quiet(lab)

    assert lab.restart()[5].hard_state == HardState(), "the mutant shows no difference"


@pytest.mark.long
def test_relocated_entries_are_recovered_in_index_order(lab: Lab) -> None:
    """Relocation puts entries 1 to 3 after entries 4 to 9 in the log. Recovery restores their order."""
    lab.start()
    lab.write(lab.append(1, 4, group=5))
    expected = list(lab.entries(1, 4, group=5))
    for first in range(1, 1500, 10):
        lab.write(lab.append(first, first + 10, size=300))
        lab.write(forgotten(lab, first + 9))
        lab.maintain()
        if first in (201, 501, 801):
            lab.write(lab.append(len(expected) + 1, len(expected) + 3, term=first, group=5))
            expected += lab.entries(len(expected) + 1, len(expected) + 3, first, 5)
        if first == 1001:  # a later leader's entries take the place of some of them
            del expected[4:]
            lab.write(lab.append(5, 7, term=first, group=5))
            expected += lab.entries(5, 7, first, 5)

    assert lab.restart()[5].entries == expected


@pytest.mark.long
def test_relocated_log_start_record_does_not_discard_later_entries(lab: Lab) -> None:
    lab.start()
    lab.write(lab.vote(6, group=5), lab.append(1, 9, term=2, group=5))
    meta = lab.save(20, 6, 5)
    lab.write(LogWrite(5, 2, entries=lab.entries(21, 24, 6, 5), snapshot=meta, reset=True))
    for first in range(1, 1500, 10):
        lab.write(lab.append(first, first + 10, size=300))
        lab.write(forgotten(lab, first + 9))
        lab.maintain()
    assert lab.storage._wal.segment_ids[0] > 1

    found = lab.restart()[5]

    assert (found.hard_state, found.base, found.snapshot) == (HardState(6), EntryId(6, 20), meta)
    assert found.entries == list(lab.entries(21, 24, 6, 5))


@pytest.mark.long
def test_log_stays_small_with_many_idle_groups() -> None:
    lab = Lab(segment_bytes=MIB)
    lab.start()
    for group in range(1000):
        lab.write(lab.vote(2, f"n{group % 3}", group), lab.append(1, 3, 2, group, size=600))
    last = dict.fromkeys(range(10), 2)
    most = 0
    for round_ in range(400):
        for group in range(10):
            first = last[group] + 1
            lab.write(lab.append(first, first + 2, 2, group, size=4000), durable=False)
            last[group] += 2
        lab.storage.flush()
        if round_ % 20 == 19:
            for group in range(10):
                lab.write(forgotten(lab, last[group], group, term=2))
        for _ in range(20):
            lab.storage.maintain()
        stats = lab.storage.stats()
        log_bytes = stats.segments * MIB
        assert log_bytes <= 2 * lab.storage._wal.live.total_bytes + 4 * MIB, f"round {round_}: {stats}"
        most = max(most, stats.segments)
    assert most < 16, f"{most} segments for {lab.storage._wal.live.total_bytes} needed bytes"

    found = lab.restart()

    assert len(found) == 1000
    for group in range(10, 1000):
        assert found[group].hard_state == HardState(2, f"n{group % 3}")
        assert found[group].entries == list(lab.entries(1, 3, 2, group, size=600))


@pytest.mark.long
def test_segments_are_preallocated_and_reused(lab: Lab) -> None:
    lab.start()
    lab.maintain()
    assert lab.disk.list(lab.log) == ["0000000001.wal", "0000000002.wal", "reserve"]

    for first in range(1, 2000, 10):
        lab.write(lab.append(first, first + 10, size=300))
        lab.write(forgotten(lab, first + 9))
        lab.maintain()

    names = lab.disk.list(lab.log)
    assert 4 <= len(names) <= 5, names
    assert lab.storage._wal.current.id > 8


def test_writes_create_segments_without_waiting_for_maintenance(lab: Lab) -> None:
    lab.start()

    lab.write(lab.append(1, 1000, size=300))

    assert lab.storage._wal.current.id > 4
    assert lab.restart()[1].entries == list(lab.entries(1, 1000, size=300))


def test_recycling_fails_on_corrupt_live_record(lab: Lab) -> None:
    lab.start()
    lab.write(lab.append(1, 4, term=8, group=5))
    lab.disk.flip(lab.segment_path(1), 4096 + 100)

    with pytest.raises(
        DiskFailed, match=r"0000000001\.wal: damaged at byte 4096.*entry 1 of group 5.*restart this node"
    ):
        write_through_segments(lab)


def write_through_segments(lab: Lab) -> None:
    for first in range(1, 1500, 10):
        lab.write(lab.append(first, first + 10, size=300))
        lab.write(forgotten(lab, first + 9))
        lab.maintain()


def test_stale_record_in_recycled_segment_is_ignored() -> None:
    seed, frame = 5, Lab.entry(1).frame
    header, _ = records.pack_header(seed, records.position_of(3, 4096), 1, 0, 0, 0, frame, 1)
    data = bytes(4096) + header + frame + bytes(100)

    assert records.read_header(seed, 3, data, 4096) is not None
    assert records.read_header(seed, 7, data, 4096) is None
    assert records.read_header(seed, 3, bytes(16) + data, 4112) is None
    assert records.later_headers(seed, 7, data, 0) == []


def test_mutant_without_position_check_accepts_stale_record(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(records, "is_in_place", lambda *places: True)

    with pytest.raises(AssertionError):
        test_stale_record_in_recycled_segment_is_ignored()


def test_live_record_accounting_matches_after_restart(lab: Lab) -> None:
    """The table of needed records equals the one that a restart makes from the log."""
    lab.start()
    for first in range(1, 800, 10):
        group = first % 3
        last = lab.storage._wal.live.of(group).last_index
        start = max(last - first % 4, lab.storage._wal.live.of(group).base.index) + 1
        lab.write(lab.vote(first, "n1", group), lab.append(start, start + 10, first, group, size=250))
        if first % 70 == 1:
            lab.write(forgotten(lab, start + 4, group, term=first))
        lab.maintain()
        live = lab.storage._wal.live
        assert sum(live.bytes_by_segment.values()) == live.total_bytes
        assert live.total_bytes == needed_bytes(live), f"after {first}"

    before = lab.storage._wal.live
    lab.restart()

    after = lab.storage._wal.live
    assert (after.total_bytes, after.bytes_by_segment) == (before.total_bytes, before.bytes_by_segment)
    for group, of in before.groups.items():
        assert (of.places, of.terms, of.base) == (after.of(group).places, after.of(group).terms, after.of(group).base)


def needed_bytes(live: LiveRecords) -> int:
    return sum(of.hard_place[1] + of.base_place[1] + sum(of.entry_sizes) for of in live.groups.values())


def test_next_segment_is_preallocated_incrementally() -> None:
    lab = Lab(segment_bytes=4 * FILL_STEP_BYTES)
    lab.start()
    wal = lab.storage._wal
    filled = []

    for first in range(1, 460, 10):
        lab.write(lab.append(first, first + 10, size=2_000))
        lab.maintain()
        filled.append((wal.used_bytes, wal.segments.filled_bytes, len(wal.preallocation.ready)))

    early = [size for used, size, _ in filled if used < FILL_STEP_BYTES // 2]
    assert early
    assert max(early) <= 2 * FILL_STEP_BYTES
    assert filled[-1][2] == 1, f"no segment is ready when the current one is nearly full: {filled[-1]}"


def test_next_segment_is_not_zero_filled_on_slow_disk() -> None:
    lab = Lab(segment_bytes=4 * FILL_STEP_BYTES)
    lab.start()
    lab.storage.flushes.mode = "aside"
    wal = lab.storage._wal
    filled = set()

    for first in range(1, 460, 10):
        lab.write(lab.append(first, first + 10, size=2_000))
        lab.maintain()
        filled.add(wal.segments.filled_bytes)

    assert filled == {0}
    assert len(wal.preallocation.ready) == 1


def test_no_segment_is_freed_during_background_flush(lab: Lab) -> None:
    """If that flush fails, the relocated records aren't durable, and no other flush reports the error."""
    lab.start()
    for first in range(1, 200, 10):
        lab.write(lab.append(first, first + 10, size=300))
    lab.write(forgotten(lab, 190))
    lab.write(lab.append(201, 202), durable=False)
    oldest = lab.storage._wal.segment_ids[0]
    _, position = lab.storage.begin_flush()

    for _ in range(100):
        lab.storage.maintain()
    meanwhile = lab.storage._wal.segment_ids[0]
    lab.storage.end_flush(position)
    lab.maintain()

    assert meanwhile == oldest
    assert lab.storage._wal.segment_ids[0] > oldest


def test_log_needs_no_further_mark_after_a_segment_is_freed(lab: Lab) -> None:
    lab.start()
    lab.write(lab.append(1, 11, size=10_000))
    lab.write(forgotten(lab, 10))
    lab.maintain()
    end = lab.storage._wal.end

    lab.storage.mark()

    assert lab.storage._wal.end == end


def test_entries_compacted_during_their_relocation_stay_compacted(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aegis_replication.storage.recycling._CARRY_FORWARD_STEP_BYTES", 1)
    lab.start()
    lab.write(lab.append(1, 21, group=5), lab.append(1, 61, size=10_000))
    lab.write(forgotten(lab, 60))
    end = lab.storage._wal.end
    while lab.storage._wal.end == end:  # until the first entry is relocated
        assert lab.storage.maintain()

    lab.write(forgotten(lab, 19, group=5))
    lab.maintain()

    assert lab.restart()[5].entries == [lab.entry(20, group=5)]


def test_log_that_lost_an_entry_in_recycling_is_refused(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    rewrite = Recycler._rewrite_entry

    def skip_second(self, handle, oldest, group, of, index):
        if (group, index) != (5, 2):
            return rewrite(self, handle, oldest, group, of, index)
        self._wal.live._subtract_bytes(of.places[1], of.entry_sizes[1])
        of.places[1] = 0
        return 0

    monkeypatch.setattr(Recycler, "_rewrite_entry", skip_second)
    keep_one_group_quiet(lab)

    with pytest.raises(CorruptRecord, match="entry 2 of group 5"):
        lab.restart()
