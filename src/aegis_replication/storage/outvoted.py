"""The copies that a node keeps of states which have differed from those of the other replicas.

Each group keeps its first copy, which is the likeliest to be right, and its last. Only an operator deletes them.
"""

import re
from collections.abc import Callable, Generator, Iterable
from contextlib import suppress
from typing import Final

from aegis_replication.log import SnapshotMeta
from aegis_replication.storage.backup_file import BackupHead, BackupWriter
from aegis_replication.storage.files import Files
from aegis_replication.storage.snapshot_writing import writing_snapshot

OUTVOTED: Final = "outvoted"
"""The start of each copy's name. An engine's copies are in a directory of this name, beside the replicas'."""


def copy_name(group: int | str, exists: Callable[[str], bool]) -> str:
    """Return the name for the next copy of a group."""
    first = f"{OUTVOTED}-{group}-first"
    return f"{OUTVOTED}-{group}-last" if exists(first) else first


def group_of(name: str) -> int | None:
    """Return the group of the copy that has this name; None if `copy_name` doesn't give it."""
    found = re.fullmatch(f"{OUTVOTED}-([0-9]{{1,10}})-(first|last)", name)
    return int(found[1]) if found else None


def write_copy(
    files: Files, directory: str, head: BackupHead, meta: SnapshotMeta, pieces: Iterable[bytes]
) -> Generator[Callable[[], object] | None]:
    """Write a state as a backup, with one step for each piece. Raises DiskFailed.

    A step yields None, or work that waits for the disk and must be done before the next step.
    """
    draft = f"{directory}/draft-{OUTVOTED}-{head.group}"
    with writing_snapshot(draft, "backup"):
        with suppress(FileNotFoundError):
            files.unlink(draft)
        handle = files.open(draft, "create")
        try:
            writer = BackupWriter(draft, handle, files)
            writer.begin(head)
            writer.begin_part(head.group, meta)
            for piece in pieces:
                writer.append_piece(piece)
                yield None
            writer.end_part()
            yield writer.finish
        except BaseException:
            files.close(handle)
            with suppress(OSError):
                files.unlink(draft)
            raise
        files.close(handle)
        files.rename(draft, f"{directory}/{copy_name(head.group, files.list(directory).__contains__)}")
        yield lambda: files.sync_directory(directory)
