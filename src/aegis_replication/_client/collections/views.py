"""A collection inside a batch, a snapshot or a transaction."""

import builtins
from collections.abc import AsyncIterator, Iterable, Mapping
from functools import partial
from typing import Any, Self

from aegis_replication._base.arguments import several
from aegis_replication._client.batch import WriteBatch
from aegis_replication._client.collections.finder import Finder
from aegis_replication._client.collections.indexes.calls import on_loop
from aegis_replication._client.collections.indexes.layout import IndexSet
from aegis_replication._client.collections.indexes.writes import TransactionWrites
from aegis_replication._client.collections.keys import Bound
from aegis_replication._client.collections.pages import Entry, EntryPage, PageQuery
from aegis_replication._client.collections.schema import Schema
from aegis_replication._client.collections.updates import Update
from aegis_replication._client.guards import LeaseLike, Ttl
from aegis_replication._client.sharding.snapshot import Snapshot
from aegis_replication._client.transactions.transaction import Transaction


class CollectionBatch[T, K = str]:
    """Adds a collection's writes to a batch, which sends them at its commit. Create one with `Collection.within`."""

    def __init__(self, batch: WriteBatch, schema: Schema[T, K], indexes: IndexSet | None = None) -> None:
        self._batch, self._schema, self._indexes = batch, schema, indexes or IndexSet(None, schema)

    def require(self, key: K, *, expect_version: int) -> Self:
        """Apply the batch only if `key` has the version `expect_version`; 0 means that it must be absent."""
        self._batch.require(self._schema.whole_key(key), expect_version=expect_version)
        return self

    def put(self, key: K, value: T, *, ttl: Ttl | None = None, lease: LeaseLike | None = None) -> Self:
        """Set `key` to `value`. `ttl` and `lease` are those of `Client.put`."""
        name = self._indexes.key_for_batch(key)
        self._batch.put(name, self._schema.encode(name, value), ttl=ttl, lease=lease)
        return self

    def delete(self, key: K) -> Self:
        """Remove `key`."""
        self._batch.delete(self._indexes.key_for_batch(key))
        return self

    def increment(
        self: CollectionBatch[int, K], key: K, by: int = 1, *, ttl: Ttl | None = None
    ) -> CollectionBatch[int, K]:
        """Add `by` to the number at `key` in a collection of `int`. A new key gets `ttl`."""
        self._batch.increment(self._schema.counter_key(key), by, ttl=ttl)
        return self


class CollectionReader[T, K = str]:
    """Reads a collection in a snapshot or a transaction. Create one with `Collection.within`."""

    def __init__(self, source: Snapshot | Transaction, schema: Schema[T, K], indexes: IndexSet | None = None) -> None:
        self._source, self._schema = source, schema
        self._indexes = indexes or IndexSet(None, schema)
        self._finder = Finder(source, self._indexes, source)
        if self._indexes.declared:
            self._finder.guard_argument_names(self)

    async def get(self, key: K) -> T | None:
        """Return the object at `key`, or None if the key is absent."""
        return self._schema.value(await self._source.get(self._schema.whole_key(key)))

    async def get_entry(self, key: K) -> Entry[T, K] | None:
        """Return the object at `key` with its version, or None if the key is absent."""
        found = await self._source.get(self._schema.whole_key(key))
        return None if found is None else self._schema.entry(found)

    async def get_many(self, keys: Iterable[K]) -> builtins.list[T | None]:
        """Return the object at each of `keys`, in their order; None for absent ones."""
        names = [self._schema.whole_key(key) for key in several("keys", keys)]
        return [self._schema.value(found) for found in await self._source.get_many(names)]

    async def list(
        self,
        *,
        prefix: Bound[K] = None,
        start: Bound[K] = None,
        end: Bound[K] = None,
        limit: int = 1_000,
        cursor: str | None = None,
        reverse: bool = False,
    ) -> EntryPage[T, K]:
        """Return one page of entries in key order. The arguments are those of `Collection.list`."""
        query = PageQuery(self._schema.keys.span(prefix, start, end), reverse)
        return query.page(await self._source.list(**query.arguments(cursor), limit=limit), self._schema.entry)

    async def scan(
        self,
        fields: Mapping[str, object] | None = None,
        /,
        *,
        prefix: Bound[K] = None,
        start: Bound[K] = None,
        end: Bound[K] = None,
        page_size: int | None = None,
        max_items: int | None = None,
        reverse: bool = False,
        limit: int | None = None,
        **values: object,
    ) -> AsyncIterator[Entry[T, K]]:
        """Iterate over the entries of a range, or over all with field values, as `Collection.scan` does."""
        if query := self._finder.plan_unless_range(fields, values, prefix=prefix, start=start, end=end):
            async for entry in self._finder.scan(query, page_size, max_items, reverse, limit):
                yield entry
            return
        bounds = self._schema.bounds(prefix, start, end)
        async for found in self._source.scan(
            **bounds, page_size=page_size, max_items=max_items, reverse=reverse, limit=limit
        ):
            yield self._schema.entry(found)

    async def count(
        self,
        fields: Mapping[str, object] | None = None,
        /,
        *,
        prefix: Bound[K] = None,
        start: Bound[K] = None,
        end: Bound[K] = None,
        **values: object,
    ) -> int:
        """Return the number of keys in the collection, in a range of it, or with field values as in `find`."""
        if query := self._finder.plan_unless_range(fields, values, prefix=prefix, start=start, end=end):
            return await self._finder.count(query)
        return await self._source.count(**self._schema.bounds(prefix, start, end))

    async def find(
        self,
        fields: Mapping[str, object] | None = None,
        /,
        *,
        limit: int = 1_000,
        cursor: str | None = None,
        reverse: bool = False,
        **values: object,
    ) -> EntryPage[T, K]:
        """Return one page of the entries with these field values. The arguments are those of `Collection.find`."""
        return await self._finder.find(fields, values, limit, cursor, reverse)

    async def find_one(
        self, fields: Mapping[str, object] | None = None, /, *, reverse: bool = False, **values: object
    ) -> Entry[T, K] | None:
        """Return the first entry that `find` would return, or None. See `Collection.find_one`."""
        return await self._finder.find_one(fields, values, reverse)


class CollectionTransaction[T, K = str](CollectionReader[T, K]):
    """Reads and writes a collection in a transaction. Create one with `Collection.within`."""

    def __init__(self, transaction: Transaction, schema: Schema[T, K], indexes: IndexSet | None = None) -> None:
        super().__init__(transaction, schema, indexes)
        self._transaction = transaction
        if indexes and indexes.declared:
            self._transaction = self._all_writes()

    async def put(
        self, key: K, value: T, *, ttl: Ttl | None = None, lease: LeaseLike | None = None, keep_ttl: bool = False
    ) -> None:
        """Set `key` to `value` when the transaction commits. The other arguments are those of `Collection.put`."""
        name = self._schema.whole_key(key)
        data = self._schema.encode(name, value)
        if keep_ttl:
            await self._all_writes().put(name, data, ttl=ttl, lease=lease, keep_ttl=True)
        else:
            await self._transaction.put(name, data, ttl=ttl, lease=lease)

    async def update(
        self, key: K, *, set: Mapping[str, object] | None = None, increment: Mapping[str, int] | None = None
    ) -> bool:
        """Change fields as in `Collection.update` when the transaction commits. Return whether the record exists."""
        update = Update(self._schema, self._schema.whole_key(key), set, increment)
        exists: bool = await self._all_writes().change(update.key, update.applied_to)
        return exists

    async def delete(self, key: K) -> None:
        """Remove `key` when the transaction commits."""
        await self._transaction.delete(self._schema.whole_key(key))

    async def take(self, key: K) -> T | None:
        """Remove `key` when the transaction commits, and return its object; None if it is absent."""
        name = self._schema.whole_key(key)
        while found := await self._source.get(name):  # another task of the transaction may change it meanwhile
            value = self._schema.value(found)
            if await self._transaction.cas(name, None, expect=found.value):
                return value
        return None

    async def increment(self: CollectionTransaction[int, K], key: K, by: int = 1, *, ttl: Ttl | None = None) -> int:
        """Add `by` to the number at `key` in a collection of `int`, and return the sum. A new key gets `ttl`."""
        return await self._transaction.increment(self._schema.counter_key(key), by, ttl=ttl)

    async def delete_range(
        self, *, prefix: Bound[K] = None, start: Bound[K] = None, end: Bound[K] = None, all_keys: bool = False
    ) -> int:
        """Remove the keys of a range, or `all_keys`, when the transaction commits, and return their `count`."""
        return await self._transaction.delete_range(**self._schema.bounds_to_delete(prefix, start, end, all_keys))

    async def cas(
        self,
        key: K,
        new: T | None,
        *,
        expect: T | None = None,
        expect_version: int | None = None,
        ttl: Ttl | None = None,
        lease: LeaseLike | None = None,
        keep_ttl: bool = False,
    ) -> bool:
        """Compare and set as in `Collection.cas`, and return whether the commit is going to set the key."""
        name, stored = self._schema.whole_key(key), None
        data = None if new is None else self._schema.encode(name, new)
        if expect is not None:
            found = await self._source.get(name)
            if found is None or not self._schema.holds(found, expect):
                return False
            stored = found.value
        cas = partial(self._all_writes().cas, keep_ttl=True) if keep_ttl and data is not None else self._transaction.cas
        is_set: bool = await cas(name, data, expect=stored, expect_version=expect_version, ttl=ttl, lease=lease)
        return is_set

    def _all_writes(self) -> Any:
        """Return the writes that maintain indexes and can keep an expiry."""
        return on_loop(self._source, TransactionWrites(self._indexes, self._source))
