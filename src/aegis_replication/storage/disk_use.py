"""Disk error handling: an error fails the log, because the disk's content is unknown afterwards."""

import errno
from collections.abc import Callable
from types import TracebackType

from aegis_replication.errors import AegisError, DiskFailed


class DiskUse:
    """A context manager for a block that uses the disk. An OSError in it becomes the DiskFailed that `fail` returns.

    `fail` must refuse all later calls: after a failed flush a second one may report success for bytes that are gone. It
    is called for any other error, too, but for an AegisError such as DiskFull or CorruptRecord.
    """

    __slots__ = ("_fail", "_path", "_operation")

    def __init__(self, fail: Callable[[str], DiskFailed], path: str, what: str) -> None:
        """`what` completes "the disk refused to ..."."""
        self._fail, self._path, self._operation = fail, path, what

    def __enter__(self) -> None:
        pass

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if error is None:
            return
        if isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE):
            cure = "raise the limit of open files (ulimit -n; systemd: LimitNOFILE)"
            raise self._fail(f"{self._path}: could not {self._operation}: {error.strerror}: {cure}") from error
        if isinstance(error, OSError):
            raise self._fail(f"{self._path}: the disk refused to {self._operation}: {error}") from error
        if not isinstance(error, AegisError):
            self._fail(f"{self._path}: could not {self._operation}: {error!r}")
