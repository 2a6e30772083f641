"""The launch record: what the node of the latest process ran, so that any other process can start the same node.

A record names a program, and a data directory must not be able to make anybody run one. So a record counts only if the
reader owns it, and its seal is right. The seal's key consists of the inodes and change times of two files, which no
copy, archive or change of owner preserves. One is in the directory. The other is the reader's own Python, which someone
who can write only to the directory, such as a container with the same user id, doesn't know.
"""

import contextlib
import hmac
import json
import os
from typing import Any

from aegis_replication._base.shared_files import SharedFiles, open_unlinked


def read_record(files: SharedFiles, python: str) -> dict[str, Any] | None:
    """Return the directory's record if this user has written it there, with the installation of `python`."""
    with contextlib.suppress(OSError), open(files.record, "rb", opener=open_unlinked) as file:
        found = os.fstat(file.fileno())
        if found.st_uid == os.geteuid() and not found.st_mode & 0o077:
            seal, _, content = file.read(found.st_size).partition(b"\n")
            if hmac.compare_digest(seal, _seal(files, python, content)):
                record: dict[str, Any] = json.loads(content)
                return record
    return None


def write_record(files: SharedFiles, python: str, record: dict[str, Any]) -> None:
    """Replace the record. It isn't flushed, because no process outlives a power failure. Raises OSError."""
    content = json.dumps(record).encode()  # unlike msgspec, it takes paths that aren't UTF-8
    with open(aside := f"{files.record}.tmp", "wb", opener=open_unlinked) as file:
        file.write(_seal(files, python, content) + b"\n" + content)
    os.replace(aside, files.record)


def _seal(files: SharedFiles, python: str, content: bytes) -> bytes:
    """Return the seal of a record's content. Raises OSError."""
    key = [(each.st_ino, each.st_ctime_ns) for each in map(os.stat, (files.start_lock, python))]
    return hmac.new(repr(key).encode(), content, "sha256").hexdigest().encode()
