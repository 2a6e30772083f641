"""Write the files that users name, such as exports: atomically, privately, and through symbolic links."""

import os
import stat
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import BinaryIO, Final, Self

from aegis_replication.errors import AegisError, InvalidArgument
from aegis_replication.storage.files import Files, RealFiles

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


class Draft:
    """A new file with mode 0600 that becomes `target` at `publish`, or else vanishes at `close`.

    Where the system allows it, the file has no name until then, so that even a killed process leaves nothing behind.
    Elsewhere it is named TARGET.RANDOM.part. All methods raise OSError.
    """

    handle = -1  # until `create`

    def __init__(self, target: str, files: Files | None = None) -> None:
        """Choose the name of the file. On a simulated disk, `files`, that isn't random."""
        self._files, self._target = files or RealFiles(), target
        self._directory, name = os.path.split(target)
        unique = "" if files else f".{os.urandom(6).hex()}"
        self._part = os.path.join(self._directory, f"{name[:50]}{unique}.part")
        self._is_simulated, self._is_named = files is not None, False

    def create(self) -> Self:
        """Create the file. If a signal handler interrupts this, `close` still removes it."""
        unnamed = None if self._is_simulated else RealFiles().create_unnamed(self._directory)
        self._is_named = unnamed is None
        try:
            self.handle = self._files.open(self._part, "create") if unnamed is None else unnamed
        except OSError:
            self._is_named = False
            raise
        return self

    def publish(self) -> None:
        """Durably replace `target` with the file."""
        self._files.sync(self.handle)
        if not self._is_named:
            self._is_named = os.path.lexists(self._target)  # a link can't replace a file
            RealFiles().link(self.handle, self._part if self._is_named else self._target)
            self._files.sync(self.handle)  # its link count
        if self._is_named:
            self._files.rename(self._part, self._target)
        self._files.sync_directory(self._directory)

    def close(self) -> None:
        """Close the file, and remove it unless it was published."""
        if self.handle >= 0:
            self._files.close(self.handle)
        if self._is_named:
            with suppress(FileNotFoundError):
                self._files.unlink(self._part)


@contextmanager
def atomic_output(path: str | os.PathLike[str]) -> Iterator[BinaryIO]:
    """Yield a Draft as a file object. If the block succeeds, the file durably replaces `path`."""
    with closing(Draft(resolve_output(path))) as draft:
        try:
            draft.create()
        except OSError as error:
            raise OSError(error.errno, error.strerror, os.fspath(path)) from None
        with open(draft.handle, "wb", closefd=False) as sink:
            yield sink
        draft.publish()
