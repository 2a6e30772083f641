"""The calls of `system.files` on Windows. `system.posix.files` says what each of them does.

`os.open` can't be used: it omits FILE_SHARE_DELETE, so nobody could rename or delete the file while it is open.
"""

import ctypes
import errno
import os
import socket
import stat
import sys
import time
from collections.abc import Callable, Container, Sequence
from typing import Any, Final

assert sys.platform == "win32"

import _winapi  # noqa: E402
import msvcrt  # noqa: E402
from ctypes.wintypes import BOOL, DWORD, HANDLE, LPCWSTR, LPDWORD, LPVOID, LPWSTR  # noqa: E402

HAS_DIR_FD: Final[bool] = False
CAN_SEND_DESCRIPTORS: Final[bool] = False

O_DIRECTORY: Final[int] = 1 << 30  # only `open_file` knows it
O_NOFOLLOW: Final[int] = 0
O_DSYNC: Final[int] = 0  # FILE_FLAG_WRITE_THROUGH may stop at the drive's cache

_DELETE: Final = 0x10000
_SHARE_READ_WRITE: Final = 0x3
_SHARE_DELETE: Final = 0x4
_CREATE_NEW, _OPEN_EXISTING, _OPEN_ALWAYS = 1, 3, 4
_FLAG_OPEN_REPARSE_POINT: Final = 0x00200000
_FLAG_BACKUP_SEMANTICS: Final = 0x02000000  # permits opening a directory
_FLAG_DELETE_ON_CLOSE: Final = 0x04000000
_MOVE_REPLACE_EXISTING, _MOVE_WRITE_THROUGH = 0x1, 0x8
_LOCK_FAIL_IMMEDIATELY, _LOCK_EXCLUSIVE = 0x1, 0x2

_ERROR_ACCESS_DENIED: Final = 5
_ERROR_SHARING_VIOLATION: Final = 32
_ERROR_LOCK_VIOLATION: Final = 33
_ERROR_HANDLE_EOF: Final = 38
_ERROR_DISK_FULL: Final = 112
_OTHER_FULL_ERRORS: Final = (39, 1295)  # ERROR_HANDLE_DISK_FULL, ERROR_DISK_QUOTA_EXCEEDED: Python makes them EINVAL

_LOCKED_OFFSET: Final = 1 << 30  # far beyond the file's content, because others can't read a locked byte
_TRANSFER_BYTES_MAX: Final = 1 << 30
# Virus scanners and indexers open new files for a moment. These pauses add up to two seconds.
_PAUSES_SECONDS: Final = tuple(0.001 * 2**doublings for doublings in range(11))


class _Overlapped(ctypes.Structure):
    """An OVERLAPPED structure, which gives a call its own offset in the file."""

    _fields_ = (("status", LPVOID), ("count", LPVOID), ("offset", ctypes.c_uint64), ("event", HANDLE))


_kernel32: Final = ctypes.WinDLL("kernel32", use_last_error=True)
_OVERLAPPED: Final = ctypes.POINTER(_Overlapped)


def _function(name: str, result_type: Any, *argument_types: Any) -> Callable[..., Any]:
    """Return a function of kernel32 that raises OSError if it fails, with its paths as the error's file names."""
    function = _kernel32[name]
    function.restype, function.argtypes = result_type, argument_types

    def call(*arguments: Any) -> Any:
        paths = [each for each in arguments if isinstance(each, str)]
        if any("\0" in path for path in paths):  # the system would use the part before it
            raise ValueError("embedded null character")
        if (result := function(*arguments)) not in (0, HANDLE(-1).value):
            return result
        code = ctypes.get_last_error()
        code = _ERROR_DISK_FULL if code in _OTHER_FULL_ERRORS else code
        source, target, *_ = *paths, None, None
        raise OSError(None, ctypes.FormatError(code).rstrip(". "), source, code, target)

    return call


_create_file = _function("CreateFileW", HANDLE, LPCWSTR, DWORD, DWORD, LPVOID, DWORD, DWORD, HANDLE)
_read_file = _function("ReadFile", BOOL, HANDLE, LPVOID, DWORD, LPDWORD, _OVERLAPPED)
_write_file = _function("WriteFile", BOOL, HANDLE, LPVOID, DWORD, LPDWORD, _OVERLAPPED)
_flush_file = _function("FlushFileBuffers", BOOL, HANDLE)
_move_file = _function("MoveFileExW", BOOL, LPCWSTR, LPCWSTR, DWORD)
_lock_file = _function("LockFileEx", BOOL, HANDLE, DWORD, DWORD, DWORD, DWORD, _OVERLAPPED)
_unlock_file = _function("UnlockFileEx", BOOL, HANDLE, DWORD, DWORD, DWORD, _OVERLAPPED)
_get_volume = _function(
    "GetVolumeInformationByHandleW", BOOL, HANDLE, LPWSTR, DWORD, LPDWORD, LPDWORD, LPDWORD, LPWSTR, DWORD
)


def _retry(codes: Container[int], function: Callable[..., Any], *arguments: Any) -> Any:
    """Return the result of a call, which is repeated for a while if it fails with one of the error `codes`."""
    for seconds in _PAUSES_SECONDS:
        try:
            return function(*arguments)
        except OSError as error:
            if error.winerror not in codes:
                raise
        time.sleep(seconds)
    return function(*arguments)


def open_file(path: str, flags: int, directory: int | None = None, *, is_pinned: bool = False) -> int:
    if flags & O_DIRECTORY and os.path.isfile(path):
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
    access = _winapi.GENERIC_READ | (_winapi.GENERIC_WRITE if flags & (os.O_RDWR | os.O_WRONLY) else 0)
    sharing = _SHARE_READ_WRITE | (0 if is_pinned else _SHARE_DELETE)
    creation = _CREATE_NEW if flags & os.O_EXCL else _OPEN_ALWAYS if flags & os.O_CREAT else _OPEN_EXISTING
    options = _FLAG_BACKUP_SEMANTICS if os.path.isdir(path) and not access & _winapi.GENERIC_WRITE else 0
    # Access to a name is denied while the deletion of its earlier file is pending.
    passing = _ERROR_ACCESS_DENIED if flags & os.O_EXCL else _ERROR_SHARING_VIOLATION
    handle = _retry([passing], _create_file, path, access, sharing, None, creation, options, None)
    try:
        return msvcrt.open_osfhandle(handle, os.O_NOINHERIT)
    except OSError:
        _winapi.CloseHandle(handle)
        raise


def create_unnamed(directory: str) -> int | None:
    return None


def path_of_descriptor(descriptor: int) -> str:
    raise OSError(errno.ENOSYS, "an open file has no path of its own on Windows")


def send_descriptors(channel: socket.socket, message: bytes, descriptors: Sequence[int]) -> None:
    raise OSError(errno.ENOSYS, "a socket can't carry open files on Windows")


def pread(descriptor: int, size: int, offset: int, /) -> bytes:
    buffer, count = ctypes.create_string_buffer(min(size, _TRANSFER_BYTES_MAX)), DWORD()
    try:
        _read_file(msvcrt.get_osfhandle(descriptor), buffer, len(buffer), count, _Overlapped(offset=offset))
    except OSError as error:
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR)) from None
        if error.winerror != _ERROR_HANDLE_EOF:
            raise
    return ctypes.string_at(buffer, count.value)


def pwritev(descriptor: int, buffers: Sequence[bytes | memoryview], offset: int, /) -> int:
    data, count = b"".join(buffers)[:_TRANSFER_BYTES_MAX], DWORD()
    _write_file(msvcrt.get_osfhandle(descriptor), data, len(data), count, _Overlapped(offset=offset))
    return count.value


def allocate(descriptor: int, size: int) -> bool:
    return False


def forget_cached(descriptor: int) -> None:
    pass


def open_to_sync(path: str) -> int | None:
    """Open a file for writing, which a flush needs here. Return None for a read-only file."""
    return open_file(path, os.O_RDWR) if os.access(path, os.W_OK) else None


def sync_descriptor(descriptor: int) -> None:
    _flush_file(msvcrt.get_osfhandle(descriptor))  # `os.fsync` would report every failure as EBADF


def sync_with_metadata(descriptor: int) -> None:
    sync_descriptor(descriptor)


def sync_directory(descriptor: int) -> None:
    """Do nothing: `replace` writes through to the disk, and flushing a new file flushes its name."""


def replace(source: str, target: str, source_directory: int | None = None, directory: int | None = None) -> None:
    flags = _MOVE_WRITE_THROUGH | (0 if os.path.isdir(source) else _MOVE_REPLACE_EXISTING)
    # Access is denied while the target is open, or a file in the directory `source`.
    _retry([_ERROR_SHARING_VIOLATION, _ERROR_ACCESS_DENIED], _move_file, source, target, flags)


def unlink(path: str, directory: int | None = None) -> None:
    """Delete a file. An open one is renamed first, because it may keep its name until it is closed."""
    if os.path.isdir(path):  # a link to a directory is removed, and a directory is refused
        os.unlink(path)
        return
    try:
        options = _FLAG_DELETE_ON_CLOSE | _FLAG_OPEN_REPARSE_POINT
        _winapi.CloseHandle(_create_file(path, _DELETE, 0, None, _OPEN_EXISTING, options, None))
    except OSError as error:
        if error.winerror != _ERROR_SHARING_VIOLATION:
            raise
        aside = os.path.join(os.path.dirname(path), f"{os.urandom(6).hex()}.deleted")
        replace(path, aside)
        _retry([_ERROR_SHARING_VIOLATION], os.unlink, aside)


def lock(descriptor: int, *, shared: bool) -> None:
    flags = _LOCK_FAIL_IMMEDIATELY | (0 if shared else _LOCK_EXCLUSIVE)
    try:
        _lock_file(msvcrt.get_osfhandle(descriptor), flags, 0, 1, 0, _Overlapped(offset=_LOCKED_OFFSET))
    except OSError as error:
        if error.winerror != _ERROR_LOCK_VIOLATION:
            raise
        raise BlockingIOError(errno.EAGAIN, error.strerror) from None


def unlock(descriptor: int) -> None:
    _unlock_file(msvcrt.get_osfhandle(descriptor), 0, 1, 0, _Overlapped(offset=_LOCKED_OFFSET))


def filesystem_type(path: str) -> str:
    name = ctypes.create_unicode_buffer(261)
    try:
        descriptor = open_file(path, os.O_RDONLY)
        try:
            _get_volume(msvcrt.get_osfhandle(descriptor), None, 0, None, None, None, name, len(name))
        finally:
            os.close(descriptor)
    except OSError:
        return "unknown"
    return str(name.value).lower()


def free_inodes(path: str) -> int | None:
    return None
