"""The client's side of the request that shards a running cluster."""

import asyncio
from collections.abc import Iterator
from typing import Final

from aegis_replication._client.arguments import seconds_until
from aegis_replication._client.dispatcher import Dispatcher
from aegis_replication._client.rpc.timeouts import RETRY_SECONDS
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.admin import encode_admin
from aegis_replication._core.protocol.management import (
    Describe,
    EnableShards,
    ShardingPlan,
    ShardOverview,
    decode_overview,
    decode_plan,
    encode_management,
)
from aegis_replication.errors import ChangeRefused, DeadlineExceeded, InvalidCommand, Retryable
from aegis_replication.shard.catalog import Sharding, from_stored

_CONSEQUENCES: Final = (
    "this can't be undone: the strategy is fixed, and the shards can't become one group again",
    "calls pause during the change and each split; with the memory store, the pause grows with the data",
    "the etcd gateway stops working",
    "get_many, list, scan, count and delete_range are no longer atomic; transactions and snapshots remain so",
    "versions are comparable, and watch events are ordered, only within a shard",
)
_ENGINE_CONSEQUENCES: Final = (
    _CONSEQUENCES[0],
    "calls pause during the change, for about an election; the engine's files aren't copied",
    "a request without a ShardKey then needs call_all or query_all, which return a result for each shard",
)


async def enable_shards(dispatcher: Dispatcher, request: EnableShards, deadline: float) -> ShardOverview:
    """Send the request, and return the catalog's first overview.

    A dry run on a cluster without shards returns an overview of revision 0, with the consequences as `notes`.
    """
    plan = decode_plan(await dispatcher.request(wire.ADMIN, request, encode_admin(request), deadline))
    sharding = from_stored(plan.sharding)
    if (present := describe_layout(sharding)) != describe_layout(from_stored(request.sharding)):
        raise ChangeRefused(
            f"this cluster is already sharded, and began with {present}: see `aegis shard map`, and add shards with "
            "`aegis shard split`. Nothing was changed"
        )
    if request.is_dry_run and not plan.was_sharded:
        notes = tuple(_notes(plan, has_engine=dispatcher.connector.identity.has_engine))
        return ShardOverview(0, sharding, (), (), (), (), (), 0.0, 0, 0, notes)
    query = Describe()
    while True:
        try:
            return decode_overview(await dispatcher.request(wire.MANAGE, query, encode_management(query), deadline))
        except (InvalidCommand, Retryable, DeadlineExceeded) as error:  # InvalidCommand: the node hasn't converted yet
            if seconds_until(deadline) <= RETRY_SECONDS:
                raise DeadlineExceeded(
                    f"shards are enabled, but the catalog doesn't answer yet ({error}): repeat the call to wait for it"
                ) from None
        await asyncio.sleep(RETRY_SECONDS)


def describe_layout(sharding: Sharding) -> str:
    """Return the strategy and the number of shards, such as "4 hash shards"."""
    count = "an automatic number of" if sharding.auto else sharding.shards_min
    return f"{count} {sharding.strategy} shard{'' if count == 1 else 's'}"


def _notes(plan: ShardingPlan, *, has_engine: bool) -> Iterator[str]:
    """Yield what an operator should know before the change."""
    yield from _ENGINE_CONSEQUENCES if has_engine else _CONSEQUENCES
    if (factor := plan.sharding.replication_factor) < (voters := len(plan.voters)):
        yield (
            f"each key will be on {factor} of the {voters} voters, and a majority of these {factor} must stay up: to "
            f"keep it on all, set the replication factor to {voters}"
        )
    yield from plan.notes
