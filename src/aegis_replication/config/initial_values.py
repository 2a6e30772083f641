"""The check that a node's classes have the same initial values as at its earlier starts.

A node replays its log on top of these values, so other ones would change the effect of acknowledged commands.
"""

import contextlib
import logging
from pathlib import Path
from typing import Final

import msgspec

from aegis_replication._base.ids import DATA_GROUP
from aegis_replication.config.remembered import replace_file
from aegis_replication.errors import ConfigError
from aegis_replication.state_machine._user.initial_values import (
    InitialValues,
    differing_values,
    initial_values,
    names_read_by_commands,
)
from aegis_replication.state_machine.base import Machine
from aegis_replication.state_machine.key_value import key_value_of
from aegis_replication.storage.base import Storage
from aegis_replication.storage.directory import DirectoryStorage, storage_errors

log = logging.getLogger("aegis.state_machine")

FILE_NAME: Final = "initial-values"


def check_initial_values(storage: Storage, machine: Machine) -> None:
    """Record the initial values of a new machine in the data directory. Raises ConfigError if one has changed.

    A change that can't affect the replay is only a warning: no command reads the attribute, or the snapshot of a single
    class replaces it.
    """
    if not isinstance(storage, DirectoryStorage) or not (current := initial_values(machine)):
        return
    path, incarnation = Path(storage.path, FILE_NAME), storage.identity.log_incarnation
    earlier: InitialValues = {}
    with contextlib.suppress(OSError, msgspec.DecodeError):
        earlier = msgspec.json.decode(path.read_bytes(), type=dict[int, InitialValues]).get(incarnation, {})
    if changed := differing_values(earlier, current):
        what = f"the initial value of {', '.join(changed)} differs from that at this node's last start"
        with storage_errors(storage.path):
            is_replaced = key_value_of(machine) is None and DATA_GROUP in storage.snapshots.groups()
        if not is_replaced and not names_read_by_commands(machine).isdisjoint(changed):
            raise ConfigError(
                f"{what}, which would change the effect of logged commands: restore the value, and make __init__ "
                f"deterministic. To accept the new value instead, delete {path}"
            )
        log.warning("node=%s: %s: unless that is intended, make __init__ deterministic", storage.identity.node, what)
    if earlier | current != earlier:
        replace_file(path, msgspec.json.encode({incarnation: earlier | current}))
