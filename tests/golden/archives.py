"""Recording archives of data directories with a released version, and unpacking and reading them in tests.

A recording program runs in the project's root, with the Python of an environment that has the release installed. It
names the internals that it patches by their paths in that release, so that tests can import it with any later one.
"""

import asyncio
import io
import json
import lzma
import sys
import tarfile
import tempfile
from collections.abc import Awaitable, Callable
from functools import cache
from pathlib import Path
from typing import Any

import msgspec

import aegis_replication as aegis
from aegis_replication.log import Entry, Kind
from aegis_replication.storage.directory import DirectoryStorage
from aegis_replication.storage.inspection import Inspection
from tests.golden.make_nodes import without_owner

NODES = "n1", "n2", "n3"


def record(**archives: Callable[[Path], Awaitable[None]]) -> None:
    """Write NAME-RELEASE.tar.xz for each function that fills a directory, into the folder that the command names."""
    DirectoryStorage.open.__kwdefaults__["segment_bytes"] = 64 * 1024
    for name, fill in archives.items():
        path = Path(sys.argv[1], f"{name.replace('_', '-')}-{aegis.__version__}.tar.xz")
        with tempfile.TemporaryDirectory() as made:
            asyncio.run(fill(Path(made)))
            with tarfile.open(path, "x:xz") as archive:
                archive.add(made, ".", filter=without_traces)


def without_traces(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Also leave out the optional files that describe the recording machine: its paths, and the id of its boot."""
    return None if Path(member.name).name in ("LOG", "shared", "clocks", "engine-boot") else without_owner(member)


def write_answers(path: Path, answers: Any) -> None:
    """Save what the release has answered, beside the directory that it answered from."""
    path.with_suffix(".json").write_bytes(msgspec.json.encode(answers))


def read_answers(path: Path) -> Any:
    return json.loads(path.with_suffix(".json").read_bytes())


def as_json(value: Any) -> Any:
    """Return `value` as `read_answers` would."""
    return json.loads(msgspec.json.encode(value))


def unpack(archive: str, name: str, into: Path) -> Path:
    """Unpack the directory `name`, with its answers and its backup, and return its path."""
    with tarfile.open(fileobj=io.BytesIO(_decompressed(archive))) as opened:
        members = [each for each in opened if each.name.removeprefix("./").split("/")[0].split(".")[0] == name]
        assert members, f"{archive} has no {name}"
        opened.extractall(into, members, filter="data")
    return into / name


@cache
def _decompressed(archive: str) -> bytes:
    return lzma.decompress(Path(__file__).with_name(f"{archive}.tar.xz").read_bytes())


def entries_after_snapshots(directory: Path) -> dict[int, list[Entry]]:
    """Return each group's entries with commands that its snapshot lacks."""
    with Inspection(directory) as inspection:
        groups = inspection.groups()
    saved = {group: held.snapshot.index if held.snapshot else 0 for group, held in groups.items()}
    return {
        group: [entry for entry in held.entries if entry.kind == Kind.COMMANDS and entry.index > saved[group]]
        for group, held in groups.items()
    }
