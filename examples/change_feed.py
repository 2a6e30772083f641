"""A link shortener with a change feed and expiry, and a consumer that follows it through splits and restarts.

python examples/change_feed.py

docs/builders/change-feeds.md explains it.
"""

import asyncio
import os
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec

import aegis_replication as aegis
from aegis_replication.shard import Shard
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import Command, Query, ShardKey, handles

PAGE_ROWS = 500

Change = tuple[str, str | None]  # a name, and its URL or None for a deletion
Cursor = tuple[int, float]  # a change's number and time, because a restored backup reuses numbers
Cursors = dict[Shard | None, Cursor | None]  # the shard is None in a cluster without shards


class Shorten(Command[None], frozen=True, tag=1):
    name: ShardKey[str]
    url: str

    adds_data = True


class Resolve(Query[str | None], frozen=True, tag=2):
    name: ShardKey[str]


class Forget(Command[None], frozen=True, tag=3):
    name: ShardKey[str]


class Expire(Command[None], frozen=True, tag=4):
    age: float  # in seconds


class ChangesAfter(Query[tuple[list[Change], Cursor]], frozen=True, tag=5):
    cursor: Cursor | None  # None: from the oldest change that is kept


class FeedLinks(SQLiteEngine):
    """Keeps links and their changes for a day. Each shard numbers its own changes, in `cursors`."""

    kind = "links-with-feed"
    schema = """
        create table links (number integer primary key, name text unique, url text);
        create table changes (number integer primary key, name text, url text);
        create table cursors (number integer primary key, time real);
    """
    shard_by = {"links": "name", "changes": "name"}  # noqa: RUF012
    local_tables = ("cursors",)
    unique_per_shard = ("links(number)", "changes(number)")
    periodic_commands = {Expire(age=86_400): 60}  # noqa: RUF012

    @handles(Resolve)
    def resolve(self, query: Resolve) -> str | None:
        row = self.db.execute("select url from links where name = ?", [query.name]).fetchone()
        return row[0] if row else None

    @handles(Shorten)
    def shorten(self, command: Shorten) -> None:
        if self.resolve(Resolve(command.name)) is not None:
            raise aegis.CommandFailed("Taken", command.name)
        number = self.record(command.name, command.url)
        self.db.execute("insert into links values (?, ?, ?)", (number, command.name, command.url))

    @handles(Forget)
    def forget(self, command: Forget) -> None:
        if self.db.execute("delete from links where name = ?", [command.name]).rowcount:
            self.record(command.name, None)

    def record(self, name: str, url: str | None) -> int | None:
        """Add a change to the feed, and return its number."""
        number = self.db.execute("insert into cursors values (null, ?)", [self.now.timestamp()]).lastrowid
        self.db.execute("insert into changes values (?, ?, ?)", (number, name, url))
        return number

    @handles(ChangesAfter)
    def changes_after(self, query: ChangesAfter) -> tuple[list[Change], Cursor]:
        start = query.cursor[0] if query.cursor else 0
        page = "select * from cursors left join changes using (number) where number >= ? order by number limit ?"
        rows = self.db.execute(page, [start, PAGE_ROWS]).fetchall()
        if query.cursor and (not rows or rows.pop(0)[:2] != query.cursor):
            raise aegis.CommandFailed("CursorLost", "changes have expired, or a backup was restored")
        if not rows:
            raise aegis.NotYet
        return [(name, url) for _, _, name, url in rows if name is not None], rows[-1][:2]

    @handles(Expire)
    def expire(self, command: Expire) -> None:
        now = self.now.timestamp()
        [(last,)] = self.db.execute("select max(number) from cursors where time <= ?", [now - command.age])
        [(newest,)] = self.db.execute("select max(number) from cursors")
        deletions = "select ? + row_number() over (order by number), name, null from links where number <= ?"
        self.db.execute(f"insert into changes {deletions}", [newest, last])
        self.db.execute("insert into cursors select number, ? from changes where number > ?", [now, newest])
        self.db.execute("delete from links where number <= ?", [last])
        for table in "changes", "cursors":  # the last one stays, for the next number and an idle consumer's cursor
            self.db.execute(f"delete from {table} where number < ?", [last])


async def follow(db: aegis.Client, path: Path, deliver: Callable[[Change], Awaitable[None]]) -> None:
    """Deliver each name's changes in order, until `db` closes. Continue from the cursors in the file `path`."""

    async def follow_shard(shard: Shard | None) -> None:
        while page := await patiently(lambda: next_page(db, shard, cursors[shard])):
            changes, cursor = page
            for change in changes:
                await deliver(change)
            cursors[shard] = cursor
            save_cursors(path, cursors)
        parts = await patiently(lambda: parts_of(db, shard))
        cursors.update(dict.fromkeys(parts, cursors.pop(shard)))  # in one step, so no saved file has a gap
        for part in parts:
            group.create_task(follow_shard(part))

    try:
        cursors = load_cursors(path) or dict.fromkeys(await patiently(db.shard_map) or [None])
        async with asyncio.TaskGroup() as group:
            for shard in [*cursors]:
                group.create_task(follow_shard(shard))
    except* ClientClosed:
        pass


class ClientClosed(Exception):
    """Ends `follow`. It differs from Unusable, which `deliver` may raise for another client."""


async def patiently(call: Callable[[], Awaitable[Any]]) -> Any:
    """Repeat a read while its shard is idle or down."""
    while True:
        try:
            return await call()
        except aegis.Unusable:  # it is Retryable too, so it must come first
            raise ClientClosed from None
        except aegis.NotYet, aegis.Retryable, aegis.DeadlineExceeded:
            await asyncio.sleep(0.1)


async def next_page(db: aegis.Client, shard: Shard | None, cursor: Cursor | None) -> tuple[list[Change], Cursor] | None:
    """Wait for a shard's next changes. Return None if it has split."""
    try:
        return await db.query(ChangesAfter(cursor), shard=shard, timeout=60)
    except aegis.OutdatedShard:
        return None


async def parts_of(db: aegis.Client, shard: Shard | None) -> tuple[Shard, ...]:
    """Return the shards into which `shard` has split."""
    shards = await db.shard_map()
    parts = shards.shards_within(shard) if shards and shard else ()
    if not (shard and parts) or (parts[0].start, parts[-1].end) != shard.tokens:
        raise aegis.CommandFailed("CursorLost", "a backup was restored, and has split at other keys")
    return parts


def load_cursors(path: Path) -> Cursors:
    """Return the saved cursors; none at the first start."""
    saved = path.read_bytes() if path.exists() else b"[]"
    return dict(msgspec.json.decode(saved, type=list[tuple[Shard | None, Cursor | None]]))


def save_cursors(path: Path, cursors: Cursors) -> None:
    """Replace the file, so that a crash leaves either the old cursors or the new ones."""
    with (new := Path(f"{path}.new")).open("wb") as file:
        file.write(msgspec.json.encode([*cursors.items()]))
        file.flush()
        os.fsync(file.fileno())
    new.replace(path)


async def main(directory: Path) -> None:
    feed: asyncio.Queue[Change] = asyncio.Queue()
    async with aegis.open(directory / "data", shards=aegis.Sharding("range", 1, 1), state_machine=FeedLinks) as db:
        consumer = asyncio.create_task(follow(db, directory / "cursors.json", feed.put))
        await db.call(Shorten("py", "https://www.python.org"))
        print("before the split:", await feed.get())
        await aegis.Cluster(db).split(await db.shard_of("py"), at="m")
        await db.call(Forget("py"))
        print("after the split:", await feed.get())
    await consumer


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        asyncio.run(main(Path(temporary)))
