"""Which commands add data, and are therefore refused while a group lacks room."""

import re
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
        queues = _queues_with_ended_jobs(command.operations)
        return any(_writes_value(each, queues) for each in command.operations)
    return isinstance(command, Grant) or _writes_value(command, ())


def _writes_value(operation: object, exempt_prefixes: tuple[bytes, ...]) -> bool:
    """Return whether an operation writes a value, other than to renew a job's claim or an index's status."""
    if isinstance(operation, CompareAndSet):
        if operation.value is None or (operation.expect_version and _JOB_KEY.match(operation.key)):
            return False
    elif not isinstance(operation, Put | Store | CompareAndStore | Rewrite | Increment):
        return False
    return not (operation.key.startswith(exempt_prefixes) or is_status_key(operation.key))


def _queues_with_ended_jobs(operations: Sequence[Operation]) -> tuple[bytes, ...]:
    """Return the prefixes of the queues that lose a job. A retry or a burial writes that job under another key."""
    removed = (
        each.key for each in operations if type(each) is Delete or (type(each) is CompareAndSet and each.value is None)
    )
    return tuple({found[1] for key in removed if (found := _JOB_KEY.match(key))})
