"""All calls of the operating system that storage makes, without any policy, and what each of them makes durable.

`RealFiles` is the disk; the simulator has a second implementation that loses, tears and flips what isn't durable yet.

What survives a power cut:

* the bytes of a `pwritev` on a handle opened with `dsync=True`, and the file size they need: when the call returned;
* the bytes of any other `pwritev`, and the file size they need: when a `sync` of that file (through any handle of it)
  that began after the write has returned; before that, any subset of their 512-byte sectors in any order;
* a name that was made, renamed or removed: when a `sync_directory` of its directory, begun afterwards, has returned;
  before that the old or the new state of each name, independently. `rename` onto an existing name is atomic;
* the order of anything that isn't durable yet: nothing.

Every call raises OSError if the system refuses it. After a refused write or sync nothing is known of the bytes.
"""

import builtins
import contextlib
import errno
import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from typing import Final, Literal, Protocol, TypeAlias

from aegis_replication._base.forks import cancel_close_on_fork, close_file_on_fork
from aegis_replication._base.system import files as system
from aegis_replication._base.system.owners import is_root
from aegis_replication._base.system.private_files import make_private_directory
from aegis_replication.storage.held_directory import HeldDirectory, PinnedDirectory

Mode: TypeAlias = Literal["read", "write", "create"]

_BUFFERS_MAX = 1000  # below IOV_MAX of every system (1,024)
_ZEROS_BYTES = 1024 * 1024
_LOCK_OWNER_BYTES = 20
# Enough for the next segment, its directory, a snapshot that is saved, and one that is sent, all at once.
_SPARE_HANDLE_COUNT: Final = 8
_NO_HANDLE_ERRNOS: Final = (errno.EMFILE, errno.ENFILE)  # this process, or the whole system, may open no more files


class Files(Protocol):
    """The file system interface. A handle is a small int, valid until closed. Paths are strings joined with '/'."""

    def make_directory(self, path: str) -> None:
        """Make one directory (0700) unless it exists. Its parent must exist."""

    def list(self, path: str) -> builtins.list[str]:
        """Return the names in a directory, sorted. Raises FileNotFoundError if there is no such directory."""

    def open(self, path: str, mode: Mode, *, dsync: bool = False) -> int:
        """Open a file and return its handle.

        "read" is for reading an existing file, "write" for reading and writing one. "create" makes a new, empty file
        (0600) for reading and writing. Raises FileNotFoundError or FileExistsError. With `dsync` each write is durable
        on return. The same file may be open several times.
        """

    def close(self, handle: int) -> None:
        """Close a handle. Makes nothing durable."""

    def size(self, handle: int) -> int:
        """Return the file's length in bytes."""

    def pread(self, handle: int, size: int, offset: int) -> bytes:
        """Return exactly `size` bytes at `offset`, and fewer only where the file ends."""

    def forget_cached(self, handle: int) -> None:
        """Have later reads come from the disk instead of the system's memory, as far as the file is flushed.

        After a failed flush the memory may hold, marked as written, what never reached the disk.
        """

    def pwritev(self, handle: int, buffers: Sequence[bytes | memoryview], offset: int) -> None:
        """Write all buffers one after another at `offset`. The file grows if they reach past its end."""

    def allocate(self, handle: int, size: int) -> None:
        """Make the file at least `size` bytes long, with zeros, and allocate space for them on the disk.

        Later writes there need no more space on file systems that write in place. Where each write takes new blocks, it
        may still find none.
        """

    def sync(self, handle: int) -> None:
        """Make all bytes durable that were written to this file so far, through whichever handle."""

    def rename(self, source: str, target: str) -> None:
        """Give a file another name on the same file system. A file that had that name is gone."""

    def unlink(self, path: str) -> None:
        """Remove a file. Raises FileNotFoundError if there is none."""

    def sync_directory(self, path: str) -> None:
        """Make all names durable that were made, renamed or removed in this directory so far."""

    def lock(self, path: str, owner: bytes | None) -> int:
        """Lock a file, and return a handle that holds the lock until it is closed or its process ends.

        With an `owner` one process at a time can have the lock. The file is made if it is missing, and `owner` is
        written to it. Without one the lock is for readers: many can have it at once, but not beside an owner. Then the
        file must exist, and isn't written to. Raises BlockingIOError if another process has a lock that excludes this.
        """

    def space(self, path: str) -> tuple[int, int]:
        """Return how many bytes are free for this process on the file system of `path`, and its size.

        Both are 0 if the system doesn't say.
        """

    def filesystem(self, path: str) -> str:
        """Return the type of the file system of `path`, such as "ext4"; "unknown" if the system doesn't say."""


@contextlib.contextmanager
def opened(files: Files, path: str, mode: Mode) -> Iterator[int]:
    """Yield the handle of a file, and close it afterwards."""
    handle = files.open(path, mode)
    try:
        yield handle
    finally:
        files.close(handle)


class RealFiles:
    """The files of the operating system. `Files` says what each call does.

    A data directory's owner keeps a few spare handles, from `lock` until that lock is closed. When the system refuses a
    new handle, a spare one is closed for it. So the log continues while connections use up all handles of the process.

    After `lock_directory`, paths in that directory lead to the directory that was locked, even if it has been moved or
    replaced since. Calls that would change a name in it then raise OSError instead. Windows refuses to move or
    replace it in the first place.
    """

    def __init__(self) -> None:
        # The handle of the lock that was taken as an owner, or -1; and the spare handles, all of the null device.
        self._owned_lock = -1
        self._spare_handles: list[int] = []
        # Handles whose writes must be followed by a sync, where the system has no O_DSYNC that reaches the platter.
        self._sync_after_write: set[int] = set()
        # The locked directories, by the handle that `lock_directory` has returned.
        self._directories: dict[int, HeldDirectory] = {}

    def make_directory(self, path: str) -> None:
        """Make a directory that only this user can enter, unless it exists."""
        with contextlib.suppress(FileExistsError), self._located(path, is_changed=True) as (directory, name):
            make_private_directory(name, directory)

    def list(self, path: str) -> builtins.list[str]:
        """Return the names in a directory, sorted."""
        with self._located(path, is_entered=True) as (directory, name):
            listed = name if directory is None else _open(name, _DIRECTORY_FLAGS, self._spare_handles, directory)
            try:
                names = _retry_with_spare_handles(self._spare_handles, lambda: os.listdir(listed))
            finally:
                if isinstance(listed, int):
                    os.close(listed)
        self._open_spare_handles()
        return sorted(names)

    def open(self, path: str, mode: Mode, *, dsync: bool = False) -> int:
        """Open a file and return its descriptor, which forked children don't keep.

        With `dsync` it is also pinned on Windows: writes to a deleted file would be acknowledged and lost.
        """
        flags = _OPEN_FLAGS_BY_MODE[mode] | system.O_NOFOLLOW
        if dsync:
            flags |= system.O_DSYNC
        with self._located(path, is_changed=mode == "create") as (directory, name):
            handle = _open(name, flags, self._spare_handles, directory, is_pinned=dsync)
        close_file_on_fork(handle)
        if dsync and not system.O_DSYNC:
            self._sync_after_write.add(handle)
        return handle

    def create_unnamed(self, directory: str) -> int | None:
        """Return the descriptor of a new file in `directory` that has no name until `link` gives it one.

        Return None if that fails, as it does outside Linux and on some file systems, such as NFS.
        """
        with contextlib.suppress(OSError):
            if (handle := system.create_unnamed(directory)) is not None:
                handle = _avoid_standard_numbers(handle, self._spare_handles)
                close_file_on_fork(handle)
                return handle
        return None

    def link(self, handle: int, path: str) -> None:
        """Give a name to a file of `create_unnamed`. Raises FileExistsError if `path` exists."""
        os.link(system.path_of_descriptor(handle), path, src_dir_fd=handle)  # only with a dir_fd is the link followed

    def close(self, handle: int) -> None:
        """Close a descriptor. The spare ones are closed with the owner's lock."""
        self._sync_after_write.discard(handle)
        if (directory := self._directories.pop(handle, None)) is not None:
            directory.close()
        else:
            cancel_close_on_fork(handle)
            os.close(handle)
        if handle == self._owned_lock:
            self._owned_lock = -1
            while self._spare_handles:
                os.close(self._spare_handles.pop())
        self._open_spare_handles()  # at once, before a connection takes the number that is free now

    def size(self, handle: int) -> int:
        """Return the file's length in bytes."""
        return os.fstat(handle).st_size

    def pread(self, handle: int, size: int, offset: int) -> bytes:
        """Return `size` bytes at `offset`, and fewer only where the file ends."""
        data = _pread(handle, size, offset)
        while 0 < len(data) < size and (more := _pread(handle, size - len(data), offset + len(data))):
            data += more
        return data

    def forget_cached(self, handle: int) -> None:
        """Drop the file's flushed pages from the cache of Linux; do nothing on other systems."""
        system.forget_cached(handle)

    def pwritev(self, handle: int, buffers: Sequence[bytes | memoryview], offset: int) -> None:
        """Write all buffers at `offset`, continuing after a short write."""
        if len(buffers) > _BUFFERS_MAX:
            buffers = (b"".join(buffers),)
        total = sum(map(len, buffers))
        written = _pwritev(handle, buffers, offset)
        while written < total:  # POSIX allows a short write, and it happens when a disk is nearly full
            written += _pwritev(handle, (memoryview(b"".join(buffers))[written:],), offset + written)
        if handle in self._sync_after_write:
            self.sync(handle)

    def allocate(self, handle: int, size: int) -> None:
        """Allocate space for `size` bytes: by posix_fallocate where that works, else by writing zeros."""
        if system.allocate(handle, size):
            return
        for offset in range(self.size(handle), size, _ZEROS_BYTES):
            self.pwritev(handle, (bytes(min(_ZEROS_BYTES, size - offset)),), offset)

    def sync(self, handle: int) -> None:
        """Make the file's bytes durable."""
        sync_descriptor(handle)

    def rename(self, source: str, target: str) -> None:
        """Give a file another name, replacing a file that had it."""
        with self._located(source, is_changed=True) as (old_directory, old), self._located(target) as (directory, new):
            held = self.held_directory(source)
            released = [path for path in (source, target) if held is not None and held.release(path)]
            try:
                system.replace(old, new, old_directory, directory)
            finally:
                for path in released:  # a change by the owner displaces nothing: it holds what has the name now
                    with contextlib.suppress(FileNotFoundError):
                        self.hold(path)

    def unlink(self, path: str) -> None:
        """Remove a file. Raises FileNotFoundError if there is none."""
        with self._located(path, is_changed=True) as (directory, name):
            system.unlink(name, directory)

    def remove_tree(self, path: str) -> None:
        """Remove a directory with all its contents, as far as possible."""
        with contextlib.suppress(OSError), self._located(path, is_changed=True) as (directory, name):
            shutil.rmtree(name, ignore_errors=True, dir_fd=directory)

    def sync_directory(self, path: str) -> None:
        """Make the directory's names durable."""
        # Also through a link: systemd makes links to directories.
        with self._located(path, is_entered=True) as (directory, name):
            handle = _open(name, os.O_RDONLY, self._spare_handles, directory)
        try:
            system.sync_directory(handle)
        finally:
            self.close(handle)

    def lock(self, path: str, owner: bytes | None) -> int:
        """Lock a file and return its descriptor: exclusively with `owner`, which is written into it; else shared."""
        flags = os.O_RDONLY if owner is None else os.O_RDWR | os.O_CREAT
        with self._located(path) as (directory, name):
            handle = _open(name, flags | system.O_NOFOLLOW, self._spare_handles, directory, is_pinned=True)
        try:
            system.lock(handle, shared=owner is None)
            if owner is not None:  # written in place: a file that is emptied first may find no space on a full disk
                _pwritev(handle, (owner.ljust(_LOCK_OWNER_BYTES),), 0)
        except BaseException:
            os.close(handle)
            raise
        close_file_on_fork(handle)
        if owner is not None:
            self._owned_lock = handle
            self._open_spare_handles()
        return handle

    def space(self, path: str) -> tuple[int, int]:
        """Return the free and the total bytes of the file system of `path`; (0, 0) if the system doesn't say."""
        try:
            usage = shutil.disk_usage(path)
        except OSError:
            return 0, 0
        # Root may also use the reserved blocks.
        return usage.total - usage.used if is_root() else usage.free, usage.total

    def filesystem(self, path: str) -> str:
        """Return the type of the file system that holds `path`; "unknown" if the system doesn't say."""
        return system.filesystem_type(path)

    # --- locked directories ---

    def lock_directory(self, path: str, lock_path: str, owner: bytes | None) -> int:
        """Lock and hold a directory, and lock its file `lock_path` as `lock` does. Return one handle for both.

        The lock on the file alone would admit a second process once somebody deletes that file. It is still needed:
        earlier releases take no other, and some file systems can't lock a directory. Readers accept a missing file,
        because a copy may have been made without it.

        If only the directory is locked by another process, the BlockingIOError has `path` as its `filename`.
        """
        handle = _open(path, _DIRECTORY_FLAGS, self._spare_handles, is_pinned=True)
        directory = self._directories[handle] = (HeldDirectory if system.HAS_DIR_FD else PinnedDirectory)(path, handle)
        try:
            with contextlib.suppress(FileNotFoundError) if owner is None else contextlib.nullcontext():
                directory.hold(lock_path, self.lock(lock_path, owner))
            try:
                system.lock(handle, shared=owner is None)
            except OSError as error:  # NFS, for example, locks exclusively only what is open for writing
                if isinstance(error, BlockingIOError) or error.errno is None:
                    error.filename = path
                    raise
        except BaseException:
            self.close(handle)
            raise
        if owner is not None:
            self._owned_lock = handle
        return handle

    def held_directory(self, path: str) -> HeldDirectory | None:
        """Return the locked directory that is or contains `path`, if there is one."""
        return next((each for each in [*self._directories.values()] if each.locate(path)), None)

    def hold(self, path: str) -> None:
        """Hold an entry of a locked directory until the lock ends. Do nothing for other paths."""
        if (held := self.held_directory(path)) is not None:
            with self._located(path) as (directory, name):
                held.hold(path, _open(name, os.O_RDONLY, self._spare_handles, directory, is_pinned=True))

    def pinned_path(self, path: str) -> str:
        """Return `HeldDirectory.pinned_path`, or `path` if it isn't in a locked directory."""
        held = self.held_directory(path)
        return path if held is None else held.pinned_path(path)

    @contextlib.contextmanager
    def _located(
        self, path: str, *, is_entered: bool = False, is_changed: bool = False
    ) -> Iterator[tuple[int | None, str]]:
        """Yield the `dir_fd` and the name with which to reach `path`. An OSError in the block names the whole path.

        `is_entered` means the directory `path` itself rather than its entry in its parent. `is_changed` means that the
        name is to be made or removed, which is refused once the directory is displaced: another node's files may have
        been put into the held one.
        """
        if (held := self.held_directory(path)) is None:
            yield None, path
            return
        if is_changed:
            _require_in_place(held)
        try:
            yield held.locate(f"{path}/" if is_entered else path) or (None, path)
        except OSError as error:
            if error.filename is not None:
                error.filename = path
            raise

    def _open_spare_handles(self) -> None:
        """Open the spare handles that are missing, as far as the system allows it now."""
        with contextlib.suppress(OSError):
            while self._owned_lock >= 0 and len(self._spare_handles) < _SPARE_HANDLE_COUNT:
                self._spare_handles.append(_open(os.devnull, os.O_RDONLY, []))


_OPEN_FLAGS_BY_MODE: dict[Mode, int] = {
    "read": os.O_RDONLY,
    "write": os.O_RDWR,
    "create": os.O_RDWR | os.O_CREAT | os.O_EXCL,
}
_DIRECTORY_FLAGS: Final = os.O_RDONLY | system.O_DIRECTORY
_pread, _pwritev, sync_descriptor = system.pread, system.pwritev, system.sync_descriptor


def _require_in_place(directory: HeldDirectory) -> None:
    """Raise OSError if `directory`, or an entry that it holds, is no longer at its path."""
    if path := directory.displaced():
        raise OSError(errno.ESTALE, "removed or replaced while in use", path)


def _open(path: str, flags: int, spares: list[int], directory: int | None = None, *, is_pinned: bool = False) -> int:
    """Return a new handle of a file that isn't 0, 1 or 2."""
    handle = _retry_with_spare_handles(spares, lambda: system.open_file(path, flags, directory, is_pinned=is_pinned))
    return _avoid_standard_numbers(handle, spares)


def _avoid_standard_numbers(handle: int, spares: list[int]) -> int:
    """Return `handle`, or a replacement if it is 0, 1 or 2: standard input, output and error.

    If a program has closed these, the next file gets such a number, and whatever a library prints would go into it.
    """
    if handle > 2:
        return handle
    try:
        return _avoid_standard_numbers(_retry_with_spare_handles(spares, lambda: os.dup(handle)), spares)
    finally:
        os.close(handle)


def _retry_with_spare_handles[T](spares: list[int], call: Callable[[], T]) -> T:
    """Return what `call` returns. As long as it finds no free handle, close one of `spares` and call it again."""
    while True:
        try:
            return call()
        except OSError as error:
            if error.errno not in _NO_HANDLE_ERRNOS or not spares:
                raise
            with contextlib.suppress(IndexError):  # another thread has taken the last one meanwhile
                os.close(spares.pop())


def is_full(error: OSError) -> bool:
    """Return whether the error means that the disk is full or the user's quota is exhausted."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)
