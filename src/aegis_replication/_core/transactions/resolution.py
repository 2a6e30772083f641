"""Resolution: how the outcome of a transaction reaches the shards that have prepared it.

The steps are Decide at the primary shard, Resolve at a participant, and Forget at the primary. Each is idempotent and
never becomes wrong, so any node may start, repeat or abandon the sequence without keeping state.
"""

from collections.abc import Iterable
from typing import Any, NamedTuple

from aegis_replication._base.ids import GroupId
from aegis_replication._core.transactions.commands import (
    ITEMS_MAX,
    Decide,
    Forget,
    Resolution,
    Resolve,
    TransactionId,
    primary_of,
)


class Step(NamedTuple):
    """One item of a resolution command, and the shard that it goes to."""

    shard: GroupId
    kind: type[Resolution]
    item: tuple[TransactionId, Any]


def decide_step(transaction: TransactionId, shard: GroupId) -> Step:
    """Return the first step in resolving a transaction of unknown outcome that `shard` may have prepared."""
    return Step(primary_of(transaction), Decide, (transaction, shard))


def resolve_step(transaction: TransactionId, shard: GroupId, *, is_committed: bool) -> Step:
    """Return the step that tells `shard` the outcome of a transaction."""
    return Step(shard, Resolve, (transaction, is_committed))


def steps_after(shard: GroupId, command: Resolution, result: Any) -> list[Step]:
    """Return the steps that follow once `shard` has applied `command` with this result."""
    if isinstance(command, Decide):
        return [resolve_step(*item, is_committed=found) for item, found in zip(command.items, result, strict=True)]
    if isinstance(command, Resolve):
        return [Step(primary_of(each), Forget, (each, shard)) for each, is_committed in command.items if is_committed]
    return []


def commands_for(steps: Iterable[Step]) -> list[tuple[GroupId, Resolution]]:
    """Pack `steps` into as few commands as possible, and return each with its shard."""
    gathered: dict[tuple[GroupId, type[Resolution]], list[Any]] = {}
    for shard, kind, item in steps:
        gathered.setdefault((shard, kind), []).append(item)
    return [
        (shard, kind(tuple(items[first : first + ITEMS_MAX])))
        for (shard, kind), items in gathered.items()
        for first in range(0, len(items), ITEMS_MAX)
    ]
