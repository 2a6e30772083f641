"""The commands of a storage engine in one transaction."""

from typing import Any

from aegis_replication._base.ids import DATA_GROUP, GroupId
from aegis_replication._client.dispatcher import Dispatcher
from aegis_replication._client.own_calls import own_call, own_result
from aegis_replication._client.rpc.groups import Write
from aegis_replication._client.rpc.levels import QUORUM
from aegis_replication._client.transactions.attempt import Attempt
from aegis_replication._core.transactions.coordinator import split_by_shard
from aegis_replication.errors import InvalidArgument, LimitExceeded
from aegis_replication.state_machine._requests import Command
from aegis_replication.state_machine.commands import OPERATIONS_PER_BATCH_MAX, Batch, BatchResult


class EngineCommands:
    """Buffers commands. As a CommitHook, it sends them in place of the transaction's batch of keys."""

    has_writes = True

    def __init__(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._commands: list[Command[Any]] = []
        self._calls: list[Any] = []  # OwnCalls
        self._shards: list[GroupId] = []
        self.committed: BatchResult | None = None

    async def add(self, attempt: Attempt, shard: int, command: Command[Any]) -> None:
        """Add a command to the commit of `attempt`. Raises InvalidArgument or TransactionEnded."""
        attempt.require_open()
        call, name = own_call(command), type(command).__name__
        await self._dispatcher.route(name, attempt.time_left())
        shards = self._dispatcher.routes.map
        if type(shard) is not int or not (shards.get(shard) if shards else shard == DATA_GROUP):
            advice = "give the result of db.shard_of(key)" if shards else f"this cluster has only shard {DATA_GROUP}"
            raise InvalidArgument(f"{name}: shard {shard!r:.80} doesn't exist: {advice}")
        if len(self._calls) >= OPERATIONS_PER_BATCH_MAX:
            raise LimitExceeded("a transaction", len(self._calls) + 1, OPERATIONS_PER_BATCH_MAX, "commands")
        attempt.hook(EngineCommands, lambda: self)
        self._commands.append(command)
        self._calls.append(call)
        self._shards.append(shard)

    async def __call__(
        self, write: Write, batch: Batch, /, consistency: str | None, timeout: float | None, *, name: str
    ) -> BatchResult:
        """Apply all commands or none. The level is "quorum", because "all" waits by means of a query on keys."""
        if batch.operations or batch.conditions:
            raise InvalidArgument(f"{name}: give either operations on keys or commands of a storage engine, not both")
        router, seconds = await self._dispatcher.route(name, timeout)
        calls, shards = Batch(tuple(self._calls)), iter(self._shards)
        if len(parts := split_by_shard(calls, lambda _: [next(shards)])) > 1:
            result = await router.commit_whole_shards(parts, seconds, name)
        else:
            group = router.layout.groups[self._shards[0]] if self._dispatcher.routes.map else self._dispatcher.unsharded
            result = await group.write(calls, QUORUM, seconds, name)
        self.committed = result
        return result

    def decode(self, result: BatchResult | None) -> Any:
        """Return the commands' typed results, or `result` itself if there are no commands. Raises UnreadableResult."""
        if result is None or not self._commands:
            return result
        return [own_result(*each, is_command=True) for each in zip(self._commands, result.results, strict=True)]
