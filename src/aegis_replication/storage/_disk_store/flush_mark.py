"""The file that records how far RocksDB has flushed, independently of its MANIFEST.

RocksDB takes a truncated MANIFEST for an interrupted write: it opens an earlier state, and deletes the newer table
files. Checkpoints can't always reveal that, because loading or copying rows doesn't change a table's header.

The mark is a lower bound, so a missing or outdated one never makes an intact store look damaged. A different layout
needs a different file name.
"""

import os
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final

from aegis_replication._base.system.files import sync_descriptor

_FILE_NAME: Final = "flushed"
_MARK: Final = struct.Struct("<qq")  # a sequence number of RocksDB, and its complement as a check


def read_flush_mark(directory: str) -> int:
    """Return the sequence number up to which writes are known to have been flushed; 0 without a valid mark."""
    try:
        sequence, complement = _MARK.unpack_from(Path(directory, _FILE_NAME).read_bytes())
    except OSError, struct.error:
        return 0
    return int(sequence) if sequence == ~complement else 0


def write_flush_mark(directory: str, sequence: int) -> None:
    """Raise the mark to `sequence`, if the disk allows. It is overwritten in place, so a full disk can't erase it."""
    if sequence > read_flush_mark(directory):
        with suppress(OSError):
            (path := Path(directory, _FILE_NAME)).touch()
            with path.open("r+b") as file:
                os.write(file.fileno(), _MARK.pack(sequence, ~sequence))
                sync_descriptor(file.fileno())
