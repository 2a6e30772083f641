"""Tests of disk errors: after a failed write or flush, the storage rejects every call and never retries."""

import errno
from collections.abc import Callable
from typing import Any

import pytest

from aegis_replication.errors import DiskFailed, InvalidArgument, LimitExceeded
from aegis_replication.storage.files import Files
from aegis_replication.storage.wal import DiskUse
from tests.support.storage_lab import Lab


class Refusing:
    """A file system in which one call fails with an errno once `failing` is set. Counts the subsequent flushes."""

    def __init__(self, files: Files) -> None:
        self._files = files
        self.failing: tuple[str, int] | None = None
        self.flushes_after = 0

    def __getattr__(self, name: str) -> Any:
        call = getattr(self._files, name)
        if name not in ("pwritev", "sync", "rename", "sync_directory", "open"):
            return call

        def checked(*arguments: Any, **options: Any) -> Any:
            if self.failing is not None and name == "sync":
                self.flushes_after += 1
            if self.failing is not None and self.failing[0] == name:
                raise OSError(self.failing[1], "refused")
            return call(*arguments, **options)

        return checked


def refusing_lab() -> tuple[Lab, Refusing]:
    wrapped: list[Refusing] = []

    def wrap(files: Files) -> Files:
        wrapped.append(Refusing(files))
        return wrapped[0]

    lab = Lab(wrap=wrap)
    lab.start()
    lab.write(lab.append(1, 3))
    return lab, wrapped[0]


CALLS: dict[str, Callable[[Lab], object]] = {
    "write": lambda lab: lab.write(lab.append(3, 4)),
    "write later": lambda lab: lab.write(lab.append(3, 4), durable=False),
    "flush": lambda lab: lab.storage.flush(),
    "mark": lambda lab: lab.storage.mark(),
    "maintain": lambda lab: lab.storage.maintain(),
    "begin_flush": lambda lab: lab.storage.begin_flush(),
}


@pytest.mark.parametrize("number", [errno.EIO, errno.EROFS])
def test_write_error_fails_storage_permanently(number: int) -> None:
    lab, files = refusing_lab()

    files.failing = ("pwritev", number)
    with pytest.raises(DiskFailed, match="refused"):
        lab.write(lab.append(3, 4))

    files.failing = ("none", 0)
    for call in CALLS.values():
        with pytest.raises(DiskFailed, match="refused"):
            call(lab)
    lab.storage.close()
    assert files.flushes_after == 0
    assert lab.start()[1].entries == list(lab.entries(1, 3))


def test_failed_flush_is_never_retried() -> None:
    lab, files = refusing_lab()
    lab.write(lab.append(3, 4), durable=False)

    files.failing = ("sync", errno.EIO)
    with pytest.raises(DiskFailed, match="refused to flush the log"):
        lab.storage.flush()

    for call in CALLS.values():
        with pytest.raises(DiskFailed):
            call(lab)
    lab.storage.close()
    assert files.flushes_after == 1


def test_emfile_error_advises_raising_the_open_file_limit() -> None:
    def failed(reason: str) -> DiskFailed:
        return DiskFailed(reason)

    with (
        pytest.raises(
            DiskFailed, match=r"^data/log: could not make a segment: Too many.*: raise the limit of open files"
        ),
        DiskUse(failed, "data/log", "make a segment"),
    ):
        raise OSError(errno.EMFILE, "Too many open files")


def test_failed_background_flush_fails_storage_permanently(lab: Lab) -> None:
    lab.start()
    lab.write(lab.append(1, 3), durable=False)

    lab.storage.begin_flush()
    error = lab.storage.fail("Input/output error")

    assert str(error) == "disk/data: Input/output error"
    for call in CALLS.values():
        with pytest.raises(DiskFailed):
            call(lab)


def test_entries_recovered_after_failed_flush_survive_power_loss(lab: Lab) -> None:
    """After a failed flush, the kernel may keep pages marked as clean that never reached the disk."""
    lab.start()
    lab.write(lab.append(1, 3))
    lab.write(lab.append(3, 9), durable=False)
    lab.disk.failing = True
    with pytest.raises(DiskFailed):
        lab.storage.flush()
    lab.disk.kill()

    promised = lab.start()[1].entries
    assert promised[:2] == list(lab.entries(1, 3))
    lab.storage.mark()
    lab.lose_power("unsynced")

    assert lab.start()[1].entries == promised


@pytest.mark.parametrize("call", ["pwritev", "sync", "rename", "sync_directory", "open"])
def test_maintenance_error_fails_storage_permanently(call: str) -> None:
    lab, files = refusing_lab()

    files.failing = (call, errno.EIO)
    with pytest.raises(DiskFailed):
        lab.maintain()

    files.failing = None
    with pytest.raises(DiskFailed):
        lab.write(lab.append(3, 4))


def test_entry_larger_than_segment_rejects_the_whole_write(lab: Lab) -> None:
    lab.start()
    too_large = lab.append(3, 4, size=lab.segment_bytes)

    lab.write(lab.append(1, 2))
    with pytest.raises(LimitExceeded, match="entry 3 of group 1 has"):
        lab.write(lab.append(2, 3), too_large)
    lab.write(lab.append(2, 3))

    assert lab.restart()[1].entries == list(lab.entries(1, 3))


def test_the_largest_frame_fits_a_segment(lab: Lab) -> None:
    lab.start()
    largest = lab.segment_bytes - 4096 - 48 - 40 - 44

    lab.write(lab.append(1, 4, size=largest))
    with pytest.raises(LimitExceeded):
        lab.write(lab.append(4, 5, size=largest + 1))

    assert lab.restart()[1].entries == list(lab.entries(1, 4, size=largest))


@pytest.mark.parametrize("size", [0, 4096, 65_536 + 1, 2 * 1024**3])
def test_invalid_segment_size_is_rejected(size: int) -> None:
    with pytest.raises(InvalidArgument, match="segment_bytes"):
        Lab(segment_bytes=size).open()


def test_full_disk_during_snapshot_keeps_log_writable() -> None:
    lab, files = refusing_lab()
    writer = lab.storage.snapshots.create(1, lab.meta(2))

    files.failing = ("pwritev", errno.ENOSPC)
    with pytest.raises(DiskFailed, match=r"1-1-2\.tmp.*disk is full"):
        writer.write(b"state")
    files.failing = None
    writer.abort()

    lab.write(lab.append(3, 4))
    assert lab.disk.list(f"{lab.path}/snapshots") == []
