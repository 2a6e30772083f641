"""Tests of receiving a snapshot: after a crash or a full disk, the transfer resumes or restarts."""

import errno
from typing import Any

import pytest
from msgspec.structs import replace

from aegis_replication.errors import DiskFailed, DiskFull
from aegis_replication.log import EntryId
from aegis_replication.simulation.disk import Losing, PowerCut
from aegis_replication.storage.files import Files
from aegis_replication.storage.memory import MemoryFiles
from tests.support import variants
from tests.support.snapshot_chunks import keep_received, resume_receiving
from tests.support.storage_lab import Lab

PIECES = [bytes([65 + count]) * 3_000 for count in range(20)]
CHUNK_BYTES = 2_500


def sent() -> bytes:
    source = Lab(memory=MemoryFiles())
    source.start()
    source.save(9, pieces=PIECES)
    return source.read(f"{source.path}/snapshots/1-1-9.snap")


def take(lab: Lab, data: bytes, wanted: int = 0, *, until: int = 1 << 30, flush: bool = False) -> int:
    """Receive the file's chunks in order, as a host does, and return the next expected offset."""
    snapshots = lab.storage.snapshots
    if snapshots.receiver.can_resume(1, lab.meta(9)):
        resume_receiving(snapshots, 1, lab.meta(9), len(data))
        wanted = snapshots.receiver.receive(1, lab.meta(9), 0, len(data), data[:1])
    while wanted < min(until, len(data)):
        wanted = snapshots.receiver.receive(1, lab.meta(9), wanted, len(data), data[wanted : wanted + CHUNK_BYTES])
        if flush:
            snapshots.receiver.flush(1)
    if wanted == len(data):
        keep_received(snapshots, 1)
    return wanted


def pieces_of(lab: Lab) -> list[bytes]:
    return list(lab.storage.snapshots.pieces(1, EntryId(1, 9)))


@pytest.mark.long
@pytest.mark.parametrize("losing", ["nothing", "some", "unsynced"])
def test_snapshot_transfer_completes_after_power_cut_at_any_point(losing: Losing) -> None:
    data = sent()
    resumed = 0
    for cut_at in range(1, 200):
        lab = Lab(cut_at)
        lab.start()
        lab.disk.cut_at = lab.disk.calls + cut_at
        try:
            take(lab, data, flush=True)
        except PowerCut:
            pass
        else:
            assert cut_at > 20, "no call was cut"
            assert resumed > 10, f"only {resumed} transfers went on where they were"
            return
        lab.lose_power(losing)

        found = lab.start()
        if 1 not in found:
            can_resume = lab.storage.snapshots.receiver.can_resume(1, lab.meta(9))
            assert take(lab, data) == len(data), f"cut in call {cut_at}"
            resumed += can_resume
        assert pieces_of(lab) == PIECES, f"cut in call {cut_at}"
    raise AssertionError("the snapshot is never whole")


def test_flushed_chunks_are_not_resent_after_power_cut() -> None:
    data = sent()
    lab = Lab()
    lab.start()
    got = take(lab, data, until=30_000, flush=True)
    lab.lose_power("unsynced")
    lab.start()

    resume_receiving(lab.storage.snapshots, 1, lab.meta(9), len(data))
    wanted = lab.storage.snapshots.receiver.receive(1, lab.meta(9), 0, len(data), data[:1])

    assert got - 3_008 < wanted <= got, f"{got} bytes were flushed, {wanted} is wanted"


def test_chunks_corrupted_on_disk_are_requested_again(lab: Lab) -> None:
    data = sent()
    lab.start()
    take(lab, data, until=30_000, flush=True)
    lab.disk.kill()
    lab.start()
    lab.overwrite(f"{lab.path}/snapshots/1-1-9.part", 10_000, b"turned")

    resume_receiving(lab.storage.snapshots, 1, lab.meta(9), len(data))
    wanted = lab.storage.snapshots.receiver.receive(1, lab.meta(9), 0, len(data), data[:1])
    take(lab, data, wanted)

    assert 6_000 < wanted <= 10_000, f"{wanted} is wanted"
    assert pieces_of(lab) == PIECES


class _Full:
    """A file system in which the call named by `refused` fails."""

    def __init__(self, files: Files) -> None:
        self._files = files
        self.refused = ("", errno.ENOSPC)

    def __getattr__(self, name: str) -> Any:
        call = getattr(self._files, name)
        if name != self.refused[0]:
            return call

        def refuse(*arguments: Any, **options: Any) -> Any:
            raise OSError(self.refused[1], "refused")

        return refuse


@variants.quick("5-DiskFailed-sync")
@pytest.mark.parametrize("call", ["open", "pwritev", "sync", "rename"])
@pytest.mark.parametrize(
    ("number", "raised"), [(errno.ENOSPC, DiskFull), (errno.EDQUOT, DiskFull), (errno.EIO, DiskFailed)]
)
def test_full_disk_discards_partial_snapshot_and_keeps_log_writable(
    call: str, number: int, raised: type[Exception]
) -> None:
    data = sent()
    wrapped: list[_Full] = []

    def wrap(files: Files) -> Files:
        wrapped.append(_Full(files))
        return wrapped[-1]  # type: ignore[return-value]

    lab = Lab(wrap=wrap)
    lab.start()
    lab.write(lab.append(1, 4))
    wanted = 0 if call == "open" else take(lab, data, until=20_000)

    wrapped[0].refused = (call, number)
    with pytest.raises(raised, match=r"snapshots.*snapshot can't be stored"):
        take(lab, data, wanted, flush=True)
    wrapped[0].refused = ("", 0)

    assert lab.disk.list(f"{lab.path}/snapshots") == []
    lab.write(lab.append(4, 6))
    assert take(lab, data) == len(data), "the transfer restarts once there is space"
    assert pieces_of(lab) == PIECES


@pytest.mark.parametrize(("field", "is_accepted"), [("stamp", True), ("configuration_index", False)])
def test_only_the_stamp_of_a_received_file_may_differ_from_the_leaders_meta(field: str, is_accepted: bool) -> None:
    data, lab = sent(), Lab(memory=MemoryFiles())
    lab.start()
    meta = replace(lab.meta(9), **{field: getattr(lab.meta(9), field) + 1})

    wanted = lab.storage.snapshots.receiver.receive(1, meta, 0, len(data), data)

    assert wanted == (len(data) if is_accepted else 0)


def test_snapshot_that_does_not_fit_is_refused_at_its_first_chunk(monkeypatch: pytest.MonkeyPatch) -> None:
    data, lab = sent(), Lab(memory=MemoryFiles())
    lab.start()
    monkeypatch.setattr(MemoryFiles, "space", lambda *_: (len(data) - 1, 2**30))

    with pytest.raises(DiskFull, match=f"it takes {len(data):,} bytes"):
        take(lab, data, until=1)
