"""Tests of log repair: a corrupt byte or block is repaired, attributed to an entry or reported, but never accepted."""

from collections.abc import Callable, Iterator
from itertools import combinations
from random import Random
from zlib import crc32

import pytest

from aegis_replication.errors import CorruptRecord, StorageError
from aegis_replication.log import Kind, LogWrite, RecoveredGroup
from aegis_replication.simulation.mutants.mutant import instead
from aegis_replication.storage import repair
from aegis_replication.storage.inspection import DAMAGE, HEALED, Inspection
from aegis_replication.storage.memory import MemoryFiles
from aegis_replication.storage.records import COVERED_BYTES, FIELDS_BYTES
from aegis_replication.storage.recovery import Chain
from tests.support.storage_lab import Lab, copy_of, forgotten
from tests.support.variants import long


def small_log() -> tuple[Lab, dict[int, RecoveredGroup], int]:
    """Return a stopped node, what its log holds, and the offset up to which a mark covers the log."""
    lab = Lab(memory=MemoryFiles())
    lab.start()
    configuration = lab.entry(1, kind=Kind.CONFIGURATION, size=30)
    lab.write(lab.vote(1, "n1"), LogWrite(1, 1, entries=(configuration,)))
    lab.write(lab.append(2, 4, size=20))
    lab.write(lab.vote(3, "n2"), lab.append(3, 6, term=3, size=50), lab.vote(2, "n1", group=2))
    lab.write(lab.append(1, 3, term=2, group=2, size=7))
    lab.write(forgotten(lab, 2, term=1))
    lab.write(lab.append(6, 8, term=3, size=90))
    lab.storage.mark()
    end = lab.storage._wal.end & 0xFFFF_FFFF
    lab.write(lab.append(8, 9, term=3, size=30))  # covered by nothing: damage of it is like a torn write
    lab.disk.kill()
    truth = Lab(memory=copy_of(lab.files)).start()
    return lab, truth, end


def damaged_copies(lab: Lab, end: int, changes: Callable[[], int]) -> Iterator[tuple[MemoryFiles, str]]:
    """Yield a copy of the log for every third byte, with that byte changed, and a description of the change."""
    path = lab.segment_path(1)
    for at in range(4096, end, 3):
        change, copy = changes(), copy_of(lab.files)
        copy._files[path][at] ^= change
        yield copy, f"byte {at} by {change:02x}"


def start(files: MemoryFiles) -> tuple[dict[int, RecoveredGroup], str]:
    """Start a node, and return the recovered groups or the error that prevents the start."""
    try:
        return Lab(memory=files).start(), ""
    except StorageError as error:
        return {}, str(error)


def is_true(found: dict[int, RecoveredGroup], truth: dict[int, RecoveredGroup]) -> bool:
    """Return whether all entries are present, and each changed one is marked damaged, with its term and index."""
    for group, right in truth.items():
        has = found.get(group)
        if has is None or (has.hard_state, has.base, has.snapshot) != (right.hard_state, right.base, right.snapshot):
            return False
        if [entry.id for entry in has.entries] != [entry.id for entry in right.entries]:
            return False
        pairs = zip(has.entries, right.entries, strict=True)
        if not all(one == two or (one.index in has.damaged and one.frame[:44] == two.frame[:44]) for one, two in pairs):
            return False
    return True


@pytest.mark.long
@pytest.mark.parametrize("what", ["bit", "byte"])
def test_corrupt_byte_is_repaired_marked_damaged_or_reported(what: str) -> None:
    lab, truth, end = small_log()
    random = Random(3)
    put_right = known = refused = 0

    def change() -> int:
        return 1 << random.randrange(8) if what == "bit" else random.randrange(1, 256)

    for files, where in damaged_copies(lab, end, change):
        before = copy_of(files)._files
        found, why_not = start(files)
        if why_not:
            assert lab.segment_path(1) in why_not, where
            assert files._files == before, f"{where}: refused, and changed"
            refused += 1
            continue
        assert is_true(found, truth), where
        known += any(group.damaged for group in found.values())
        put_right += not any(group.damaged for group in found.values())

    # Refused: what no header covers of the base's or the configuration's body; several bits of what is no entry.
    tried = put_right + known + refused
    assert refused < tried / (20 if what == "bit" else 7), refused
    assert put_right > tried / (2 if what == "bit" else 4), put_right
    assert known > tried / 20, known


def cancelling_bits(size: int) -> list[int]:
    """Return four bits of `size` bytes that can be flipped without changing their CRC-32, or [] if there are none."""
    zeros = crc32(bytes(size))
    traces = []
    for bit in range(size * 8):
        changed = bytearray(size)
        changed[bit // 8] = 1 << bit % 8
        traces.append(crc32(changed) ^ zeros)
    seen: dict[int, tuple[int, int]] = {}
    for one, other in combinations(range(size * 8), 2):
        pair = seen.setdefault(traces[one] ^ traces[other], (one, other))
        if len({*pair, one, other}) == 4:
            return [*pair, one, other]
    return []


@pytest.mark.long
def test_three_bit_payload_error_is_not_miscorrected() -> None:
    """Flipping a fourth bit would give a valid checksum for a payload that was never written."""
    lab = Lab(memory=MemoryFiles())
    lab.start()
    entry = lab.entry(1, kind=Kind.CONTROL, size=600)
    lab.write(lab.vote(1, "n1"), LogWrite(1, 1, entries=(entry,)))
    lab.storage.mark()
    lab.disk.kill()
    payload = lab.read(lab.segment_path(1)).index(entry.payload)
    three = cancelling_bits(600)[:3]
    for bit in three:
        lab.files._files[lab.segment_path(1)][payload + bit // 8] ^= 1 << bit % 8

    found = lab.start()[1]

    assert len(three) == 3
    assert found.damaged == (1,), "a guess was believed"


def test_corrupt_configuration_prevents_startup() -> None:
    """Without it, a node doesn't know whether read leases are on, and a leader relies on it to withhold its vote."""
    lab, _, _ = small_log()
    at = lab.read(lab.segment_path(1)).index(b"1:1:1;") + 10
    lab.files._files[lab.segment_path(1)][at] ^= 4
    before = copy_of(lab.files)._files

    with pytest.raises(CorruptRecord, match=r"expected a body with checksum \w+, the members as of entry 1:1 "):
        lab.start()

    assert lab.files._files == before


def test_guessed_frame_header_repair_is_not_persisted() -> None:
    """The guess only identifies the entry. Another member's copy must confirm it, also after the next start."""
    lab, truth, _ = small_log()
    at = lab.read(lab.segment_path(1)).index(b"1:3:7;") - 20  # in the frame's head
    lab.files._files[lab.segment_path(1)][at] ^= 0b111
    before = copy_of(lab.files)._files[lab.segment_path(1)]

    found = lab.start()

    assert found[1].damaged == (7,)
    assert is_true(found, truth)
    assert lab.read(lab.segment_path(1)) == before


def test_header_checksum_detects_all_four_bit_errors() -> None:
    """If flipping one bit makes a header's checksum valid, that bit was wrong, unless four or more were."""
    assert cancelling_bits(FIELDS_BYTES + COVERED_BYTES) == []


@pytest.mark.long
def test_repairs_are_persisted_to_disk() -> None:
    lab, truth, end = small_log()
    random = Random(8)
    path = lab.segment_path(1)

    for at in random.sample(range(4096, end), 60):
        files = copy_of(lab.files)
        files._files[path][at] ^= 1 << random.randrange(8)
        node = Lab(memory=files)
        found = node.start()
        node.storage.close()

        with Inspection(lab.path, files=files) as inspection:
            damage = sum(finding.severity == DAMAGE for finding in inspection.verify())
        assert damage == sum(len(group.damaged) for group in found.values()), f"byte {at}"
        assert is_true(found, truth)


@pytest.mark.long
@pytest.mark.parametrize("size", [16, *long(2, 40, 512)])
def test_corrupt_block_is_never_accepted_as_valid(size: int) -> None:
    lab, truth, end = small_log()
    random = Random(size)
    path = lab.segment_path(1)
    started = 0

    for at in range(4096, end - size, 13):
        files = copy_of(lab.files)
        files._files[path][at : at + size] = random.choice((bytes(size), random.randbytes(size)))
        found, why_not = start(files)
        if why_not:
            assert "damaged at byte" in why_not
            continue
        assert is_true(found, truth), f"{size} bytes at {at}"
        started += 1

    assert started or size == 512


def test_zeroed_record_header_is_reconstructed() -> None:
    lab, truth, _ = small_log()
    with Inspection(lab.path, files=lab.files) as inspection:
        frames = [int(each.position.split(":")[1]) for each in inspection.records() if each.type == "frame"]

    for offset in frames[:-1]:
        files = copy_of(lab.files)
        files._files[lab.segment_path(1)][offset : offset + 40] = bytes(40)

        found = Lab(memory=files).start()

        assert found == truth, f"record at {offset}"


def test_repaired_entry_survives_restart_and_is_reported_as_healed() -> None:
    lab, truth, _ = small_log()
    with Inspection(lab.path, files=lab.files) as inspection:
        view = next(each for each in inspection.records() if each.type == "frame" and each.index == 6)
    offset = int(view.position.split(":")[1])
    lab.files._files[lab.segment_path(1)][offset + 100 : offset + 110] = b"0123456789"
    with Inspection(lab.path, files=lab.files) as inspection:
        assert [(each.severity, each.offset) for each in inspection.verify()] == [(DAMAGE, offset)]
    found = lab.start()[1]
    assert found.damaged == (6,)

    whole = next(entry for entry in truth[1].entries if entry.index == 6)
    lab.write(LogWrite(1, 99, repairs=(whole,)))
    again = lab.restart()[1]

    assert again == truth[1]
    lab.storage.close()
    with Inspection(lab.path, files=lab.files) as inspection:
        assert [(each.severity, each.offset) for each in inspection.verify()] == [(HEALED, offset)]


def test_segment_with_damaged_entry_is_kept_until_repair() -> None:
    lab = Lab(memory=MemoryFiles(), segment_bytes=16 * 1024)
    lab.start()
    lab.write(lab.vote(1, "n1"), lab.append(1, 3, size=200))
    lab.storage.mark()
    lab.storage.close()
    at = lab.read(lab.segment_path(1)).index(b"1:1:2;") + 20
    lab.files._files[lab.segment_path(1)][at : at + 4] = b"\0\0\0\0"
    right = lab.entry(2, size=200)
    assert lab.start()[1].damaged == (2,)

    for first in range(3, 203, 20):
        lab.write(lab.append(first, first + 20, group=2) if first > 3 else lab.append(1, 23, group=2))
        lab.maintain()
    kept = 1 in lab.storage._wal.segment_ids
    lab.write(LogWrite(1, 9, repairs=(right,)))
    again = lab.restart()[1]

    assert kept
    assert again.damaged == ()
    assert again.entries[1] == right


def test_mutant_that_trusts_unconfirmed_repair_recovers_wrong_data(monkeypatch: pytest.MonkeyPatch) -> None:
    lab, truth, _ = small_log()
    at = lab.read(lab.segment_path(1)).index(b"1:3:7;") - 44
    for field in (8, 16):  # of the frame, its term and its index
        lab.files._files[lab.segment_path(1)][at + field] ^= 1
    original = repair._matching_header

    def believe(seed: int, fields: bytes, body: bytearray, raw_bytes: int, checksum: int) -> object:
        return original(seed, fields, body, raw_bytes, crc32(body[:44], crc32(fields, seed)))

    _, why_not = start(copy_of(lab.files))
    monkeypatch.setattr(repair, "_matching_header", believe)
    found, _ = start(lab.files)

    assert "damaged at byte" in why_not
    assert not is_true(found, truth), "the mutant shows no difference"


@pytest.mark.long
def test_corrupt_log_is_rejected_when_repair_is_disabled(monkeypatch: pytest.MonkeyPatch) -> None:
    lab, _, end = small_log()
    with instead(Chain, "_reconstruct_record", lambda *arguments: None).applied():
        for files, what in list(damaged_copies(lab, end, lambda: 4))[::17]:
            with pytest.raises(StorageError, match="damaged at byte"):
                Lab(memory=files).start()
            assert what
