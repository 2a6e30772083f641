"""Seeded histories of calls on an indexed collection, in which each result is compared with SQLite's."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import replace
from datetime import datetime, timedelta, timezone
from inspect import isawaitable
from itertools import product
from random import Random
from typing import Any
from uuid import UUID

import msgspec
import pytest

import aegis_replication as aegis
from tests.support.index_model import EPOCH, Home, Table, User, field_of

TIMES = [EPOCH + timedelta(microseconds=n) for n in (-(10**15), -1, 0, 1, 256, 10**15)]
TIMES += [TIMES[3].astimezone(timezone(timedelta(hours=-5)))]  # an equal time in another zone
VALUES: dict[str, list[Any]] = {
    "email": [None, None, "", "a", "a\0", "a/b", "ab", "{a}", "é", "\U0001f600", "\uffff", "z"],
    "city": [None, "", "York", "York", "York", "York/East", "York\0"],
    "age": [None, -(2**40), -1, 0, 9, 10, 256],
    "joined": TIMES,
    "home.floor": [-1, 0, 2],
}
KEYS: dict[Any, list[Any]] = {
    str: ["", "a", "a\0", "a/b", "ab", "b", "{t}1", "{t}2", "é", "\uffff", "\U0001f600", "10"],
    int: [-(2**63), -256, -1, 0, 1, 9, 10, 123, 125, 255, 256, 2**63 - 1],
    UUID: [UUID(int=n) for n in (0, 1, 255, 256, 2**64, 0x7B417D << 64, 2**127, 2**128 - 1)],
    datetime: TIMES[:-1],
    tuple[str, int]: [*product(["", "York", "York/East", "York\0"], [-1, 9, 10])],
}
INDEXES = [  # fields and uniqueness; no two begin with the same field, so a query selects one
    (("email",), True),
    (("city", "joined"), False),
    (("age", "home.floor"), True),
    (("home.floor", "city", "age"), False),
    (("joined",), False),
]
TICK_SECONDS = 10  # time passes in ticks, and a ttl ends in the middle of one

Step = Callable[[], Awaitable[None]]


async def resolved(result: Any) -> Any:
    """Return the result of a call to the blocking or the async API."""
    return await result if isawaitable(result) else result


@asynccontextmanager
async def entered(block: Any) -> AsyncIterator[Any]:
    """Enter a context manager of the blocking or the async API."""
    async with AsyncExitStack() as stack:
        yield await stack.enter_async_context(block) if hasattr(block, "__aenter__") else stack.enter_context(block)


def pairs(entries: Any) -> list[tuple[Any, User]]:
    """Return the key and the value of each entry."""
    return [(entry.key, entry.value) for entry in entries]


class _Abandoned(Exception):
    """Ends a transaction without a commit."""


class History:
    """Applies random steps to a collection of `db`, which may be async or blocking, and to a table."""

    def __init__(self, db: Any, seed: int, key_type: Any, *, has_virtual_time: bool = True) -> None:
        self.db, self.seed, self.key_type, self.has_virtual_time = db, seed, key_type, has_virtual_time
        self.random, self.table, self.keys = Random(seed), Table(), KEYS[key_type]
        self.indexes = dict(INDEXES[:2])
        self.users = self._collection()
        self.tick, self.lease = 0, None
        self.log: list[str] = []
        self.seen = Counter[str]()  # the situations that have occurred

    async def run(self, steps: int) -> None:
        """Run the history. An error gets a note with the seed and the last calls."""
        weights: dict[Step, int] = {
            self.put: 10,
            self.delete: 2,
            self.cas: 3,
            self.take: 1,
            self.touch: 3,
            self.delete_range: 1,
            self.transaction: 5,
            self.lookup: 8,
            self.snapshot: 1,
            self.leased_writes: 1,
            self.pass_time: 2 * self.has_virtual_time,
            self.raw_delete: 1,
            self.raw_writes_and_repair: 1,
            self.add_or_drop_index: 2,
        }
        try:
            with closing(self.table.sql):
                await resolved(self.users.build_indexes())
                self.table.add_unique(("email",))
                for step in self.random.choices([*weights], [*weights.values()], k=steps):
                    self.log.append(step.__name__)
                    await step()
                await self._compare_everything()
        except BaseException as error:
            error.add_note("\n".join([f"seed {self.seed}, indexes {self.indexes}; the last calls:", *self.log[-25:]]))
            raise

    # --- random arguments ---

    def _collection(self) -> Any:
        indexes = [aegis.Index(*fields, unique=unique) for fields, unique in self.indexes.items()]
        return self.db.collection(f"users{self.seed}/", User, key=self.key_type, indexes=indexes)

    def _change(self) -> tuple[Any, User]:
        """Return a key and a new user for it, which often keeps most fields of the present one."""
        key = self.random.choice(self.keys)
        email, city, age, joined, floor = (self.random.choice(values) for values in VALUES.values())
        new, old = User(email, city, age, joined, Home(floor), len(self.log)), self.table.get(key)
        if old is not None and self.random.random() < 0.5:
            field = self.random.choice(["email", "city", "age", "home", "note", "note"])
            new = replace(old, **{field: getattr(new, field)})
        return key, new

    def _lifetime(self) -> tuple[dict[str, Any], int | str | None]:
        """Return the options of a write, and its `expires` for the table."""
        if self.lease is not None and self.random.random() < 0.6:
            return {"lease": self.lease}, "lease"
        if self.has_virtual_time and self.random.random() < 0.3:
            ticks = self.random.randint(1, 2)
            return {"ttl": (ticks - 0.5) * TICK_SECONDS}, self.tick + ticks
        return {}, None

    def _query(self) -> tuple[dict[str, Any], tuple[str, ...]]:
        """Return conditions that an index serves, and the fields of that index."""
        fields = self.random.choice([*self.indexes])
        like = self.table.get(self.random.choice(self.keys)) or self._change()[1]
        where = {field: field_of(like, field) for field in fields[: self.random.randint(1, len(fields))]}
        if self.random.random() < 0.5:
            last = [*where][-1]
            start, end = sorted(self.random.choices([each for each in VALUES[last] if each is not None], k=2))
            where[last] = self.random.choice(
                [aegis.Interval(start, end), aegis.Interval(start), aegis.Interval(None, end)]
            )
        return where, fields

    # --- comparisons ---

    async def _write(self, call: Callable[[], Any], key: Any, user: User | None, expires: Any = None) -> None:
        """Make a call that sets or deletes `key`. It must raise UniqueViolation exactly if SQLite refuses the write."""
        self.log.append(f"  write {key!r}, {user}, expires={expires}")
        if self.table.put(key, user, expires):
            await resolved(call())
            return
        with pytest.raises(aegis.UniqueViolation) as raised:
            await resolved(call())
        other = self.table.get(raised.value.other_key)
        assert raised.value.key == key != raised.value.other_key
        assert all(field_of(other, each) == field_of(user, each) for each in raised.value.index.fields)
        self.seen["violation"] += 1

    async def _put(self, users: Any) -> None:
        (key, user), (options, expires) = self._change(), self._lifetime()
        await self._write(lambda: users.put(key, user, **options), key, user, expires)

    async def _delete(self, users: Any) -> None:
        key = self.random.choice(self.keys)
        await self._write(lambda: users.delete(key), key, None)

    async def _cas(self, users: Any) -> None:
        (key, user), (options, expires) = self._change(), self._lifetime()
        old = self.table.get(key)
        if old is not None and self.random.random() < 0.3:
            assert not await resolved(users.cas(key, user, expect=replace(old, note=-1), **options))
        elif old is not None and self.random.random() < 0.3:
            await self._write(lambda: users.cas(key, None, expect=old), key, None)
        else:
            condition = {"expect_version": 0} if old is None else {"expect": old}
            await self._write(lambda: users.cas(key, user, **condition, **options), key, user, expires)
        assert await resolved(users.get(key)) == self.table.get(key)

    async def _pages(self, read: Callable[..., Any], expected: list[tuple[Any, User]]) -> None:
        """Follow the cursors of `read`, and compare each page with its part of `expected`."""
        cursor, position = None, 0
        while True:
            limit = self.random.choice([1, 2, 3, 20])
            page = await resolved(read(limit=limit, cursor=cursor))
            assert pairs(page) == expected[position : position + limit], (position, limit, pairs(page), expected)
            if (cursor := page.cursor) is None:
                assert position + limit >= len(expected), "the pages ended early"
                return
            assert page.items, "an empty page has a cursor"
            position += limit
            self.seen["next page"] += 1

    def _lookup(self, users: Any) -> Step:
        """Return a function that compares a random query on `users` with what the table holds now."""
        (where, fields), reverse = self._query(), self.random.random() < 0.5
        expected = self.table.find(where, fields, reverse=reverse)

        async def compare() -> None:
            self.log.append(f"  find {where}, reverse={reverse}")
            await self._pages(lambda **page: users.find(where, reverse=reverse, **page), expected)
            assert await resolved(users.count(where)) == len(expected)
            try:
                first = await resolved(users.find_one(where, reverse=reverse))
            except aegis.LookupWarning:
                assert None in where.values()  # which identifies no record in a unique index
            else:
                assert pairs([first] if first else []) == expected[:1]

        return compare

    async def _compare_everything(self) -> None:
        reverse = self.random.random() < 0.5
        await self._pages(lambda **page: self.users.list(reverse=reverse, **page), self.table.find({}, reverse=reverse))
        for fields in self.indexes:
            for value in {field_of(user, fields[0]): None for _, user in self.table.find({})}:
                where = {fields[0]: value}
                assert pairs(await resolved(self.users.find(where, limit=20))) == self.table.find(where, fields), where

    # --- steps ---

    async def put(self) -> None:
        await self._put(self.users)

    async def delete(self) -> None:
        await self._delete(self.users)

    async def cas(self) -> None:
        await self._cas(self.users)

    async def lookup(self) -> None:
        await self._lookup(self.users)()

    async def take(self) -> None:
        key = self.random.choice(self.keys)
        self.log.append(f"  take {key!r}")
        assert await resolved(self.users.take(key)) == self.table.get(key)
        self.table.put(key, None)

    async def touch(self) -> None:
        key, (options, expires) = self.random.choice(self.keys), self._lifetime()
        await self._write(lambda: self.users.touch(key, options.get("ttl")), key, self.table.get(key), expires)

    async def delete_range(self) -> None:
        start, limit = self.random.choice(self.keys), self.random.randint(1, 3)
        keys = [key for key, _ in self.table.find({}) if key >= start][:limit]
        self.log.append(f"  delete {keys}")
        assert await resolved(self.users.delete_range(start=start, limit=limit)) == len(keys)
        for key in keys:
            self.table.put(key, None)

    async def transaction(self) -> None:
        """Write and look up in a transaction, which continues after a violation, and sometimes doesn't commit."""
        self.table.sql.execute("BEGIN")
        try:
            async with entered(self.db.transaction()) as tx:
                users = self.users.within(tx)
                for _ in range(self.random.randint(1, 4)):
                    await self.random.choice([self._put, self._put, self._delete, self._cas])(users)
                    if self.random.random() < 0.5:
                        await self._lookup(users)()
                if self.random.random() < 0.2:
                    raise _Abandoned
        except _Abandoned, aegis.Conflict:  # the background removal of a stale entry can cause a conflict
            self.table.sql.execute("ROLLBACK")
        else:
            self.table.sql.execute("COMMIT")
            self.seen["commit"] += 1

    async def snapshot(self) -> None:
        async with entered(self.db.snapshot()) as view:
            comparisons = [self._lookup(self.users.within(view)) for _ in range(2)]
            for step in (self.put, self.delete, self.put):
                await step()
            for compare in comparisons:
                await compare()

    async def leased_writes(self) -> None:
        async with entered(self.db.lease(ttl=600)) as self.lease:
            for step in (self.put, self.transaction, self.cas, self.put, self.lookup):
                await step()
        self.lease = None
        self.table.expire("lease")

    async def pass_time(self) -> None:
        await asyncio.sleep(TICK_SECONDS)
        self.tick += 1
        self.table.expire(self.tick)

    async def raw_delete(self) -> None:
        """Leave entries without a record behind. They must neither be found nor block a unique value."""
        key = self.random.choice(self.keys)
        await self._write(lambda: self.db.delete(self.users.key(key)), key, None)

    async def raw_writes_and_repair(self) -> None:
        for _ in range(3):
            key, user = self._change()
            if self.table.put(key, user):
                self.log.append(f"  raw put {key!r}, {user}")
                await resolved(self.db.put(self.users.key(key), msgspec.json.encode(user)))
        await resolved(self.users.check_indexes(repair=True))
        report = await resolved(self.users.check_indexes())
        assert report
        assert not report.stale, report
        await self._compare_everything()

    async def add_or_drop_index(self) -> None:
        fields, unique = self.random.choice(INDEXES)
        if fields not in self.indexes:
            await self._add_index(fields, unique)
        elif len(self.indexes) > 1:
            await self._drop_index(fields)
        await self._compare_everything()

    async def _add_index(self, fields: tuple[str, ...], unique: bool) -> None:
        self.log.append(f"  add {fields}")
        self.indexes[fields] = unique
        self.users = self._collection()
        with pytest.raises(aegis.IndexNotReady):
            await resolved(self.users.find({fields[0]: VALUES[fields[0]][-1]}))
        await (self.delete() if unique else self.put())  # what an unfinished unique index refuses is unspecified
        if unique and not self.table.add_unique(fields):
            with pytest.raises(aegis.UniqueViolation):
                await resolved(self.users.build_indexes())
            self.seen["duplicates in a build"] += 1
            while not self.table.add_unique(fields):
                await self.delete()
        await resolved(self.users.build_indexes())
        self.seen["build"] += 1

    async def _drop_index(self, fields: tuple[str, ...]) -> None:
        self.log.append(f"  drop {fields}")
        del self.indexes[fields]
        self.table.drop_unique(fields)
        self.users = self._collection()
        await resolved(self.users.drop_undeclared_indexes())
        with pytest.raises(aegis.InvalidArgument):
            await resolved(self.users.find({fields[0]: VALUES[fields[0]][-1]}))
