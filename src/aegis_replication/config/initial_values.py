"""The check that a node's classes have the same initial values and layout as at its earlier starts.

A node replays its log on top of these values, so other ones would change the effect of acknowledged commands.
"""

import contextlib
import logging
from pathlib import Path
from typing import Final

import msgspec

from aegis_replication.config.remembered import replace_file
from aegis_replication.state_machine._user.initial_values import (
    InitialValues,
    differing_values,
    initial_values,
    user_machines,
)
from aegis_replication.state_machine._user.layouts import layout_of
from aegis_replication.state_machine.base import Machine
from aegis_replication.storage.base import Storage
from aegis_replication.storage.directory import DirectoryStorage

log = logging.getLogger("aegis.state_machine")

FILE_NAME: Final = "initial-values"

_CHANGES_SHOWN_MAX: Final = 10


def check_initial_values(storage: Storage, machine: Machine) -> None:
    """Record the initial values and layout of a new machine in the data directory, and warn of each that has changed.

    The start is never refused. Many changes are harmless, such as a start time that only queries read, and whether a
    logged command depends on a value can't be told from the class. Instead the first value stays on record, so that
    every start warns until the value is restored or the file is deleted.
    """
    if not isinstance(storage, DirectoryStorage) or not user_machines(machine):
        return
    current = initial_values(machine)
    path, incarnation = Path(storage.path, FILE_NAME), storage.identity.log_incarnation
    earlier: InitialValues = {}
    with contextlib.suppress(OSError, msgspec.DecodeError):
        earlier = msgspec.json.decode(path.read_bytes(), type=dict[int, InitialValues]).get(incarnation, {})
    if changed := differing_values(earlier, current):
        log.warning(
            "node=%s: the initial value of %s differs from that at an earlier start. If a command reads it, logged "
            "commands now have another effect: restore the value, and make __init__ deterministic. To accept the new "
            "value instead, delete %s",
            storage.identity.node,
            ", ".join(changed),
            path,
        )
    recorded = earlier | {name: digests for name, digests in current.items() if name not in changed}
    recorded |= _check_layout(machine, earlier, storage.identity.node, path)
    if recorded != earlier:
        replace_file(Path(storage.pinned_path, FILE_NAME), msgspec.json.encode({incarnation: recorded}))


def _check_layout(machine: Machine, earlier: InitialValues, node: str, path: Path) -> InitialValues:
    """Warn if the layout of `machine` gives stored data another meaning. Return what to record of it."""
    layout = layout_of(machine, earlier)
    varying = differing_values(layout, layout_of(machine, earlier))  # defaults such as those of uuid4
    if not (changed := sorted({*differing_values(earlier, layout), *varying})):
        return layout
    log.warning(
        "node=%s: data that was stored or logged earlier may have another meaning now, and replicas may diverge, "
        "because these have changed: %s. Add parameters, fields and auto() members last, with a default that never "
        "varies. To accept the change instead, delete %s",
        node,
        ", ".join(changed[:_CHANGES_SHOWN_MAX]),
        path,
    )
    return {}  # otherwise moving an inserted name to the end would count as another change
