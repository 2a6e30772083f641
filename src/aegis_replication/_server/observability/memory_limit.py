"""The memory limit of this process's container or service, from the files of Linux's cgroups, version 1 or 2."""

from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

_UNLIMITED_BYTES: Final = 2**62  # version 1 shows a number just below 2**63 if there is no limit


class MemoryUse(NamedTuple):
    """The memory of all processes under one limit."""

    used_bytes: int  # without the page cache, which the kernel frees before it kills a process
    limit_bytes: int


class _Version(NamedTuple):
    """The names of the files and keys with the memory figures in one version of cgroups."""

    limit_files: tuple[str, ...]  # the hard limit comes first
    used_keys: tuple[str, ...]  # in memory.stat: anonymous memory, and shared memory including tmpfs


_V1: Final = _Version(("memory.limit_in_bytes",), ("total_rss", "total_shmem"))
_V2: Final = _Version(("memory.max", "memory.high"), ("anon", "shmem"))  # above memory.high, a process is stalled


class MemoryLimit:
    """The limits of this process's cgroup and of its visible ancestors. `root` is that of the file system.

    If `is_hard`, only the limits count at which the kernel kills a process.
    """

    def __init__(self, root: Path = Path("/"), *, is_hard: bool = False) -> None:
        self._version, self._directories = _V2, list[Path]()
        with suppress(OSError, ValueError):  # not Linux, or no /proc
            self._version, self._directories = _find_cgroups(root)
        if is_hard:
            self._version = self._version._replace(limit_files=self._version.limit_files[:1])

    def read(self) -> MemoryUse | None:
        """Return the use under the limit that is closest to being reached; None if no limit is known."""
        found = filter(None, (_read_use(directory, self._version) for directory in self._directories))
        return max(found, key=lambda use: use.used_bytes / use.limit_bytes, default=None)


def _find_cgroups(root: Path) -> tuple[_Version, list[Path]]:
    """Return the version that controls memory, and the directories of this process's cgroup and its ancestors."""
    paths = {}
    for line in (root / "proc/self/cgroup").read_text("utf-8", "surrogateescape").splitlines():
        _, controllers, path = line.split(":", 2)
        paths.update(dict.fromkeys(controllers.split(","), PurePosixPath(path)))
    version, own = (_V1, paths["memory"]) if "memory" in paths else (_V2, paths.get(""))
    for line in (root / "proc/self/mountinfo").read_text("utf-8", "surrogateescape").splitlines():
        mount, _, source = line.partition(" - ")
        kind, *_, options = source.split(" ")
        if not (kind == "cgroup" and "memory" in options.split(",") if version is _V1 else kind == "cgroup2"):
            continue
        # A container may see only a part of the hierarchy. The kernel escapes a backslash here, as in systemd's names.
        shown, point = (each.replace("\\040", " ").replace("\\134", "\\") for each in mount.split(" ")[3:5])
        if own is not None and own.is_relative_to(shown) and ".." not in own.parts:
            below = own.relative_to(shown)
            return version, [root / point.lstrip("/") / each for each in (below, *below.parents)]
    return version, []


def _read_use(directory: Path, version: _Version) -> MemoryUse | None:
    """Return the use of one cgroup; None if it has no limit, or its files can't be read."""
    limit_bytes = _UNLIMITED_BYTES
    for name in version.limit_files:
        with suppress(OSError, ValueError):  # "max" means no limit
            limit_bytes = min(limit_bytes, int((directory / name).read_bytes()))
    try:
        figures = dict(line.split() for line in (directory / "memory.stat").read_text("ascii").splitlines())
        used_bytes = sum(int(figures.get(key, 0)) for key in version.used_keys)
        # Version 1 also shows the limit of an ancestor that a container can't see.
        limit_bytes = min(limit_bytes, int(figures.get("hierarchical_memory_limit", limit_bytes)))
    except OSError, ValueError:
        return None
    return MemoryUse(used_bytes, limit_bytes) if 0 < limit_bytes < _UNLIMITED_BYTES else None
