"""Watches and mirrors of a collection.

Written by `make sync` (tools/make_sync.py) from the async twins: change those.
"""

from collections.abc import ItemsView, Iterator, Mapping, ValuesView
from typing import Self

from aegis_replication._client.collections.schema import EntryChange, Schema
from aegis_replication.errors import InvalidArgument
from aegis_replication.sync.watch import Mirror, Watch


class CollectionWatch[T, K = str]:
    """An iterator over the changes of a collection. Create one with `Collection.watch`.

    If a change has an invalid value, the iteration raises InvalidValue, and may continue with the next change.
    """

    def __init__(self, watch: Watch, schema: Schema[T, K]) -> None:
        self._watch, self._schema = watch, schema

    @property
    def cursor(self) -> str:
        """The value of `since=` that resumes after the delivered changes."""
        return self._watch.cursor

    @property
    def is_synced(self) -> bool:
        """Whether the watch has started, and all initial keys have been delivered."""
        return self._watch.is_synced

    def get(self, *, timeout: float | None = None) -> EntryChange[T, K] | None:
        """Return the next change, or None after `timeout` seconds. Raises Unusable if the watch is closed."""
        change = self._watch.get(timeout=timeout)
        return None if change is None else self._schema.change(change)

    def close(self) -> None:
        """End the iteration. Leaving the block calls this method."""
        self._watch.close()

    def __enter__(self) -> Self:
        self._watch.__enter__()
        return self

    def __exit__(self, *error: object) -> None:
        self._watch.__exit__(*error)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> EntryChange[T, K]:
        return self._schema.change(self._watch.__next__())


class CollectionMirror[T, K = str](Mapping[K, T]):
    """A read-only mapping from a collection's keys to its objects. Create one with `Collection.mirror`.

    Each lookup decodes a new object, so changing it affects no other reader. An invalid value raises InvalidValue when
    it is read, and doesn't stop the mirror.
    """

    def __init__(self, mirror: Mirror, schema: Schema[T, K]) -> None:
        self._mirror, self._schema = mirror, schema

    @property
    def is_current(self) -> bool:
        """False while the cluster is unreachable or the keys are being reloaded, and after the block."""
        return self._mirror.is_current

    def changed(self, *, timeout: float | None = None) -> bool:
        """Wait until the contents have changed since the previous call or the start. Return False on timeout."""
        return self._mirror.changed(timeout=timeout)

    def items(self) -> ItemsView[K, T]:
        """Return a copy of the keys and objects, in key order."""
        schema = self._schema
        return {schema.short_key(key): schema.read(key, data) for key, data in self._mirror.items()}.items()

    def values(self) -> ValuesView[T]:
        """Return a copy of the objects, in key order."""
        return dict(self.items()).values()

    def __getitem__(self, key: K) -> T:
        name = self._schema.whole_key(key)
        if (data := self._mirror.get(name)) is None:
            raise KeyError(key)
        return self._schema.read(name, data)

    def __contains__(self, key: object) -> bool:
        try:
            name = self._schema.keys.encode(key)
        except InvalidArgument:
            return False
        return name in self._mirror

    def __iter__(self) -> Iterator[K]:
        return map(self._schema.short_key, self._mirror)

    def __len__(self) -> int:
        return len(self._mirror)

    def __enter__(self) -> Self:
        self._mirror.__enter__()
        return self

    def __exit__(self, *error: object) -> None:
        self._mirror.__exit__(*error)
