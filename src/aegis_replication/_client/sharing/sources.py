"""The digests of the files that a node has imported, by which another process tells whether its own code differs.

Paths and times don't tell that: two containers have different files at one path, and a new link changes no content.
"""

import contextlib
import hashlib
import os
import sys
import time
from collections.abc import Iterator
from importlib.machinery import EXTENSION_SUFFIXES
from typing import TypeAlias

Sources: TypeAlias = dict[str, str]
"""The digests of files, by their paths. An empty digest matches no file."""


class ImportedSources:
    """The files from which this process has imported modules, apart from the standard library."""

    def __init__(self, began_ns: int) -> None:
        self._found: Sources = {}
        self._scanned_ns = began_ns  # each module that isn't in `_found` was imported after this
        self._module_count = 0

    def current(self) -> Sources:
        """Return the digests, each as of the file's import."""
        now_ns = time.time_ns()
        if len(sys.modules) != self._module_count:
            self._module_count = len(sys.modules)
            for path in set(_imported_files()).difference(self._found):
                with contextlib.suppress(OSError):
                    digest = _digest(path)
                    # The file may have been another at its import. A time in the future comes from another clock.
                    is_changed = self._scanned_ns <= os.stat(path).st_ctime_ns <= time.time_ns()
                    self._found[path] = "" if is_changed else digest
        self._scanned_ns = now_ns
        return self._found


def are_unchanged(sources: Sources) -> bool:
    """Return whether there are sources, and this process sees the same content at each of their paths."""
    try:
        return bool(sources) and all(_digest(path) == digest for path, digest in sources.items())
    except (OSError, ValueError):
        return False


def _imported_files() -> Iterator[str]:
    """Yield the file or the archive of each imported module that isn't Python's own."""
    for name, module in [*sys.modules.items()]:
        if name.partition(".")[0] not in sys.stdlib_module_names:
            # Not `getattr`, which makes a lazy module load itself.
            with contextlib.suppress(AttributeError, KeyError):
                attributes = object.__getattribute__(module, "__dict__")
                if isinstance(path := getattr(attributes.get("__loader__"), "archive", attributes["__file__"]), str):
                    yield path


def _digest(path: str) -> str:
    """Return a digest of a regular file's content. Raises OSError."""
    with open(path, "rb", 0, opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
        found = os.fstat(file.fileno())
        if path.endswith(tuple(EXTENSION_SUFFIXES)):  # a compiled library may have gigabytes
            return f"{found.st_size} {found.st_mtime_ns}"
        return hashlib.sha1(file.read(found.st_size) or b"", usedforsecurity=False).hexdigest()[:16]
