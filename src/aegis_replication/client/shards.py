"""Calls on a sharded cluster: which shards each one goes to, and how their answers become one result."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from typing import Any

from aegis_replication.client.arguments import Result, seconds_until
from aegis_replication.client.commits import Commits
from aegis_replication.client.groups import Group
from aegis_replication.client.levels import QUORUM, READINGS, Reading
from aegis_replication.client.merging import Merge
from aegis_replication.client.unsettled import UnsettledTransactions, find_unsettled
from aegis_replication.cross_shard.coordinator import divide
from aegis_replication.errors import (
    AegisError,
    InvalidCommand,
    LimitExceeded,
    NotEverywhere,
    OutcomeUnknown,
    Unavailable,
)
from aegis_replication.ids import GroupId
from aegis_replication.partition.slots import hash_tag
from aegis_replication.shard.map import Shard, ShardMap
from aegis_replication.state_machine.commands import (
    KEYS_PER_REPLY_MAX,
    OPERATIONS_PER_BATCH_MAX,
    Batch,
    Command,
    Condition,
    Count,
    DeleteRange,
    Keys,
    KeyValue,
    Operation,
    Page,
    Query,
    Range,
    decode_result,
    prefix_end,
)
from aegis_replication.state_machine.two_phase import TransactionId


class Shards:
    """The shards of a cluster as one client uses them. Each part of a result is current by itself."""

    __slots__ = ("_commits", "_groups", "_map")

    def __init__(self, shards: ShardMap, make_group: Callable[[Shard], Group]) -> None:
        self._map = shards  # only its ranges are used, which no move changes
        self._groups = {shard.id: make_group(shard) for shard in shards}
        self._commits = Commits(self._groups)

    # --- which shard ---

    def id_of(self, key: bytes) -> GroupId:
        """Return the id of the shard that holds `key`."""
        return self._map.shard_for_key(key).id

    def group_of(self, key: bytes) -> Group:
        """Return the shard that holds `key`."""
        return self._groups[self._map.shard_for_key(key).id]

    def _ids_of_piece(self, piece: Condition | Operation) -> list[GroupId]:
        """Return the shards that a condition or operation of a batch is about. Raises InvalidCommand."""
        if not isinstance(piece, DeleteRange):
            if not hasattr(piece, "key"):
                raise InvalidCommand(f"batch: {piece!r:.80} is no condition or operation: give Put, Delete or the like")
            return [self.id_of(piece.key)]
        shards = self._ids_of_range(piece.start, piece.end)
        if piece.limit and len(shards) > 1:
            raise InvalidCommand(
                f"batch: the range from {piece.start[:60]!r} spans shards, so it can't have a limit: leave the limit "
                "out, or use delete_range()"
            )
        return shards

    def _ids_of_range(self, start: bytes, end: bytes | None) -> list[GroupId]:
        """Return the shards that may hold keys of a range: only one if all its keys have the same hash tag."""
        shards = self._map.shards_for_range(start, end)
        if self._map.strategy == "hash" and _has_one_tag(start, end):
            return [self.id_of(start)]
        return [shard.id for shard in shards] or [self.id_of(start)]

    # --- reads ---

    async def get_many(
        self, keys: list[bytes], reading: Reading | None, seconds: float, name: str = ""
    ) -> list[KeyValue | None]:
        """Return what `keys` hold, in their order."""
        owners = [self.id_of(key) for key in keys]
        parts: dict[GroupId, list[bytes]] = {}
        for key, shard in zip(keys, owners, strict=True):
            parts.setdefault(shard, []).append(key)
        found = await _gather({id_: self._groups[id_].get_many(parts[id_], reading, seconds, name) for id_ in parts})
        items = {shard: iter(part) for shard, part in found.items()}
        return [next(items[shard]) for shard in owners]

    async def read_range(self, query: Range | Count, reading: Reading | None, seconds: float) -> Page | int:
        """Return the first page of a range, or the number of its keys."""
        shards, deadline = self._ids_of_range(query.start, query.end), _deadline(seconds)
        if isinstance(query, Count):
            counts: dict[GroupId, int] = await self._read(dict.fromkeys(shards, query), reading, deadline)
            return sum(counts.values())
        merge, items = Merge(shards, query.start, query.end), list[KeyValue]()
        while (page := merge.page(items, query.limit)) is None:
            items += merge.add(await self._read(merge.requests(query.limit - len(items)), reading, deadline))
        return page

    async def scan(self, query: Range, reading: Reading | None, seconds: float) -> AsyncIterator[list[KeyValue]]:
        """Yield a whole range in parts of about `query.limit` items, each within `seconds`. None is fetched twice."""
        merge = Merge(self._ids_of_range(query.start, query.end), query.start, query.end)
        while not merge.is_done:
            yield merge.add(await self._read(merge.requests(query.limit), reading, _deadline(seconds)))

    async def _read(
        self, queries: Mapping[GroupId, Query], reading: Reading | None, deadline: float, name: str = ""
    ) -> dict[GroupId, Any]:
        """Ask each shard its query, all at once, and return their results."""
        seconds = seconds_until(deadline)
        bodies = await _gather({id_: self._groups[id_].ask(queries[id_], reading, seconds, name) for id_ in queries})
        return {shard: decode_result(type(queries[shard]), body) for shard, body in bodies.items()}

    # --- writes ---

    def write(self, command: Command, consistency: str | None, seconds: float, name: str) -> Coroutine[Any, Any, Any]:
        """Return the coroutine that carries out `command`."""
        if isinstance(command, DeleteRange):
            return self._delete_range(command, consistency, _deadline(seconds))
        if isinstance(command, Batch):
            return self._write_batch(command, consistency, seconds, name)
        return self.group_of(command.key).write(command, consistency, seconds, name)

    def _write_batch(
        self, batch: Batch, consistency: str | None, seconds: float, name: str
    ) -> Coroutine[Any, Any, Any]:
        """Return the coroutine that carries out a batch: as one command in one shard, else by two-phase commit."""
        if (count := len(batch.operations) + len(batch.conditions)) > OPERATIONS_PER_BATCH_MAX:
            raise LimitExceeded("a batch", count, OPERATIONS_PER_BATCH_MAX, "operations and conditions")
        parts = divide(batch, self._ids_of_piece)
        if len(parts) > 1:
            return self._commits.commit(parts, consistency, _deadline(seconds), name or "batch")
        return self._groups[next(iter(parts or self._groups))].write(batch, consistency, seconds, name)

    async def _delete_range(self, command: DeleteRange, consistency: str | None, deadline: float) -> int:
        """Remove the keys of a range shard by shard, and return how many they were."""
        shards = self._ids_of_range(command.start, command.end)
        if command.limit <= 0 or len(shards) == 1:
            return await self._delete(dict.fromkeys(shards, command), consistency, deadline)
        # Callers take 0 for "the range is empty", so look again if somebody else has removed all the keys found.
        while parts := await self._divide_limit(command, shards, deadline):
            if removed := await self._delete(parts, consistency, deadline):
                return removed
        return 0

    async def _divide_limit(
        self, command: DeleteRange, shards: list[GroupId], deadline: float
    ) -> dict[GroupId, DeleteRange]:
        """Return the commands by which `shards` together remove the first `command.limit` keys of the range."""
        merge, counts, last = Merge(shards, command.start, command.end), Counter[GroupId](), b""
        while not merge.is_done and (left := command.limit - counts.total()):
            ranges = merge.requests(min(left, KEYS_PER_REPLY_MAX))
            queries = {shard: Keys(each.start, each.end, each.limit) for shard, each in ranges.items()}
            found = await self._read(queries, READINGS[QUORUM], deadline, "delete range")
            pages = {
                shard: Page(tuple(KeyValue(key, b"", 0) for key in page.keys), page.cursor)
                for shard, page in found.items()
            }
            for item in merge.add(pages)[:left]:
                last = item.key
                counts[self.id_of(last)] += 1
        return {shard: DeleteRange(command.start, last + b"\0", count) for shard, count in counts.items()}

    async def _delete(self, parts: Mapping[GroupId, DeleteRange], consistency: str | None, deadline: float) -> int:
        """Send each shard its part, and return how many keys they removed.

        If some shards fail and others may have removed keys, it raises OutcomeUnknown: other errors mean "no effect".
        """
        seconds, errors = seconds_until(deadline), list[AegisError]()

        async def delete(shard: GroupId) -> int:
            """Return how many keys one shard has removed, or note its error."""
            try:
                return int(await self._groups[shard].write(parts[shard], consistency, seconds))
            except AegisError as error:
                errors.append(error)
                return 0

        removed = sum((await _gather({shard: delete(shard) for shard in parts})).values())
        if not errors:
            return removed
        failed = [error for error in errors if not isinstance(error, NotEverywhere)]
        may_have_effect = removed or any(isinstance(error, OutcomeUnknown | NotEverywhere) for error in errors)
        if failed and may_have_effect and len(parts) > 1:
            reason = failed[0].why if isinstance(failed[0], OutcomeUnknown) else failed[0]
            why = f"at least {removed:,} keys were removed, and {len(failed)} of {len(parts)} shards failed: {reason}"
            raise OutcomeUnknown("delete range", why) from failed[0]
        raise errors[0]

    # --- unsettled transactions ---

    async def unsettled(self, only: TransactionId | None, seconds: float) -> UnsettledTransactions:
        """Return the unsettled transactions of all shards, or `only` one."""
        return await find_unsettled(self._groups, only, seconds)

    async def resolve(self, transaction: TransactionId, seconds: float) -> bool | None:
        """Settle a transaction now, and return whether it is committed; None if it was settled already."""
        deadline = _deadline(seconds)
        found = await self.unsettled(transaction, seconds / 2)
        if not found.transactions:
            if found.silent_shards:
                raise Unavailable(next(iter(found.silent_shards.values())))
            return None
        return await self._commits.settlements.resolve(transaction, found.transactions[0].shards, deadline)

    async def close(self) -> None:
        """Release the locks of this client's last transactions."""
        await self._commits.settlements.close()


def _has_one_tag(start: object, end: object) -> bool:
    """Whether all keys from `start` up to `end` begin alike up to the end of a hash tag."""
    if not isinstance(start, bytes) or not isinstance(end, bytes) or hash_tag(start) == start:
        return False
    after = prefix_end(start[: start.index(b"}", start.index(b"{")) + 1])
    return after is not None and end <= after


def _deadline(seconds: float) -> float:
    """Return the time of the event loop in `seconds` from now."""
    return asyncio.get_running_loop().time() + seconds


async def _gather(calls: Mapping[GroupId, Coroutine[Any, Any, Result]]) -> dict[GroupId, Result]:
    """Run a call for each shard at once, and return their results. The first error cancels the other calls."""
    tasks = [asyncio.create_task(call) for call in calls.values()]
    try:
        return dict(zip(calls, await asyncio.gather(*tasks), strict=True))
    finally:
        for task in tasks:
            task.cancel()
