"""Increments that give a new key a ttl.

Below entry format 11, no command does both, so the client predicts which keys exist. It creates the absent ones with
their ttl and increments the others, in one batch that fails without effect if a prediction is wrong. A prediction
doesn't depend on the value, so concurrent increments conflict only when a key is created or removed.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any

from aegis_replication._client.arguments import seconds_until
from aegis_replication._client.outcomes import settled_as
from aegis_replication.errors import Unavailable
from aegis_replication.state_machine.commands import (
    Batch,
    BatchResult,
    CheckRange,
    CompareAndStore,
    Delete,
    DeleteRange,
    Increment,
    IncrementExpiring,
    KeyValue,
    Operation,
)
from aegis_replication.state_machine.limits import REVISION_HIGHEST
from aegis_replication.state_machine.message import contains


def with_ttls(command: Increment | Batch, ttls_ms: Mapping[int, int]) -> IncrementExpiring | Batch:
    """Return `command` as entry format 11 expresses it. `ttls_ms` has the ttls of its increments, by position."""
    if isinstance(command, Increment):
        return IncrementExpiring(command.key, command.by, ttls_ms[0])
    operations: list[Any] = [*command.operations]
    for position, ttl_ms in ttls_ms.items():
        operations[position] = IncrementExpiring(operations[position].key, operations[position].by, ttl_ms)
    return Batch(tuple(operations), command.conditions)


async def write_counters(
    write: Callable[[Batch, float], Awaitable[BatchResult]],
    get_many: Callable[[list[bytes], float], Awaitable[Sequence[KeyValue | None]]],
    command: Increment | Batch,
    ttls_ms: Mapping[int, int],
    seconds: float,
) -> Any:
    """Execute `command` by prediction, and return its result. `ttls_ms` is that of `with_ttls`."""
    batch = command if isinstance(command, Batch) else Batch((command,))
    operations: Sequence[Any] = batch.operations
    keys = [*dict.fromkeys(operations[position].key for position in ttls_ms)]
    deadline, absent = asyncio.get_running_loop().time() + seconds, set[bytes]()
    while True:
        planned, positions = _plan(operations, ttls_ms, absent)
        finish = partial(_result_of, command, planned, positions)
        with settled_as(finish):
            result = await write(Batch(planned, batch.conditions), seconds)
        if (answer := finish(result)) is not None:
            return answer
        if asyncio.get_running_loop().time() >= deadline:
            raise Unavailable("increment: timed out while its keys were created or removed; nothing was written")
        if len(keys) == 1:
            absent ^= {*keys}
        else:
            found = await get_many(keys, seconds_until(deadline))
            absent = {key for key, item in zip(keys, found, strict=True) if item is None}
        seconds = seconds_until(deadline)


def _plan(
    operations: Sequence[Any], ttls_ms: Mapping[int, int], absent: set[bytes]
) -> tuple[tuple[Operation, ...], list[int]]:
    """Return what to send if the keys `absent` don't exist, and the position of each of `operations` in it."""
    planned: list[Operation] = []
    positions: list[int] = []
    exists: dict[bytes, bool] = {}  # the keys that earlier operations have written
    cleared: list[DeleteRange] = []
    for position, operation in enumerate(operations):
        if type(operation) is DeleteRange:
            cleared.append(operation)
            exists = {key: state for key, state in exists.items() if not _covers(operation, key)}
        else:
            key = operation.key
            if position in ttls_ms:
                if not exists.get(key, key not in absent and not any(_covers(each, key) for each in cleared)):
                    operation = CompareAndStore(key, b"%d" % operation.by, None, 0, 0, ttls_ms[position])
                elif key not in exists:
                    planned.append(CheckRange(0, 0, key, key + b"\0", 1, REVISION_HIGHEST))
            exists[key] = type(operation) is not Delete
        positions.append(len(planned))
        planned.append(operation)
    return tuple(planned), positions


def _covers(deletion: DeleteRange, key: bytes) -> bool:
    """Return whether `deletion` removes `key`."""
    return contains((deletion.start, deletion.end), key)


def _result_of(
    command: Increment | Batch, planned: Sequence[Operation], positions: list[int], result: BatchResult
) -> Any:
    """Return the result of `command`, given that of the planned operations; None if a prediction was wrong."""
    if result.failed is not None:
        return result if isinstance(command, Batch) and result.failed < len(command.conditions) else None
    sums = {at: int(each.value) for at, each in enumerate(planned) if type(each) is CompareAndStore}
    results = tuple(sums.get(at, result.results[at]) for at in positions)
    return BatchResult(True, results) if isinstance(command, Batch) else results[0]
