"""The digests of the files that a node has imported, by which another process tells whether its own code differs.

Paths and times don't tell that: two containers have different files at one path, and a new link changes no content.
"""

import contextlib
import hashlib
import os
import sys
import time
from collections.abc import Iterable, Iterator
from functools import cache
from importlib.machinery import EXTENSION_SUFFIXES
from typing import TypeAlias

from aegis_replication._base.system.private_files import changed_ns, open_without_waiting

Sources: TypeAlias = dict[str, tuple[str, str, str]]
"""The path, the `_stamp` and the digest of each module's file, by the module's name. Empty ones match no file."""


class ImportedSources:
    """The files from which this process has imported modules since `began_ns`, apart from the standard library.

    `folders` are those that a deploy may write to.
    """

    def __init__(self, began_ns: int, folders: Iterable[str]) -> None:
        self._folders = tuple(os.path.join(each, "") for each in folders)
        self._found: Sources = {}
        self._seen: set[str] = set()
        self._scanned_ns = began_ns  # each module that isn't in `_seen` was imported after this
        self._module_count = 0

    def current(self) -> Sources:
        """Return the digests, each as of the file's import."""
        now_ns, digest_of = time.time_ns(), cache(_digest)
        if len(sys.modules) != self._module_count:
            self._module_count = len(sys.modules)
            for name, path in _imported_files():
                if name not in self._seen:
                    self._seen.add(name)
                    with contextlib.suppress(OSError):
                        self._add(name, path, _stamp(path), digest_of(path))
        self._scanned_ns = now_ns
        return self._found

    def _add(self, name: str, path: str, stamp: str, digest: str) -> None:
        """Add a newly imported module. Raises OSError."""
        if not self._scanned_ns <= changed_ns(os.stat(path)) <= time.time_ns():  # a later time is another clock's
            self._found[name] = path, stamp, digest
        elif (path + os.sep).startswith(self._folders):  # it may have been another file at its import
            self._found[name] = path, "", ""
        # Otherwise a library has generated it for this process, as PyTorch does.


def are_own(sources: Sources) -> bool:
    """Return whether the sources are unchanged, and this process has imported none of their modules from elsewhere."""
    paths = [(path, sources[name][0]) for name, path in _imported_files() if name in sources]
    is_in_place = all(own == other or os.path.realpath(own) == os.path.realpath(other) for own, other in paths)
    return is_in_place and _are_unchanged(sources)


def _are_unchanged(sources: Sources) -> bool:
    """Return whether there are sources, and this process sees the same content at each of their paths."""
    try:
        files = set(sources.values())
        return bool(files) and all(_stamp(path) == stamp or _digest(path) == digest for path, stamp, digest in files)
    except OSError, ValueError:
        return False


def _imported_files() -> Iterator[tuple[str, str]]:
    """Yield the name, and the file or archive, of each imported module that isn't Python's own."""
    for name, module in [*sys.modules.items()]:
        if name.partition(".")[0] not in sys.stdlib_module_names:
            # Not `getattr`, which makes a lazy module load itself.
            with contextlib.suppress(AttributeError, KeyError):
                attributes = object.__getattribute__(module, "__dict__")
                if isinstance(path := getattr(attributes.get("__loader__"), "archive", attributes["__file__"]), str):
                    yield name, path


def _stamp(path: str) -> str:
    """Return a text that changes whenever a file does, and spares reading it. Raises OSError."""
    found = os.stat(path)
    return f"{found.st_ino} {found.st_size} {found.st_mtime_ns} {found.st_ctime_ns}"


def _digest(path: str) -> str:
    """Return a digest of a regular file's content. Raises OSError."""
    with open(path, "rb", 0, opener=open_without_waiting) as file:
        found = os.fstat(file.fileno())
        if path.endswith(tuple(EXTENSION_SUFFIXES)):  # a compiled library may have gigabytes
            return f"{found.st_size} {found.st_mtime_ns}"
        return hashlib.sha1(file.read(found.st_size) or b"", usedforsecurity=False).hexdigest()[:16]
