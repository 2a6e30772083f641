"""The reads of one lookup outside a transaction or snapshot."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from aegis_replication._client.arguments import seconds_until
from aegis_replication._client.collections.indexes.layout import IndexSet, StoredIndex
from aegis_replication._client.collections.indexes.records import FEW_KEYS, read_first
from aegis_replication._client.collections.indexes.sources import LINEARIZABLE, LiveReads, layout_of
from aegis_replication._client.collections.indexes.statuses import learn_status, status_key_beside
from aegis_replication._client.sharding.snapshot import Snapshot
from aegis_replication._client.transactions.attempt import Found
from aegis_replication.errors import DiskFull
from aegis_replication.state_machine.commands import KeyValue
from aegis_replication.state_machine.message import Span


class LookupReads(LiveReads):
    """The LiveReads of one lookup. Each `get_many` also updates `status`."""

    deadline: float

    def __init__(self, indexes: IndexSet, index: StoredIndex, timeout: float | None) -> None:
        self.indexes, self._index, self.client = indexes, index, indexes.client
        self.deadline = self.client.dispatcher.deadline(timeout)
        self.status_key = self.client.dispatcher.random.choice(index.status_keys)
        self.status: bytes | None = None

    @property
    def timeout(self) -> float:
        """The timeout of the next request."""
        return seconds_until(self.deadline)

    @property
    def may_be_local(self) -> bool:
        """Whether an embedded node may answer gets without a request."""
        return self.client.dispatcher.may_be_local(LINEARIZABLE)

    def choose_status_key(self, beside: bytes) -> None:
        """Use a status key in the shard of the key `beside`, if that shard has one."""
        self.status_key = status_key_beside(self.indexes, self._index, [beside])

    def learn_status(self) -> None:
        """Remember `status` for later calls, and start a repair if the index needs one."""
        learn_status(self.indexes, self._index, self.status)

    async def get_entry(self, key: bytes) -> tuple[KeyValue | None, bool]:
        """Read one entry, and also return whether `status` is of the same moment. That takes a single shard."""
        if (shards := self.client.dispatcher.routes.map) is not None:
            self.choose_status_key(key)
            if shards.shard_for_key(key) is not shards.shard_for_key(self.status_key):
                return await self.get(key), False
        return (await self.get_many([key]))[0], self.client.dispatcher.routes.map is shards

    async def get_many(self, keys: Sequence[bytes]) -> Found:
        """Read the status key, and `keys`; only the first of them if their values are large."""
        names, seconds = [self.status_key, *keys], self.timeout
        if len(keys) <= FEW_KEYS:
            status, *found = await self.client.dispatcher.get_many(names, LINEARIZABLE, seconds)
        else:
            status, *found = await read_first(self.client.dispatcher, names, seconds)
        self.status = status.value if status else None
        return found

    def spans_shards(self, span: Span) -> bool:
        """Return whether a read of `span` goes to several shards."""
        layout = layout_of(self.client.dispatcher)
        return layout is not None and len(layout.ids_of_range(*span)) > 1

    @asynccontextmanager
    async def snapshot(self, *spans: Span) -> AsyncIterator[Snapshot]:
        """Open a snapshot of `spans`, whose reads end at the deadline."""
        client, deadline = self.client, self.deadline
        view = Snapshot(
            client.dispatcher.on_layout,
            client.dispatcher.write,
            (b"", None),
            seconds_until(deadline),
            parts=spans,
            deadline=deadline,
        )
        try:
            async with view:
                yield view
        except DiskFull as error:
            error.extend(". Unlike other reads, this lookup needs a write to the log, for a snapshot")
            raise
