"""Keeps the second copy of the users up to date, in the data directory of a node without shards."""

import logging
from contextlib import suppress

from aegis_replication._base.ids import DATA_GROUP
from aegis_replication._core.consensus.configuration import ConfigurationStack, decode_configuration
from aegis_replication.errors import CorruptRecord
from aegis_replication.log import Kind, make_entry
from aegis_replication.storage.access_copy import read_access_copy, write_access_copy
from aegis_replication.storage.base import Storage
from aegis_replication.storage.directory import LOG_NAME, DirectoryStorage

log = logging.getLogger("aegis.node")


def update_access_copy(storage: Storage, configurations: ConfigurationStack) -> None:
    """Copy the newest configuration, unless the copy has its access rules. A node that never had users has no copy."""
    if not isinstance(storage, DirectoryStorage) or storage.identity.is_sharded:
        return
    path, current = f"{storage.path}/{LOG_NAME}", configurations.current
    with suppress(CorruptRecord, OSError):  # an unreadable copy is replaced
        copy = read_access_copy(storage.files, path)
        if current.access == (b"" if copy is None else decode_configuration(copy.payload).access):
            return
    entry = make_entry(DATA_GROUP, *configurations.newest, Kind.CONFIGURATION, current.encode())
    try:
        write_access_copy(storage.files, path, entry)
    except OSError as error:  # no failure, because a token must be revocable on a full disk too
        log.warning("node=%s: the second copy of the users can't be written: %s", storage.identity.node, error)
