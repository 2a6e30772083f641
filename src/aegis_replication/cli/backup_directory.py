"""A directory that keeps the newest backups of a cluster, for `aegis backup --keep`."""

import re
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from aegis_replication._core.consensus.configuration import decode_configuration
from aegis_replication.cli.exit_codes import Conflict
from aegis_replication.cli.output import say
from aegis_replication.errors import AegisError
from aegis_replication.storage.backup_file import BackupHead, BackupReader
from aegis_replication.storage.files import RealFiles

# The number orders the backups, because a clock can be set back.
_NAME: Final = re.compile(r"(?P<cluster>.*)-(?P<number>\d{6,})-\d{8}T\d{6}Z\.backup")
_DRAFT_NAME: Final = ".aegis-new"


def locked_draft(directory: Path, stack: ExitStack) -> Path:
    """Lock `directory` until `stack` closes, and return the path for a new backup. Raises Conflict."""
    files = RealFiles()
    try:
        stack.callback(files.close, files.lock(str(directory / ".aegis-lock"), b"aegis backup"))
    except BlockingIOError:
        raise Conflict(f"{directory}: another backup into this directory is running: try again later") from None
    for leftover in directory.glob(f"{_DRAFT_NAME}*"):  # of a killed run
        leftover.unlink()
    return directory / _DRAFT_NAME


def rotate(draft: Path, head: BackupHead, keep: int) -> Path:
    """Name the backup `draft` durably, keep only the newest `keep` intact ones of its cluster, and return its path."""
    names = {path: name for path in draft.parent.iterdir() if (name := _NAME.fullmatch(path.name))}
    number = max((int(name["number"]) for name in names.values()), default=0) + 1
    taken = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(head.taken_unix_ms // 1000))
    cluster = re.sub(r"[^\w-]", "_", head.cluster, flags=re.ASCII)[:100]
    new = draft.rename(draft.with_name(f"{cluster}-{number:06}-{taken}.backup"))
    RealFiles().sync_directory(str(new.parent))
    if own := _cluster_of(new):
        found = [(int(name["number"]), path) for path, name in names.items() if name["cluster"] == cluster]
        older = [path for _, path in sorted(found, reverse=True) if not path.is_symlink() and _cluster_of(path) == own]
        for path in older[keep - 1 :]:
            path.unlink()
            say(f"aegis: deleted {path}")
    return new


def _cluster_of(path: Path) -> tuple[str, int] | None:
    """Return the name and id of a backup's cluster. Warn and return None if any of it is damaged or unreadable."""
    try:
        with BackupReader(str(path)) as backup:
            backup.verify()
            return backup.head.cluster, decode_configuration(backup.meta.configuration).origin
    except AegisError as error:
        say(f"aegis: neither counted nor deleted: {error}")
    except OSError as error:
        say(f"aegis: neither counted nor deleted: {path}: {error.strerror}: check the disk")
    return None
