"""The application's writes and lookups, each of which is compared with the model."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any, NamedTuple

import msgspec

import aegis_replication as aegis
from tests.application.history import History
from tests.index_versions.model import BuiltIndexes, Table
from tests.index_versions.versions import BY_EMAIL, Instance, Member, User

KEYS_PER_CALLER = 10
TTL_SECONDS = 5.0


@dataclass
class World:
    """The state that the callers and the operator share."""

    history: History
    has_raw_writes: bool
    table: Table = field(default_factory=Table)
    built: BuiltIndexes = field(default_factory=BuiltIndexes)
    instances: list[Instance] = field(default_factory=list)
    is_concurrent: bool = False

    def note(self, who: object, event: str, *details: object) -> None:
        """Count an event, and record it with its details."""
        self.history.counts[event] += 1
        self.history.note(who, event, *details)


class Scope(NamedTuple):
    """An instance's collection, live or within a transaction or snapshot, and what it must contain."""

    name: str
    instance: Instance
    users: Any
    table: Table
    began: Mapping[aegis.Index, object]  # from BuiltIndexes.moment


class _RolledBack(Exception):
    pass


class Caller:
    """Makes one call at a time, each through a random instance.

    Each caller has keys and indexed values of its own, so its results are determined even while the others write.
    """

    def __init__(self, number: int, world: World, random: Random) -> None:
        self._world, self._random, self._letter = world, random, "abc"[number]
        self.keys = range(number * KEYS_PER_CALLER, (number + 1) * KEYS_PER_CALLER)
        self.expiring: set[int] = set()

    async def step(self) -> None:
        """Make a random call."""
        calls = {self.look_up: 10, self.write: 9, self.rewrite: 1, self.transact: 3}
        calls |= {self.delete_range: 0.4, self.compete: 0.6}
        calls |= {self.write_raw: 2, self.write_batch: 0.7} if self._world.has_raw_writes else {}
        [call] = self._random.choices([*calls], [*calls.values()])
        await call()

    def live(self, instance: Instance | None = None) -> Scope:
        """Return the live scope of `instance`, or of a random one."""
        world = self._world
        instance = instance or self._random.choice(world.instances)
        return Scope("live", instance, instance.users, world.table, world.built.moment())

    # --- lookups ---

    async def look_up(self, scope: Scope | None = None) -> None:
        """Compare a random lookup with the model."""
        scope = scope or self.live()
        if indexes := scope.instance.version.indexes:
            index = self._random.choice(indexes)
            await self.compare(scope, index, self._query(index))

    async def compare(self, scope: Scope, index: aegis.Index, query: dict[str, Any]) -> bool:
        """Compare the result of `query` with the model, and return whether `index` was ready."""
        world, random, version = self._world, self._random, scope.instance.version
        method = random.choice(["find", "pages", "scan", "count", *["find_one"] * (None not in query.values())])
        reverse, size = random.random() < 0.5, random.randint(1, 4)
        rows = [(key, version.view_of(record)) for key, record in scope.table.find(query, index.fields)]
        rows = rows[::-1] if reverse else rows
        expected = {"count": len(rows), "find_one": rows[:1]}.get(method, rows)
        call = f"{scope.instance}, {scope.name}: {method}({query}, reverse={reverse}) in pages of {size}"
        try:
            found = await read(scope.users, method, query, reverse, size)
        except aegis.IndexNotReady:
            assert index not in world.built.since(scope.began), f"not ready although built: {call}"
            world.note(call, "lookups that weren't ready")
            return False
        except aegis.InvalidValue:  # an entry may lead to a record that has become invalid
            assert scope.table.invalid or world.is_concurrent, f"no record is invalid: {call}"
            world.note(call, "lookups that met an invalid record")
            return True
        if method != "count":
            found = _with_duplicates_as_in(rows, found, index)
        assert found == expected, f"wrong result: {call}\n  found    {found}\n  expected {expected}"
        world.note(call, f"lookups ({scope.name})", found)
        values = [scope.table.holders(index, record) for _, record in rows]
        world.history.counts["lookups that matched duplicates"] += any(keys[1:] for keys in values)
        return True

    def _query(self, index: aegis.Index) -> dict[str, Any]:
        """Return a query on the first fields of `index`. It matches others' records only while they don't write."""
        random, stored = self._random, self._world.table.get(self._random.choice(self.keys))
        sample, names = stored or self._record(), index.fields[: random.randint(1, len(index.fields))]
        query = {name: getattr(sample, name) for name in names}
        if random.random() < 0.4:
            bounds = [getattr(each, names[-1]) for each in (sample, self._record())]
            query[names[-1]] = aegis.Interval(*(bounds if None in bounds else sorted(bounds)))
        first = query[names[0]]
        is_open = None in (first.start, first.end) if isinstance(first, aegis.Interval) else first is None
        if (is_open and self._world.is_concurrent) or random.random() < 0.1:
            return {names[0]: aegis.Interval.prefix(self._letter)}
        return query

    # --- writes through a collection ---

    async def write(self, ttl: float | None = None) -> None:
        """Set or remove a record."""
        scope, key, chance = self.live(), self._random.choice(self.keys), self._random.random()
        record, users = self._record_for(scope, key), scope.users
        if chance < 0.15:
            await self.delete(key, scope)
        elif chance < 0.3 and key not in scope.table.invalid:
            entry = await users.get_entry(key)
            version = entry.version if entry else 0
            await self._store(scope, key, record, lambda: users.cas(key, record, expect_version=version, ttl=ttl), ttl)
        else:
            await self._store(scope, key, record, lambda: users.put(key, record, ttl=ttl), ttl)

    async def rewrite(self, ttl: float | None = None) -> None:
        """Set a record with `keep_ttl`, preferably one that has a ttl. Only a new record gets `ttl`."""
        scope, key = self.live(), self._random.choice([*self.keys, *sorted(self.expiring) * 5])
        record, options = self._record_for(scope, key), {"ttl": ttl, "keep_ttl": True}
        if scope.table.get(key) or key in scope.table.invalid:
            ttl = TTL_SECONDS if key in self.expiring else None
        elif ttl is None:
            options = {}  # `keep_ttl` alone refuses an absent record
        live = partial(scope.users.put, key, record, **options)
        call = self._random.choice([live, partial(scope.instance.transact, {key: record}, **options)])
        await self._store(scope, key, record, call, ttl, "writes with keep_ttl")

    async def delete(self, key: int, scope: Scope | None = None) -> None:
        """Remove the record at `key`."""
        scope = scope or self.live()
        await scope.users.delete(key)
        self._record_write(scope, "deletions", key, None)

    async def touch(self, ttl: float | None) -> None:
        """Change the ttl of a record, preferably of one that has a ttl or is invalid."""
        scope = self.live()
        key = self._random.choice([*self.keys, *sorted(self.expiring | scope.table.invalid & {*self.keys}) * 5])
        if key in scope.table.invalid:
            await scope.users.touch(key, ttl)
            self._record_write(scope, "touches of invalid records", key, None, ttl)
            scope.table.damage(key)
        elif record := scope.table.get(key):
            if self._world.has_raw_writes and self._random.random() < 0.3:
                await scope.instance.db.touch(scope.users.key(key), ttl)
                self._record_write(scope, "raw touches", key, record, ttl)
            else:
                await self._store(scope, key, record, lambda: scope.users.touch(key, ttl), ttl, "touches")

    async def delete_range(self) -> None:
        """Remove a few neighbouring records, through the collection or by their raw keys."""
        scope, start = self.live(), self._random.choice(self.keys)
        end, users = min(start + self._random.randint(1, 4), self.keys.stop), scope.users
        if self._world.has_raw_writes and self._random.random() < 0.4:
            removed = await scope.instance.db.delete_range(start=users.key(start), end=users.key(end))
        else:
            removed = await users.delete_range(start=start, end=end)
        keys = [key for key in range(start, end) if scope.table.get(key) or key in scope.table.invalid]
        assert removed == len(keys), f"{scope.instance} removed {removed} records from {start} to {end}, not {keys}"
        for key in keys:
            self._record_write(scope, "records deleted in ranges", key, None)

    async def transact(self) -> None:
        """Mix writes and lookups in a transaction, which is sometimes rolled back."""
        world, random, instance = self._world, self._random, self._random.choice(self._world.instances)

        async def attempt(tx: aegis.Transaction) -> dict[int, User | None]:
            with closing(Table(world.table)) as table:
                users, written = instance.users.within(tx), {}
                scope = Scope("transaction", instance, users, table, began)
                for key in random.choices(random.sample(self.keys, 3), k=random.randint(1, 4)):
                    record = self._record_for(scope, key)
                    if random.random() < 0.2:
                        await self.delete(key, scope)
                        written[key] = None
                    elif await self._store(scope, key, record, lambda: users.put(key, record)):  # noqa: B023
                        written[key] = record
                    if random.random() < 0.6:
                        await self.look_up(scope)
            if random.random() < 0.15:
                raise _RolledBack
            return written

        began = world.built.moment()
        world.note(instance, "transactions")
        with suppress(_RolledBack):
            for key, record in (await instance.db.transact(attempt)).items():
                self._record_write(self.live(instance), "writes that transactions committed", key, record)

    async def compete(self) -> None:
        """Let several instances claim the same address at once. On a built index, at most one succeeds."""
        world, random = self._world, self._random
        record, index = Member(self._text(12), self._text(2), None), BY_EMAIL
        rivals = [each for each in world.instances if index in each.version.indexes]
        holders, began = world.table.holders(index, record), world.built.moment()
        keys = random.sample([key for key in self.keys if key not in holders], min(3, len(self.keys) - len(holders)))

        async def claim(scope: Scope, key: int) -> bool:
            with suppress(aegis.UniqueViolation):
                await scope.users.put(key, scope.instance.version.view_of(record))
                self._record_write(scope, "races won", key, record)
                return True
            return False

        if rivals and keys:
            wins = sum(await asyncio.gather(*[claim(self.live(random.choice(rivals)), key) for key in keys]))
            if index in world.built.since(began):
                is_free, may_be_held = not holders, bool(holders or world.table.invalid)
                assert (not may_be_held) <= wins <= is_free, (
                    f"{wins} of {keys} got {record.email}, which {holders} had before"
                )

    async def _store(
        self,
        scope: Scope,
        key: int,
        record: User,
        call: Callable[[], Awaitable[object]],
        ttl: float | None = None,
        event: str = "writes",
    ) -> bool:
        """Make a call that stores `record`, and return whether it was accepted. Check that against the model.

        A record that is a duplicate already may keep its value, or be refused.
        """
        holders = {index: scope.table.holders(index, record) for index in scope.instance.version.indexes}
        what = f"{scope.instance}, {scope.name}: {key} = {record}, whose values are held by {holders}"
        try:
            await call()
        except aegis.UniqueViolation as error:
            keys, other = holders[error.index], error.other_key
            suspects = {*keys, *scope.table.invalid} - {key}  # an invalid record keeps the entries that it had
            assert other in suspects, f"refused without a duplicate: {what}"
            self._world.note(what, "refused updates of duplicates" if key in keys else "refused duplicates")
            return False
        for index in self._world.built.since(scope.began) & {*holders}:
            assert key in holders[index] or not holders[index], f"accepted a duplicate: {what}"
        self._world.history.counts["updates of duplicates"] += any(
            key in each and each[1:] != [] for each in holders.values()
        )
        self._record_write(scope, f"{event} ({scope.name})", key, record, ttl)
        return True

    # --- writes of raw keys ---

    async def write_raw(self, ttl: float | None = None) -> None:
        """Set or remove a record without a collection. Sometimes the record is invalid."""
        scope, key, record = self.live(), self._random.choice(self.keys), self._record()
        db, name, chance = scope.instance.db, scope.users.key(key), self._random.random()
        if chance < 0.2:
            await db.delete(name)
            self._record_write(scope, "raw deletions", key, None)
        elif chance < 0.27:
            await self.write_invalid()
        else:
            await db.put(name, msgspec.json.encode(record), ttl=ttl)
            self._record_write(scope, "raw puts", key, record, ttl)

    async def write_invalid(self) -> None:
        """Store a record that no version can decode."""
        scope, key = self.live(), self._random.choice(self.keys)
        await scope.instance.db.put(scope.users.key(key), self._random.choice([b"no JSON", b'{"email": 7}']))
        self._record_write(scope, "invalid records", key, None)
        scope.table.damage(key)

    async def write_batch(self) -> None:
        """Set and remove a few records in a batch of raw keys."""
        scope, random = self.live(), self._random
        records = {key: self._record() if random.random() < 0.8 else None for key in random.sample(self.keys, 3)}
        await scope.instance.commit_raw(records)
        for key, record in records.items():
            self._record_write(scope, "raw writes in batches", key, record)

    async def write_duplicates(self) -> None:
        """Give two records the same address, in a batch of raw keys."""
        scope, record = self.live(), Member(self._text(12), self._text(2), None)
        await scope.instance.commit_raw(records := dict.fromkeys(self._random.sample(self.keys, 2), record))
        for key in records:
            self._record_write(scope, "raw duplicates", key, record)

    # --- the model ---

    def _record_write(self, scope: Scope, event: str, key: int, record: User | None, ttl: float | None = None) -> None:
        """Apply a write to the model of `scope`."""
        scope.table.set(key, record)
        self._world.note(scope.instance, event, key, record, *[f"ttl={ttl}"] * bool(ttl))
        if scope.name == "live":
            self.expiring = self.expiring | {key} if ttl else self.expiring - {key}

    def _record_for(self, scope: Scope, key: int) -> User:
        """Return a record of the instance's version. Often it keeps the unique values that `key` has."""
        record, stored = self._record(), scope.table.get(key)
        if stored and self._random.random() < 0.35:
            record = msgspec.structs.replace(record, email=stored.email, badge=stored.badge)
        return scope.instance.version.view_of(record)

    def _record(self) -> Member:
        random = self._random
        email, badge = self._text(12) if random.random() < 0.85 else None, random.choice([self._text(6), None])
        return Member(email, self._text(2), random.choice([None, 0, 1, 2]), random.randrange(2), badge)

    def _text(self, choices: int) -> str:
        return f"{self._letter}{self._random.randrange(choices)}"


async def read(users: Any, method: str, query: dict[str, Any], reverse: bool, size: int) -> Any:
    """Return the keys and values that a lookup finds, or their number."""
    match method:
        case "count":
            return await users.count(query)
        case "find":
            entries = [*await users.find(query, reverse=reverse)]
        case "find_one":
            entries = [entry] if (entry := await users.find_one(query, reverse=reverse)) else []
        case "scan":
            entries = [entry async for entry in users.scan(query, reverse=reverse, page_size=size)]
        case _:
            pages = [await users.find(query, reverse=reverse, limit=size)]
            while cursor := pages[-1].cursor:
                pages.append(await users.find(query, reverse=reverse, limit=size, cursor=cursor))
            assert max(map(len, pages)) <= size, f"a page has more than {size} entries: {pages}"
            entries = [entry for page in pages for entry in page]
    return [(entry.key, entry.value) for entry in entries]


def _with_duplicates_as_in(rows: list[Any], found: list[Any], index: aegis.Index) -> list[Any]:
    """Return `found` with each duplicate swapped for the one of `rows` at its place, because their order is open."""

    def claim(row: Any) -> list[object] | None:
        values = [getattr(row[1], name) for name in index.fields]
        return values if index.unique and None not in values else None

    is_plausible = len({*found}) == len(found) <= len(rows) and {*found} <= {*rows}
    pairs = zip(found, rows, strict=False)
    return [row if claim(row) and claim(row) == claim(each) else each for each, row in pairs] if is_plausible else found
