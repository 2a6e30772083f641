"""Private files on POSIX systems."""

import contextlib
import fcntl
import os
import sys

from aegis_replication._base.system.posix import files

assert sys.platform != "win32"


def make_private_directory(path: str, directory: int | None = None) -> None:
    """Create a directory that only this user may enter, within the open `directory`. Raises OSError if it exists."""
    os.mkdir(path, 0o700, dir_fd=directory)


def flush_name(path: str) -> None:
    """Make the name of a new directory durable, as far as this process may. Raises OSError."""
    with contextlib.suppress(PermissionError):  # the parent may be writable, but not readable
        descriptor = os.open(os.path.dirname(path), os.O_RDONLY)
        try:
            files.sync_with_metadata(descriptor)
        finally:
            os.close(descriptor)


def open_unlinked(path: str, flags: int) -> int:
    """Open a file that may be another user's, and so may be a symbolic link or a pipe. Neither is followed."""
    return os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)


def open_without_waiting(path: str, flags: int) -> int:
    """Open a file, and don't wait for a writer if it is a pipe."""
    return os.open(path, flags | os.O_NONBLOCK)


def open_appending(path: str, flags: int) -> int:
    """Open a log that other processes append to, and may rename. `flags` are those of the mode "a"."""
    return os.open(path, flags, 0o666)


def open_locked(path: str, *, creates: bool) -> int | None:
    """Return a descriptor that locks a file; None if it is locked already. Raises OSError.

    The lock ends when all copies of the descriptor are closed, also those of child processes.
    """
    descriptor = open_unlinked(path, os.O_RDWR | os.O_CREAT if creates else os.O_RDONLY)
    with contextlib.suppress(BlockingIOError), contextlib.ExitStack() as on_failure:
        on_failure.callback(os.close, descriptor)
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        on_failure.pop_all()
        return descriptor
    return None


def remove_in_use(path: str) -> None:
    """Free the name of a file that processes may have open or mapped. Raises OSError, also if there is none."""
    os.unlink(path)


def erase_start(descriptor: int, expected: bytes) -> None:
    """If a newly opened file begins with `expected`, write zeros there, which each mapping shows at once."""
    if os.pread(descriptor, len(expected), 0) == expected:
        os.write(descriptor, bytes(len(expected)))


def changed_ns(status: os.stat_result) -> int:
    """Return when a file was last written or put in its place."""
    return status.st_ctime_ns
