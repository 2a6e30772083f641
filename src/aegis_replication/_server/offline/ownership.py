"""Keeping a data directory usable for its owner when root runs an offline tool or a node on it."""

import os
import stat
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Final

from aegis_replication._base.system.files import O_DIRECTORY
from aegis_replication._base.system.owners import hand_over, is_root
from aegis_replication.config import remembered
from aegis_replication.errors import StorageError
from aegis_replication.storage._disk_store.opening import EXPORTS_NAME, STORE_NAME
from aegis_replication.storage.directory import (
    IDENTITY_NAME,
    LOCK_NAME,
    LOG_NAME,
    MACHINES_NAME,
    QUARANTINE_DIRECTORY_PREFIX,
    SECOND_CLUSTER_NAME,
    SNAPSHOTS_NAME,
    SQLITE_VERSION_NAME,
)
from aegis_replication.storage.files import Files, RealFiles

_NODE_NAMES: Final = frozenset(
    (
        IDENTITY_NAME,
        LOCK_NAME,
        LOG_NAME,
        SNAPSHOTS_NAME,
        STORE_NAME,
        EXPORTS_NAME,
        MACHINES_NAME,
        SECOND_CLUSTER_NAME,
        SQLITE_VERSION_NAME,
        remembered.FILE_NAME,
    )
)


@contextmanager
def keeping_owner(directory: str | os.PathLike[str], files: Files | None = None) -> Iterator[None]:
    """Give what root writes in `directory` during the block to the directory's owner, also if the block fails.

    That includes the node's files that an earlier, killed run has left to root, but nothing else that was there.
    A missing directory goes to the owner of its nearest parent, unless that is shared like /tmp.
    Does nothing for other callers, or if the owner is root. Raises StorageError if the system refuses.
    """
    if not (is_root() and isinstance(files, RealFiles | None) and (found := _find_owned_directory(directory))):
        yield
        return
    existing, missing = found
    descriptor = os.open(existing, os.O_RDONLY | O_DIRECTORY)
    try:
        owner = os.fstat(descriptor)
        foreign = {name for name in os.listdir(descriptor) if not name.startswith(QUARANTINE_DIRECTORY_PREFIX)}
        try:
            yield
        finally:
            try:
                for name in {missing} if missing else set(os.listdir(descriptor)) - (foreign - _NODE_NAMES):
                    hand_over(descriptor, name, owner)
            except OSError as error:
                raise StorageError(
                    f"{directory}: the files were written, but can't be given to the directory's owner "
                    f"({error.strerror}): run `chown -R {owner.st_uid}:{owner.st_gid}` on it before you start the node"
                ) from None
    finally:
        os.close(descriptor)


def keeping_node_owner(directory: str | None) -> AbstractContextManager[None]:
    """Return `keeping_owner` if a user owns the node in `directory`. A node that root has created stays root's."""
    try:
        if directory and os.stat(os.path.join(directory, IDENTITY_NAME)).st_uid:
            return keeping_owner(directory)
    except OSError, ValueError:  # the node is new, or its start will report the problem
        pass
    return nullcontext()


def _find_owned_directory(directory: str | os.PathLike[str]) -> tuple[str, str] | None:
    """Return the existing part of a path, and the first missing name or ""; None if no user owns that place."""
    existing, missing = os.path.realpath(directory), ""
    while not os.path.lexists(existing):
        existing, missing = os.path.split(existing)
    found = os.lstat(existing)
    is_shared = missing and found.st_mode & stat.S_ISVTX
    return (existing, missing) if stat.S_ISDIR(found.st_mode) and found.st_uid and not is_shared else None
