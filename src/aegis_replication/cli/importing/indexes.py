"""Keep the indexes of collections correct while their records are imported.

Only the application can compute a record's entries, but a backup holds them, and so does the cluster if the record's
value stays the same. A record is therefore written together with its entries. Unless these are certain, a registered
index marks the record. An unregistered one can't: if the entries are unknown, the same write makes it unbuilt, so that
lookups raise IndexNotReady instead of missing the record. Stale entries are harmless, so those of overwritten records
are removed only at the end.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import nullcontext
from typing import Final, TypeAlias

from aegis_replication._client.client import Client
from aegis_replication._client.collections.indexes.builds import REGISTERED
from aegis_replication._client.collections.indexes.layout import EXPIRING
from aegis_replication._client.collections.indexes.lifetimes import lifetime_of_entries
from aegis_replication._client.collections.indexes.registry import MarkSet, Registry
from aegis_replication._client.guards import Guards
from aegis_replication.cli.importing.backup_source import BackupSource
from aegis_replication.cli.importing.index_search import Index, IndexSearch
from aegis_replication.cli.importing.keys import ttl_of
from aegis_replication.cli.importing.records import is_same_record, is_scalar, matching
from aegis_replication.cli.reading import Line
from aegis_replication.errors import Conflict
from aegis_replication.state_machine.commands import Batch, Condition, Delete, Put
from aegis_replication.state_machine.coordination import WholeItem
from aegis_replication.state_machine.index_commands import MARKED, ROOT, TOKEN_BYTES, Indexed, state_of

_REMOVALS_MAX: Final = 64  # concurrent ones

_Entries: TypeAlias = dict[bytes, list[bytes]]  # the keys of an index's entries, by their record's key


class _Plan:
    """The conditions that one record's write needs, and the indexes that it maintains or makes unbuilt."""

    def __init__(self) -> None:
        self.conditions: list[Condition] = []  # that the entries taken from the cluster are unchanged
        self.maintained: list[Index] = []  # registered indexes whose entries are certain, so they needn't mark it
        self.unknown: list[Index] = []  # unregistered indexes whose entries are unknown, so they become unbuilt


class IndexImport:
    """Writes the records with `prefix` of indexed collections. `tell` receives messages for the operator."""

    def __init__(
        self, database: Client, backup: BackupSource | None, prefix: bytes, is_dry: bool, tell: Callable[[str], None]
    ) -> None:
        self._database, self._prefix, self._is_dry, self._tell = database, prefix, is_dry, tell
        self.search = IndexSearch(database)
        self.has_marked = False  # whether a registered index has marked an imported key
        self.without_entry: set[bytes] = set()  # unchanged keys without a current entry in a built, unregistered index
        self._is_registered: dict[Index, bool] = {}  # as last read
        self._unread_backup, self._loading = backup, asyncio.Lock()
        self._saved: dict[Index, _Entries] = {}  # the indexes that were complete in the backup
        self._stored: dict[Index, _Entries] = {}  # those of the cluster, as far as they were needed
        self._versions: dict[bytes, int] = {}  # of the records that are known to be as in the backup
        self._overwritten = defaultdict[Index, set[bytes]](set)
        self._contested: list[tuple[Line, int]] = []  # records that were written without entries, with their versions
        self._unbuilding, self._unbuilt = asyncio.Lock(), set[Index]()
        self._copied: set[Index] = set()  # those that came with the input, and that the import has registered

    async def covers(self, key: bytes) -> bool:
        """Return whether an index covers `key`. Only then may the other methods be called for it."""
        await self.search.extend(key)
        if not (indexes := self.search.of(key)):
            return False
        for index in indexes:
            if index not in self._is_registered:
                await self.read_status(index)
        if self._unread_backup is not None:
            async with self._loading:
                if self._unread_backup is not None:
                    await asyncio.to_thread(self._load, self._unread_backup.items(ROOT))
                    self._unread_backup = None
        return True

    async def read_status(self, index: Index) -> Condition | None:
        """Return the condition that `index` stays unregistered, or None if it is registered."""
        build, status = await self._database.get_many(index.state_keys[:2], consistency="quorum")
        is_registered = bool(state_of(status.value) if status else build and build.value == REGISTERED)
        if is_registered and not self._is_registered.get(index):
            self._overwritten.pop(index, None)  # its build may have added entries that the backup lacks
        self._is_registered[index] = is_registered
        return None if is_registered else Condition(index.ready_keys[0], None, status.version if status else 0)

    def note_equal(self, key: bytes, version: int) -> None:
        """Record that this version of a record is as in the input."""
        if self._saved:
            self._versions[key] = version

    async def needs_entries(self, line: Line, version: int) -> bool:
        """Return whether the record that equals `line` lacks entries that the backup has. Note others that it lacks."""
        key, is_needed = line.key, False
        for index in self.search.of(key):
            if entries := self._saved_entries(index, line):
                held = await self._database.get_many(entries, consistency="quorum")
                is_needed |= not all(entry and index.owner_of(entry.value) == key for entry in held)
                # An entry expires with its record only if one write made both.
                is_needed |= any(entry and entry.value[:1] == EXPIRING and entry.version != version for entry in held)
            elif not self._is_registered[index]:
                entries = [*await self._stored_entries(index, key)]
                if matching(index, key, line.value, entries) == [] and await self.is_ready(index):
                    self.without_entry.add(key)
        return is_needed

    async def write(self, line: Line, current: WholeItem | None, conditions: list[Condition], has_rivals: bool) -> bool:
        """Replace the `current` record, under the conditions from `rivals`. Return False if any has failed."""
        key, ttl, plan = line.key, ttl_of(line), _Plan()
        indexes = self.search.of(key)
        lifetime = lifetime_of_entries(self._database._dispatcher, ttl, None)
        writes, checks = [Guards().put(key, line.value, ttl, None)], []
        for index in indexes:
            if self._is_registered[index] and has_rivals:
                continue  # rivals aren't marked, so they keep their entries until they are replaced
            if entries := await self._plan_index(index, line, current, plan):
                value, checks = lifetime.tag + key[len(index.prefix) :], lifetime.checks(index.base)
                writes += [Guards().put(entry, value, lifetime.ttl, None) for entry in entries]
        # Indexed concerns one collection, and would exempt the record from the indexes of those around it.
        outermost = min(len(index.prefix) for index in indexes)
        maintained = [index for index in plan.maintained if len(index.prefix) == outermost]
        stated = [Indexed(key, outermost, (*[index.name.encode() for index in maintained],))] if maintained else []
        is_unchanged = Condition(key, None, current.version if current else 0)
        batch = Batch((*writes, *checks, *stated), (is_unchanged, *conditions, *plan.conditions))
        if (version := await self._commit(batch, plan.unknown)) is None:
            return False
        self.note_equal(key, current.version if current and self._is_dry else version)
        registered = {index for index in indexes if self._is_registered[index]}
        self.has_marked |= not registered.issubset(maintained)
        if has_rivals and registered:
            self._contested.append((line, version))
        return True

    async def _plan_index(self, index: Index, line: Line, current: WholeItem | None, plan: _Plan) -> list[bytes]:
        """Return the entries of `index` to write with the record in `line`, and add all else about it to `plan`."""
        key, is_registered = line.key, self._is_registered[index]
        if entries := self._saved_entries(index, line):
            self._note_overwritten(index, line, current, entries)
        elif current and is_same_record(current.value, line.value):  # its entries must get the new expiry
            versions = await self._stored_entries(index, key)
            entries = [*versions]
            plan.conditions += [Condition(entry, None, version) for entry, version in versions.items()]
        elif is_registered:
            return []  # the index marks the record
        elif index not in self._saved and not (current and await self._is_foreign(index, key)):
            plan.unknown.append(index)  # neither the backup nor the cluster shows that the key needs no entry
            return []
        if (found := matching(index, key, line.value, entries)) and is_registered:
            plan.maintained.append(index)
        elif found == [] and not is_registered and not is_scalar(line.value):
            plan.unknown.append(index)
        return entries

    def _note_overwritten(self, index: Index, line: Line, current: WholeItem | None, entries: list[bytes]) -> None:
        """Have `remove_stale` remove the entries of the `current` record, which the saved `entries` replace."""
        if current is None or self._is_dry:
            return
        # Unless the saved entries are known to be current, the right one may exist, or come from a repair.
        is_changed = current.value != line.value and not self._is_registered[index]
        if is_changed or matching(index, line.key, line.value, entries):
            self._overwritten[index].add(line.key)

    async def settle_contested(self) -> None:
        """Give the records that were written beside their rivals their entries, if the rivals have been replaced."""
        for line, version in self._contested:
            owners, conditions = await self.rivals(line)
            if not owners:
                await self.write(line, WholeItem(line.value, version), conditions, False)

    async def rivals(self, line: Line) -> tuple[list[bytes], list[Condition]]:
        """Return the other records that hold the unique values of `line`, and the conditions under which that holds."""
        owners, conditions = list[bytes](), list[Condition]()
        for index in self.search.of(line.key):
            for entry in self._saved_entries(index, line) if index.name.startswith("unique ") else ():
                held = await self._database.get(entry, consistency="quorum")
                conditions.append(Condition(entry, None, held.version if held else 0))
                if held and (owner := index.owner_of(held.value)) != line.key:
                    record = await self._database.get(owner, consistency="quorum")
                    conditions.append(Condition(owner, None, record.version if record else 0))
                    if record is None or self._versions.get(owner) == record.version:
                        continue  # the entry is stale
                    if matching(index, owner, record.value, [entry]) != []:
                        owners.append(owner)
        return owners, conditions

    async def replaceable(self, lines: Mapping[bytes, Line]) -> set[bytes]:
        """Return the keys of those `lines` whose unique values are free once all of them have been imported."""
        result, waiting = {*lines}, defaultdict[bytes, list[bytes]](list)
        for key, line in lines.items():
            for owner in (await self.rivals(line))[0] if await self.covers(key) else ():
                waiting[owner].append(key)
        staying = [owner for owner in waiting if owner not in result]
        while staying:
            blocked = waiting.pop(staying.pop(), [])
            result.difference_update(blocked)
            staying += blocked
        return result

    async def register_copy(self, index: Index) -> MarkSet | None:
        """Begin a build of a copied `index`, so that it notices every later write, and return its marks.

        Return None in a dry run, or if an application has begun a build beside the import.
        """
        registry = self._registry_of(index)
        while not self._is_dry and (unregistered := await self.read_status(index)):
            if await registry.register([Put(index.state_keys[0], REGISTERED)], [unregistered]):
                self._copied.add(index)
                # A shard may apply its part late, and a read of the marks doesn't wait for that.
                while await self.read_status(index) is None:
                    if marks := await registry.read():
                        return marks
        return None

    async def mark_ready(self, index: Index, status: bytes, marks: MarkSet, *, is_checked: bool) -> None:
        """End the build of a copied `index`. Its records keep their `marks` unless all their entries are checked."""
        registry, build_key = self._registry_of(index), index.state_keys[0]
        is_cleared = is_checked and await registry.clear(marks, (), marks.span, ())
        puts = [Put(key, status[:TOKEN_BYTES] + MARKED) for key in index.ready_keys]  # the exported seal isn't true
        is_ready = await registry.write([Delete(build_key), *puts], [Condition(build_key, REGISTERED)])
        self.has_marked |= not (is_cleared and is_ready)

    def _registry_of(self, index: Index) -> Registry:
        """Return the shards' registration of `index`."""
        return Registry(self._database._dispatcher, index.prefix, index.name.encode())

    async def unbuild_new(self, lowest: bytes, highest: bytes) -> None:
        """Make each new, unregistered index unbuilt, if it may cover a key in this written range.

        An index that was registered is new if an earlier release has dropped it and built it again.
        """
        for index in sorted({*await self.search.added(), *self._is_registered} - self._copied):
            if lowest[: len(index.prefix)] <= index.prefix <= highest:
                is_added, was_registered = self.search.lacks(index), self._is_registered.get(index)
                while (unregistered := await self.read_status(index)) and (is_added or was_registered):
                    await self._announce_unbuilding(index)
                    if await self._send(Batch((*map(Delete, index.state_keys),), (unregistered,))) is not None:
                        break
                self.has_marked |= not unregistered and (is_added or not was_registered)

    async def remove_stale(self) -> None:
        """Remove the former entries of the overwritten records."""
        for index, keys in self._overwritten.items():
            await self._remove_stale(index, keys & self._versions.keys())

    async def _remove_stale(self, index: Index, keys: set[bytes]) -> None:
        """Remove the entries that the imported records at `keys` don't have in the backup, unless they have changed."""
        removals = []
        async for entry in self._database.scan(prefix=index.base + b"e"):
            if (owner := index.owner_of(entry.value)) in keys and entry.key not in self._saved[index][owner]:
                conditions = Condition(entry.key, None, entry.version), Condition(owner, None, self._versions[owner])
                removals.append(Batch((Delete(entry.key),), conditions))
        for at in range(0, len(removals), _REMOVALS_MAX):
            batches = removals[at : at + _REMOVALS_MAX]
            await asyncio.gather(*[self._database._dispatcher.write(each, None, None) for each in batches])

    def _load(self, items: Iterable[tuple[bytes, bytes]]) -> None:
        """Keep the entries among the backup's `items`, for each index that was complete."""
        entries, ready = defaultdict[Index, _Entries](dict), set[Index]()
        for key, value in items:
            if index := Index.of(key):
                if key == index.base + b"0":
                    ready.add(index)
                elif key.startswith(index.base + b"e") and (owner := index.owner_of(value)).startswith(self._prefix):
                    entries[index].setdefault(owner, []).append(key)
        self._saved = {index: entries[index] for index in ready}

    def _saved_entries(self, index: Index, line: Line) -> list[bytes]:
        """Return the keys of the backup's entries for the record in `line`, if possible only its current one."""
        entries = self._saved.get(index, {}).get(line.key, [])
        current = matching(index, line.key, line.value, entries)
        return entries if current is None else current

    async def _stored_entries(self, index: Index, key: bytes) -> dict[bytes, int]:
        """Return the keys and versions of the cluster's entries for the record at `key`. The index is scanned once."""
        async with self._loading:
            if index not in self._stored:
                entries: _Entries = {}
                async for entry in self._database.scan(prefix=index.base + b"e", consistency="quorum"):
                    if (owner := index.owner_of(entry.value)).startswith(self._prefix):
                        entries.setdefault(owner, []).append(entry.key)
                self._stored[index] = entries
        found = await self._database.get_many(self._stored[index].get(key, []), consistency="quorum")
        return {entry.key: entry.version for entry in found if entry and index.owner_of(entry.value) == key}

    async def _is_foreign(self, index: Index, key: bytes) -> bool:
        """Return whether the existing `key` is no record, because the complete `index` has no entry for it."""
        return await self.is_ready(index) and not await self._stored_entries(index, key)

    async def is_ready(self, index: Index) -> bool:
        """Return whether `index` serves lookups."""
        return index not in self._unbuilt and bool(await self._database.get(index.base + b"0", consistency="quorum"))

    async def _commit(self, batch: Batch, unknown: list[Index]) -> int | None:
        """Write `batch` so that the `unknown` indexes are unbuilt afterwards. Return the record's version, or None."""
        writes, conditions = [*batch.operations], [*batch.conditions]
        async with nullcontext() if self._unbuilt.issuperset(unknown) else self._unbuilding:
            for index in unknown:
                if index in self._unbuilt:
                    conditions += [Condition(key, None, 0) for key in index.state_keys[:2]]
                elif unregistered := await self.read_status(index):
                    await self._announce_unbuilding(index)
                    writes += map(Delete, index.state_keys)  # its entries stay
                    conditions.append(unregistered)
                else:
                    return None  # an application has registered it meanwhile
            if (version := await self._send(Batch((*writes,), (*conditions,)))) is None:
                self._unbuilt.difference_update(unknown)  # the application may have begun a build
            else:
                self._unbuilt.update(unknown)
        return version

    async def _send(self, batch: Batch) -> int | None:
        """Return the result of the first write in `batch`, or None if the batch must be tried again."""
        if self._is_dry:
            return 0
        try:
            done = await self._database._dispatcher.write(batch, None, None)
        except Conflict:  # the cluster has gained shards, so entries may no longer expire
            return None
        return done.results[0] if done else None

    async def _announce_unbuilding(self, index: Index) -> None:
        """Tell the operator that `index` is about to be marked as unbuilt, unless it is unbuilt."""
        if any(await self._database.get_many(index.state_keys[:2], consistency="quorum")):
            self._tell(
                f"aegis: {index} {'would' if self._is_dry else 'will'} be marked as unbuilt, because the import "
                "changes records whose entries it doesn't know: lookups then raise IndexNotReady, and uniqueness "
                "doesn't cover imported records, until you call build_indexes() after the import"
            )
