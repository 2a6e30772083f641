"""Tests of the flush note, which reveals damage to the log's last page."""

from pathlib import Path
from random import Random

import pytest

from aegis_replication.errors import CorruptRecord
from tests.support.storage_lab import Lab

GOLDEN = Path(__file__).parents[2] / "golden" / "flush-note-1"
END = 4096 + 3 * 192  # of the fixture's entries


@pytest.fixture
def lab() -> Lab:
    lab = Lab()
    lab.start()
    lab.write(lab.append(1, 4))
    return lab


def assert_lost_page_is_refused(lab: Lab) -> None:
    lab.overwrite(lab.segment_path(1), 4096, bytes(4096))
    with pytest.raises(CorruptRecord, match="a flush note shows"):
        lab.start()


def test_note_has_the_golden_bytes(lab: Lab) -> None:
    lab.storage.close()

    assert lab.read(lab.segment_path(1))[512:524] == GOLDEN.read_bytes()


def test_clean_stop_leaves_a_durable_note(lab: Lab) -> None:
    lab.storage.close()
    lab.lose_power()

    assert_lost_page_is_refused(lab)


def test_stop_during_a_background_flush_leaves_a_note(lab: Lab) -> None:
    lab.write(lab.append(4, 5), durable=False)
    lab.storage.begin_flush()
    lab.storage.close()

    assert_lost_page_is_refused(lab)


def test_marked_log_without_a_note_gets_one(lab: Lab) -> None:
    lab.storage.close()
    lab.overwrite(lab.segment_path(1), 512, bytes(12))
    lab.start()
    lab.storage.close()

    assert_lost_page_is_refused(lab)


def test_identifiable_last_entry_awaits_repair(lab: Lab) -> None:
    lab.storage.close()
    lab.overwrite(lab.segment_path(1), END - 50, bytes(500))

    assert lab.start()[1].damaged == (3,)


def test_loss_of_only_the_mark_is_harmless(lab: Lab) -> None:
    lab.restart()
    lab.storage.close()
    lab.overwrite(lab.segment_path(1), END, bytes(500))

    assert lab.start()[1].entries == list(lab.entries(1, 4))


@pytest.mark.parametrize("segment_bytes", [64 * 1024, 128 * 1024])
@pytest.mark.parametrize("after", [5, 400], ids=["same-segment", "next-segment"])
def test_torn_note_loses_nothing(lab: Lab, segment_bytes: int, after: int) -> None:
    lab.write(lab.append(4, after), durable=False)
    lab.storage.write_flush_note(durable=False)
    assert lab.disk.tear_flush_notes(Random(0))
    lab.lose_power()
    lab.segment_bytes = segment_bytes

    assert lab.start()[1].entries == list(lab.entries(1, 4))
