"""A second copy of the log entry that has last changed the users, so that cutting a damaged log can't lose them."""

from contextlib import suppress
from typing import Final

from aegis_replication.errors import CorruptRecord, ProtocolError
from aegis_replication.log import Entry, decode_entry
from aegis_replication.storage.files import Files, opened

ACCESS_COPY_NAME: Final = "users"


def write_access_copy(files: Files, log_path: str, entry: Entry) -> None:
    """Replace the copy in the directory `log_path`, atomically and durably. Raises OSError."""
    path = f"{log_path}/{ACCESS_COPY_NAME}"
    with suppress(FileNotFoundError):
        files.unlink(f"{path}.tmp")
    with opened(files, f"{path}.tmp", "create") as handle:
        files.pwritev(handle, (entry.frame,), 0)
        files.sync(handle)
    files.rename(f"{path}.tmp", path)
    files.sync_directory(log_path)


def read_access_copy(files: Files, log_path: str) -> Entry | None:
    """Return the copy in the directory `log_path`; None if there is none. Raises CorruptRecord and OSError."""
    path = f"{log_path}/{ACCESS_COPY_NAME}"
    try:
        with opened(files, path, "read") as handle:
            return decode_entry(files.pread(handle, files.size(handle), 0))
    except FileNotFoundError:
        return None
    except ProtocolError as error:
        raise CorruptRecord(path, 0, "a copy of the users", str(error)) from None
