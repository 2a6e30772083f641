"""The build of one index: it is registered, its marked records are indexed, and then it is sealed."""

from collections.abc import AsyncIterator
from secrets import token_bytes
from typing import Final

from aegis_replication._client.collections.indexes.layout import StoredIndex
from aegis_replication._client.collections.indexes.registry import MarkSet, Registry
from aegis_replication._client.collections.indexes.repairs import Repair
from aegis_replication._client.collections.indexes.sources import IndexClient, LiveReads
from aegis_replication.state_machine.commands import Condition, Delete, Operation, Put
from aegis_replication.state_machine.index_commands import MARKED, TOKEN_BYTES, FlagStatus, has_seal, state_of

REGISTERED: Final = b"00 "  # the value of the build key; any other was stored by a build that didn't register its index

_PASSES_MAX: Final = 3  # bypassing writers can mark a range again while it is being repaired


class Build:
    """Makes one index complete, whatever state an earlier build, writer or release has left it in."""

    def __init__(self, client: IndexClient, index: StoredIndex, step_records: int) -> None:
        self._client, self._index, self._step_records = client, index, step_records
        self._registry = Registry(client.dispatcher, index.schema.prefix, index.name.encode())
        self._statuses: list[bytes | None] = []
        self._build_value: bytes | None = None
        self._is_outrun = False  # whether writers have marked records faster than the last passes could index them
        self.repair = Repair(client, index, step_records)

    @property
    def is_built(self) -> bool:
        """Whether all status keys existed when they were last read."""
        return bool(self._statuses) and None not in self._statuses

    async def read_status(self) -> None:
        """Read the status keys and the build key."""
        found = await LiveReads(self._client).get_many([*self._index.status_keys, self._index.build_key])
        *self._statuses, self._build_value = [each.value if each else None for each in found]
        self._index.known.learn(self._statuses[0])

    async def run(self, *, only_if_built: bool = False) -> AsyncIterator[tuple[int, int]]:
        """Take all steps, and yield their progress. An index with duplicates remains unbuilt, if it was."""
        while True:
            await self.read_status()
            if only_if_built and not self.is_built:
                return
            self.repair = Repair(self._client, self._index, self._step_records, is_built=self.is_built)
            self._is_outrun = False
            if not await self._begin():
                continue
            async for progress in self._catch_up():
                yield progress
            if self.repair.duplicates and not self.is_built:
                return
            # Writers that declare a new index may leave marks until they see it built. Another round then catches up.
            if await self._finish() and (self.repair.is_built or not self._is_outrun):
                return

    async def _begin(self) -> bool:
        """Register the index unless it is. Return False if its keys must be read again."""
        index, status = self._index, self._statuses[0]
        # Without these values, the stored registration may belong to entries that were dropped.
        if (self._is_finished or self._build_value == REGISTERED) and await self._registry.read():
            return True
        unchanged = [_expecting(index.status_keys[0], status), _expecting(index.build_key, self._build_value)]
        operations: list[Operation] = [Put(index.build_key, REGISTERED), *map(FlagStatus, index.status_keys)]
        if index.defaults and not self.is_built:
            operations.append(Put(index.defaults_key, index.defaults))
        await self._registry.register(operations, unchanged)
        return False

    @property
    def _is_finished(self) -> bool:
        """Whether a build has completed after it had registered the index."""
        return all(map(state_of, self._statuses))

    async def _catch_up(self) -> AsyncIterator[tuple[int, int]]:
        """Index the marked records. Stop early if writers outrun the passes, since each would be longer.

        A new unique index takes all passes, because publishing it must not hide a duplicate.
        """
        may_stop = self.is_built or not self._index.declared.unique
        for _ in range(_PASSES_MAX):
            records_max = self._step_records
            async for done, total in self.repair.visit_marked():
                records_max = max(records_max, total)
                yield done, total
            marks = await self._registry.read()
            if not (marks and marks.span) or self.repair.duplicates or self.repair.invalid:
                return
            has_grown = await LiveReads(self._client).count(start=marks.span[0], end=marks.span[1]) > records_max
            if may_stop and has_grown and await self._is_being_marked(marks):
                break
        self._is_outrun = True

    async def _is_being_marked(self, marks: MarkSet) -> bool:
        """Return whether a write has added a mark since `marks` were read."""
        later = await self._registry.read(newer_than=marks)
        known = {shard: each.sequence for shard, each in marks.by_shard.items()}
        return later is not None and any(each.sequence != known.get(shard) for shard, each in later.by_shard.items())

    async def _finish(self) -> bool:
        """Write the status keys, and seal the index if possible. Return False if another client has interfered."""
        index = self._index
        if self._build_value == REGISTERED:
            token = self._statuses[0] if self.is_built else None  # running lookups stay valid
            status = (token or token_bytes(TOKEN_BYTES))[:TOKEN_BYTES] + MARKED
            operations: list[Operation] = [Delete(index.build_key), *[Put(key, status) for key in index.status_keys]]
            if not await self._registry.write(operations, [Condition(index.build_key, self._build_value)]):
                return False
        await self._seal()
        await self.read_status()
        return True

    async def _seal(self) -> None:
        """Seal the index if all marks that remain are on records that can't be indexed, and unseal it otherwise."""
        await self.read_status()
        marks = await self._registry.read()
        if marks is None or not self._is_finished or all(map(marks.is_sealed_by, self._statuses)):
            return
        is_due = marks.can_be_sealed and self.repair.left_marked.issuperset(marks.keys)
        is_sealed = is_due and await self._registry.seal(self._statuses[0] or b"", marks)
        if not is_sealed and any(map(has_seal, self._statuses)):  # as after a copy of all keys, which includes these
            await self._registry.write(map(FlagStatus, self._index.status_keys))


def _expecting(key: bytes, value: bytes | None) -> Condition:
    """Return the condition that `key` has `value`, or is absent if that is None."""
    return Condition(key, value, 0 if value is None else None)
