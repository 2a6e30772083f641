"""Write the files that users name, such as exports: atomically, privately, and through symbolic links."""

import os
import stat
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import BinaryIO, Final

from aegis_replication.errors import AegisError, InvalidArgument
from aegis_replication.storage.files import RealFiles

# These may resolve to a regular file, but the owner of the descriptor would never see its replacement.
_DESCRIPTOR_PATHS: Final = ("/dev/stdin", "/dev/stdout", "/dev/stderr", "/dev/fd/", "/proc/self/fd/")


def resolve_output(path: str | os.PathLike[str], error: type[AegisError] = InvalidArgument) -> str:
    """Return the absolute path, with links resolved, to which a file that is written for `path` must be renamed.

    Raises `error` if `path` is unreachable, or exists and is not a regular file.
    """
    try:
        mode = os.stat(path).st_mode
    except FileNotFoundError:
        mode = stat.S_IFREG
    except OSError as failure:
        raise error(f"{path}: {failure.strerror}: give a writable path") from None
    if stat.S_ISDIR(mode) or not os.path.basename(path):
        raise error(f"{path} is a directory: give the path of a file")
    if not stat.S_ISREG(mode) or os.path.abspath(path).startswith(_DESCRIPTOR_PATHS):
        raise error(f"{path} is a pipe, socket or device: give a regular file")
    return os.path.realpath(path)


@contextmanager
def atomic_output(path: str | os.PathLike[str]) -> Iterator[BinaryIO]:
    """Yield a temporary file with mode 0600. If the block succeeds, the file durably replaces `path`."""
    target = resolve_output(path)
    directory, name = os.path.split(target)
    try:
        handle, temporary = tempfile.mkstemp(".part", f"{name[:50]}.", directory)
    except OSError as error:
        raise OSError(error.errno, error.strerror, os.fspath(path)) from None
    try:
        with open(handle, "wb") as sink:
            yield sink
            sink.flush()
            os.fsync(handle)
        os.replace(temporary, target)
        RealFiles().sync_directory(directory)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(temporary)
