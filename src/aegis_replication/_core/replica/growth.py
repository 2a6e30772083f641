"""Which commands add data, and are therefore refused while a group lacks room."""

import re
from collections import Counter
from collections.abc import Sequence
from typing import Final

from aegis_replication._core.transactions.commands import Commit, Prepare
from aegis_replication.state_machine.commands import (
    Batch,
    CompareAndSet,
    CompareAndStore,
    Delete,
    Increment,
    Operation,
    Put,
    Rewrite,
    Store,
    keys_of,
)
from aegis_replication.state_machine.coordination import Grant
from aegis_replication.state_machine.index_commands import is_status_key
from aegis_replication.state_machine.txn import Txn, Write

_JOB_KEY: Final = re.compile(rb"(.{0,512}?/\{[^}]{1,512}\}/)job/", re.DOTALL)  # the group is the queue's prefix


def adds_data(command: object) -> bool:
    """Return whether a decoded command creates a lease or writes a value.

    A call of a replicated class is judged by its effect instead, and the commands of other machines can't be judged.
    """
    if isinstance(command, Prepare | Commit):
        command = command.part
    if isinstance(command, Txn):
        return any(type(step) is Write and step.value is not None for step in command.steps)
    if isinstance(command, Batch):
        written = [keys_of(each)[0] for each in command.operations if _writes_value(each)]
        return bool(written) and not _are_moved_jobs(written, command.operations)
    return isinstance(command, Grant) or _writes_value(command)


def _writes_value(operation: object) -> bool:
    """Return whether an operation writes a value, other than to renew a job's claim or an index's status."""
    if isinstance(operation, CompareAndSet):
        if operation.value is None or (operation.expect_version and _JOB_KEY.match(operation.key)):
            return False
    elif not isinstance(operation, Put | Store | CompareAndStore | Rewrite | Increment):
        return False
    return not is_status_key(operation.key)


def _are_moved_jobs(written: Sequence[bytes], operations: Sequence[Operation]) -> bool:
    """Return whether the `written` keys only replace jobs that `operations` remove, as for a retry or a burial."""
    removed = (
        each.key for each in operations if type(each) is Delete or (type(each) is CompareAndSet and each.value is None)
    )
    ended = Counter(found[1] for key in removed if (found := _JOB_KEY.match(key)))
    # A moved job has one new key, and may have an id whose key points to that.
    moved = Counter(
        (queue, key.startswith(queue + b"id/")) for key in written for queue in ended if key.startswith(queue)
    )
    return moved.total() >= len(written) and all(count <= ended[queue] for (queue, _), count in moved.items())
