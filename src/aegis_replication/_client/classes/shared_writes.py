"""The transaction by which `call_all` changes the tables that every shard has."""

from collections.abc import Callable
from typing import Any

from aegis_replication._client.own_calls import own_call, own_result
from aegis_replication._client.own_routing import addressed
from aegis_replication._client.rpc.levels import QUORUM
from aegis_replication._client.sharding.key_router import retry_on_split
from aegis_replication._client.sharding.layouts import Layout
from aegis_replication._client.sharding.shards import ShardedRouter
from aegis_replication._core.transactions.commands import agreeing
from aegis_replication._core.transactions.coordinator import AgreeingCoordinator, split_by_shard
from aegis_replication.errors import OutcomeUnknown, Settled
from aegis_replication.state_machine.commands import Batch, BatchResult


async def commit_in_all_shards(router: ShardedRouter, command: Any, seconds: float) -> list[Any]:
    """Apply a command that changes shared tables in all shards or in none, and return their results."""
    call, name = own_call(command), type(command).__name__

    async def commit(layout: Layout, seconds: float) -> list[Any]:
        """Commit in the shards of `layout`. Raises ShardSplit."""
        calls: list[Any] = [addressed(call, shard) for shard in layout.map]
        batch, targets = Batch(tuple(calls)), iter(layout.map)
        parts = split_by_shard(batch, lambda _: [next(targets).id])

        def decode(result: BatchResult) -> list[Any]:
            """Return the typed results. A lone shard's checksum follows them."""
            return [own_result(command, body, is_command=True) for body in result.results[: len(calls)]]

        try:
            if len(parts) > 1:
                return decode(await router.commit_whole_shards(layout, parts, seconds, name, AgreeingCoordinator))
            return decode(await layout.groups[min(parts)].write(agreeing(batch), QUORUM, seconds, name))
        except OutcomeUnknown as error:
            raise _with_decoded_result(error, decode) from None

    return await retry_on_split(router, commit, seconds)


def _with_decoded_result(error: OutcomeUnknown, decode: Callable[[BatchResult], Any]) -> OutcomeUnknown:
    """Return an error whose `settle` decodes the result of a commit."""

    async def settle(timeout: float | None) -> Settled:
        """Return the outcome."""
        try:
            is_applied, result = await error.settle(timeout=timeout)
        except OutcomeUnknown as again:
            raise _with_decoded_result(again, decode) from None
        return Settled(is_applied, decode(result) if result else None)

    return OutcomeUnknown(error.what, error.why, settle)
