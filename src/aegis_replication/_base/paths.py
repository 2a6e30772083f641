"""Functions on the path of a data directory, for clients too. `storage.directory` opens the directory."""

import contextlib
import os
from collections.abc import Iterator
from typing import Final

from aegis_replication.errors import StorageError, cure_of

IDENTITY_NAME: Final = "identity"


@contextlib.contextmanager
def storage_errors(path: str) -> Iterator[None]:
    """Raise an OSError in the block as a StorageError that names the path and says what to do."""
    try:
        yield
    except OSError as error:
        raise StorageError(f"{error.filename or path}: {error.strerror or error}: {cure_of(error)}") from error


def has_identity(root: str | os.PathLike[str]) -> bool:
    """Return whether the path is already a data directory. If not, a starting node creates one there."""
    return os.path.exists(os.path.join(root, IDENTITY_NAME))


def absolute_path(path: str | os.PathLike[str]) -> str:
    """Return `path` independent of the working directory, which may be deleted later.

    Unlike `abspath`, resolve only a leading "..": a later one may follow a link, but the working directory has none.
    """
    if os.path.isabs(path):
        return os.fspath(path)
    start = os.getcwd()
    steps = os.fspath(path).split(os.sep)
    while steps and steps[0] in (os.curdir, os.pardir):
        start = os.path.normpath(os.path.join(start, steps.pop(0)))
    return os.path.join(start, *steps)


def directory_of(storage: object) -> str:
    """Return the data directory that a `path` or `storage` argument names; "" for other storage."""
    if storage == "memory" or not isinstance(storage, str | os.PathLike):
        return ""
    directory: str = os.fspath(storage)
    return "./memory" if directory == "memory" else directory  # a Path is always a directory, and drops its "./"
