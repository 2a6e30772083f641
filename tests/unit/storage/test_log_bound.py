"""The log stays within its bound under a load that never pauses, with inline and with background flushes."""

import pytest

from aegis_replication._base.ids import OWN_GROUP
from aegis_replication.log import HardState
from aegis_replication.simulation.checkers.process import LogSizeChecker
from aegis_replication.storage.flush_policy import FlushMode
from aegis_replication.storage.memory import MemoryFiles
from aegis_replication.storage.records import offset_of, segment_of
from aegis_replication.storage.segments import FILL_STEP_BYTES
from tests.support import variants
from tests.support.storage_lab import Lab, forgotten

IDLE = 5
ENTRY_BYTES = 8000


class Load:
    """A busy group beside an idle one. With background flushes, a flush is running at each step of maintenance."""

    def __init__(self, lab: Lab, mode: FlushMode, *, idle_entries: int = 3, group: int = 1) -> None:
        self.lab, self.group, self.is_inline, self.last = lab, group, mode == "inline", 0
        lab.start()
        lab.storage.flushes.mode = mode
        self.wal = lab.storage._wal
        self.idle = lab.append(1, idle_entries + 1, group=IDLE, size=ENTRY_BYTES)
        lab.write(lab.vote(9, "n3", IDLE), self.idle)
        self.flush = lab.storage.begin_flush()

    def turn(self, entries: int) -> None:
        """End the running flush, write entries and compact them, begin a flush, and take one step of maintenance."""
        lab, (handles, position) = self.lab, self.flush
        for handle in handles:
            lab.files.sync(handle)
        lab.storage.end_flush(position)
        first, self.last = self.last + 1, self.last + entries
        appended = lab.append(first, self.last + 1, group=self.group, size=ENTRY_BYTES)
        lab.write(appended, forgotten(lab, self.last, self.group), durable=self.is_inline)
        if not self.is_inline:
            self.flush = lab.storage.begin_flush()
        lab.storage.maintain()

    def run_until_freed(self, segment: int) -> None:
        """Run turns until `segment` is freed."""
        while self.wal.segment_ids[0] <= segment:
            assert self.last < 500, f"segment {segment} is never freed"
            self.turn(1)


@variants.quick("1-3-2147483648-aside")
@pytest.mark.parametrize("mode", ["inline", "aside"])
@pytest.mark.parametrize(("entries", "idle_entries", "group"), [(20, 3, 1), (1, 3, OWN_GROUP), (5, 200, 1)])
def test_segment_recycling_keeps_log_bounded_under_load(
    mode: FlushMode, entries: int, idle_entries: int, group: int
) -> None:
    lab = Lab(memory=MemoryFiles())
    load = Load(lab, mode, idle_entries=idle_entries, group=group)
    checker = LogSizeChecker(lab.storage, lab.files)

    for _ in range(150):
        load.turn(entries)
        checker.check()

    assert load.wal.segment_ids[0] > 10
    assert lab.restart()[IDLE].entries == list(load.idle.entries)


@pytest.mark.long
def test_segment_preallocation_does_not_starve_recycling() -> None:
    lab = Lab(segment_bytes=8 * FILL_STEP_BYTES, memory=MemoryFiles())
    load = Load(lab, "inline", idle_entries=0)

    for _ in range(30):
        load.turn(2 * FILL_STEP_BYTES // ENTRY_BYTES)

        assert len(lab.files.list(lab.log)) <= 4


@variants.quick("4")
@pytest.mark.parametrize("seed", range(6))
def test_a_power_cut_after_a_segment_was_freed_under_load_loses_nothing(seed: int) -> None:
    lab = Lab(seed)
    load = Load(lab, "aside")
    load.run_until_freed(1 + seed)

    lab.lose_power("some" if seed % 2 else "unsynced")

    found = lab.start()[IDLE]
    assert (found.hard_state, found.entries) == (HardState(9, "n3"), list(load.idle.entries))


def test_corrupt_relocated_record_is_not_mistaken_for_torn_write(lab: Lab) -> None:
    load = Load(lab, "aside", idle_entries=1)
    load.run_until_freed(1)
    [place] = load.wal.live.of(IDLE).places

    lab.lose_power()
    lab.disk.flip(lab.segment_path(segment_of(place)), offset_of(place) + 1000)

    assert list(lab.start()[IDLE].damaged) == [1]
