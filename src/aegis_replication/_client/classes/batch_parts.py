"""Sends one shard its part of a batch. If the engine asks for that, the part is divided further, by key."""

from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Final

from aegis_replication._client.arguments import deadline_in, seconds_until
from aegis_replication._client.own_calls import own_result
from aegis_replication._client.rpc.groups import Group
from aegis_replication._client.rpc.levels import QUORUM
from aegis_replication._client.sharding.layouts import gather_by_shard
from aegis_replication._core.engines.shards.batches import READING_BATCH, Batch
from aegis_replication.errors import CommandFailed
from aegis_replication.state_machine import commands
from aegis_replication.state_machine.message import OwnCall

_QUERIES_AT_ONCE: Final = 64  # for each shard


class _ResultsByKey(list[Any]):
    """The results of one shard, as opposed to a single result that is a list."""


def flattened(outcomes: Iterable[Any]) -> list[Any]:
    """Return the results of `write_part` for several shards as one list."""
    return [result for each in outcomes for result in (each if type(each) is _ResultsByKey else [each])]


async def write_part(batch: Batch, command: Any, group: Group, seconds: float) -> Any:
    """Apply the part of one group. The commands for its keys form one transaction, and so one entry."""
    name, deadline = type(command).__name__, deadline_in(seconds)
    try:
        body = await group.write(batch.call_for(group.shard), QUORUM, seconds, name)
        return own_result(command, body, is_command=True)
    except CommandFailed as refusal:
        if refusal.kind != READING_BATCH:
            raise
    calls: list[Any] = batch.calls_by_key(group.shard)
    applied = await group.write(commands.Batch(tuple(calls)), QUORUM, seconds_until(deadline), name)
    return _ResultsByKey(own_result(command, body, is_command=True) for body in applied.results)


async def read_part(
    batch: Batch, read: Callable[[OwnCall, Group, float], Coroutine[Any, Any, Any]], group: Group, seconds: float
) -> list[Any]:
    """Return the bodies of the answers to the part of one group."""
    deadline = deadline_in(seconds)
    try:
        return [await read(batch.call_for(group.shard), group, seconds)]
    except CommandFailed as refusal:
        if refusal.kind != READING_BATCH:
            raise
    calls, bodies = batch.calls_by_key(group.shard), list[Any]()
    for start in range(0, len(calls), _QUERIES_AT_ONCE):
        some = enumerate(calls[start : start + _QUERIES_AT_ONCE])
        answers = await gather_by_shard({number: read(call, group, seconds_until(deadline)) for number, call in some})
        bodies += answers.values()
    return bodies
