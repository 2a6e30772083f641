"""Keep the indexes of collections correct while their records are imported.

Only the application can compute a record's entries, but a backup holds them. A record is therefore written together
with its entries from the backup. If these are unknown, the index is first marked as unbuilt, so that lookups raise
IndexNotReady instead of missing the record. Stale entries are harmless, so those of overwritten records are removed
only at the end.
"""

import asyncio
import re
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from aegis_replication._client.client import Client
from aegis_replication._client.collections.indexes.layout import PERMANENT, READY_COPIES, ROOT
from aegis_replication.cli.importing.backup_source import BackupSource
from aegis_replication.cli.importing.keys import put_of, quoted
from aegis_replication.cli.reading import Line
from aegis_replication.errors import PermissionDenied
from aegis_replication.state_machine.commands import Batch, Condition, Delete, Put, prefix_end

_KEY: Final = re.compile(re.escape(ROOT) + rb"((?:[^\0]|\0\xff)*+)\0([^\0]*)\0")
_REMOVALS_MAX: Final = 64  # concurrent ones
_SCOPE_DEPTH_MAX: Final = 3  # nodes delay each denial for longer than the previous one


class Index(NamedTuple):
    """An index as it is stored. Its keys begin with `base`, and those of its records with `prefix`."""

    base: bytes
    prefix: bytes
    name: str

    @classmethod
    def of(cls, key: bytes) -> "Index | None":
        """Return the index to which `key` belongs."""
        if not (found := _KEY.match(key)):
            return None
        return cls(found[0], found[1].replace(b"\0\xff", b"\0"), found[2].decode(errors="replace"))

    @property
    def state_keys(self) -> list[bytes]:
        """The build's position and the ready keys. The first two show whether a build has begun."""
        return [self.base + b"build", *[self.base + b"%d" % copy for copy in range(READY_COPIES)]]

    def __str__(self) -> str:
        return f"the index {self.name!r} of {quoted(self.prefix)}"


class IndexImport:
    """Writes the records of indexed collections. `tell` receives messages for the operator."""

    def __init__(self, database: Client, is_dry: bool, tell: Callable[[str], None]) -> None:
        self._database, self._is_dry, self._tell = database, is_dry, tell
        self.scope: bytes | None = None  # the user may read the indexes of the collections below this prefix
        self._indexes = defaultdict[bytes, list[Index]](list)  # those of the cluster, by their collection's prefix
        self._prefix_lengths: set[int] = set()
        self._entries: dict[Index, dict[bytes, list[bytes]]] = {}  # those of the backup, by their record's key
        self._versions: dict[bytes, int] = {}  # of the records that are known to be as in the backup
        self._overwritten = defaultdict[Index, set[bytes]](set)
        self._unbuilding, self._unbuilt = asyncio.Lock(), set[Index]()

    async def start(self, first_key: bytes, prefix: bytes, backup: BackupSource | None) -> None:
        """Find the cluster's indexes, and load the backup's entries for the records with `prefix`."""
        segments = [first_key[: found.end()] for found in re.finditer(b"/", first_key)][:_SCOPE_DEPTH_MAX]
        for scope in sorted({b"", prefix, *segments}):
            try:
                found = await self._list(scope)
            except PermissionDenied:
                continue
            self.scope = scope
            for index in found:
                if index.prefix.startswith(prefix) or prefix.startswith(index.prefix):
                    self._indexes[index.prefix].append(index)
            break
        self._prefix_lengths = {*map(len, self._indexes)}
        if backup is not None and self._indexes:
            await asyncio.to_thread(self._load, backup.items(ROOT), prefix)

    def of(self, key: bytes) -> list[Index]:
        """Return the indexes that cover `key`."""
        lengths = [length for length in self._prefix_lengths if length <= len(key)]
        return [index for length in lengths for index in self._indexes.get(key[:length], ())]

    def lacks(self, key: bytes) -> bool:
        """Return whether `key` belongs to an index that the cluster doesn't have."""
        return (index := Index.of(key)) is not None and index not in self._indexes.get(index.prefix, ())

    def note_equal(self, key: bytes, version: int) -> None:
        """Record that this version of a record is as in the input."""
        if self._entries:
            self._versions[key] = version

    async def write(self, line: Line, version: int, conditions: list[Condition]) -> bool:
        """Replace this version of a record, under the conditions from `rivals`. Return False if any has failed."""
        writes = [put_of(line)]
        for index in self.of(line.key):
            entries = self._entries.get(index, {}).get(line.key, ())
            writes += [Put(entry, PERMANENT + line.key[len(index.prefix) :]) for entry in entries]
            if not entries:
                await self._unbuild(index)
                conditions = [*conditions, *[Condition(key, None, 0) for key in index.state_keys[:2]]]
            elif version and not self._is_dry:
                self._overwritten[index].add(line.key)
        if not self._is_dry:
            batch = Batch((*writes,), (Condition(line.key, None, version), *conditions))
            if not (done := await self._database._write(batch, None, None)):
                self._unbuilt.clear()  # the application may have begun a build
                return False
            version = done.results[0]
        self.note_equal(line.key, version)
        return True

    async def rivals(self, key: bytes) -> tuple[list[bytes], list[Condition]]:
        """Return the other records that hold the unique values of `key`, and the conditions under which that holds."""
        owners, conditions = list[bytes](), list[Condition]()
        for index in self.of(key):
            for entry in self._entries.get(index, {}).get(key, ()) if index.name.startswith("unique ") else ():
                held = await self._database.get(entry, consistency="quorum")
                conditions.append(Condition(entry, None, held.version if held else 0))
                if held and (owner := index.prefix + held.value[1:]) != key:
                    record = await self._database.get(owner, consistency="quorum")
                    conditions.append(Condition(owner, None, record.version if record else 0))
                    if record and self._versions.get(owner) != record.version:  # otherwise the entry is stale
                        owners.append(owner)
        return owners, conditions

    async def replaceable(self, keys: Iterable[bytes]) -> set[bytes]:
        """Return those of `keys` whose unique values are free once all of the returned records have been imported."""
        result, waiting = {*keys}, defaultdict[bytes, list[bytes]](list)
        for key in result:
            for owner in (await self.rivals(key))[0]:
                waiting[owner].append(key)
        staying = [owner for owner in waiting if owner not in result]
        while staying:
            blocked = waiting.pop(staying.pop(), [])
            result.difference_update(blocked)
            staying += blocked
        return result

    async def finish(self, lowest: bytes, highest: bytes) -> None:
        """Remove stale entries, and mark new indexes as unbuilt if they may cover keys from `lowest` to `highest`."""
        for index, keys in self._overwritten.items():
            await self._remove_stale(index, keys & self._versions.keys())
        for index in await self._list(self.scope) if self.scope is not None else ():
            is_covering = lowest[: len(index.prefix)] <= index.prefix <= highest
            if is_covering and index not in self._indexes.get(index.prefix, ()):
                await self._unbuild(index)

    async def _remove_stale(self, index: Index, keys: set[bytes]) -> None:
        """Remove the entries that the imported records at `keys` don't have in the backup, unless they have changed."""
        removals = []
        async for entry in self._database.scan(prefix=index.base + b"e"):
            if (owner := index.prefix + entry.value[1:]) in keys and entry.key not in self._entries[index][owner]:
                conditions = Condition(entry.key, None, entry.version), Condition(owner, None, self._versions[owner])
                removals.append(Batch((Delete(entry.key),), conditions))
        for at in range(0, len(removals), _REMOVALS_MAX):
            batches = removals[at : at + _REMOVALS_MAX]
            await asyncio.gather(*[self._database._write(each, None, None) for each in batches])

    async def _list(self, scope: bytes) -> list[Index]:
        """Return the indexes of the collections below `scope`, with one request for each. Raises PermissionDenied."""
        indexes, start = list[Index](), ROOT + scope.replace(b"\0", b"\0\xff")
        end = prefix_end(start)
        while items := (await self._database.list(start=start, end=end, limit=1, consistency="quorum")).items:
            index = Index.of(items[0].key)
            indexes += [index] if index else []
            start = index.base[:-1] + b"\1" if index else items[0].key + b"\0"
        return indexes

    def _load(self, items: Iterable[tuple[bytes, bytes]], prefix: bytes) -> None:
        """Keep the entries among `items` of the records with `prefix`, for each index that was complete."""
        entries, ready = defaultdict[Index, dict[bytes, list[bytes]]](dict), set[Index]()
        for key, value in items:
            if (index := Index.of(key)) and index in self._indexes.get(index.prefix, ()):
                if key == index.base + b"0":
                    ready.add(index)
                elif key.startswith(index.base + b"e") and (owner := index.prefix + value[1:]).startswith(prefix):
                    entries[index].setdefault(owner, []).append(key)
        self._entries = {index: entries[index] for index in ready}

    async def _unbuild(self, index: Index) -> None:
        """Remove the ready keys and the build's position of `index`, unless that was done. Its entries stay."""
        async with self._unbuilding:
            if index in self._unbuilt:
                return
            if any(await self._database.get_many(index.state_keys[:2], consistency="quorum")):
                if not self._is_dry:
                    await self._database._write(Batch((*map(Delete, index.state_keys),)), None, None)
                self._tell(
                    f"aegis: {index} {'would be' if self._is_dry else 'is now'} marked as unbuilt, because its entries "
                    "can't be imported: lookups raise IndexNotReady, and uniqueness doesn't cover imported records, "
                    "until you call build_indexes() after the import"
                )
            self._unbuilt.add(index)
