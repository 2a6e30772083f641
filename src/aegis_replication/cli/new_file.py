"""Writing a file that appears under its name only when it is complete."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from aegis_replication.errors import InvalidArgument
from aegis_replication.storage.files import RealFiles


@contextmanager
def new_file(file: Path, *, force: bool) -> Iterator[BinaryIO]:
    """Yield FILE.part, and make it `file` durably after the block. Without `force`, an existing file is refused."""
    if file.is_dir():
        raise InvalidArgument(f"{file} is a directory: name a file")
    if file.exists() and not force:
        raise InvalidArgument(f"{file} exists: give another name, or --force")
    temporary = file.with_name(file.name + ".part")
    try:
        with temporary.open("wb") as sink:
            yield sink
            sink.flush()
            os.fsync(sink.fileno())
        temporary.replace(file)
        RealFiles().sync_directory(str(file.parent.resolve()))
    finally:
        temporary.unlink(missing_ok=True)
