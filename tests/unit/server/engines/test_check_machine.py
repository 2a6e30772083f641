"""Tests of `check_machine` with storage engines: lawful ones pass, and each wrong one has its mistake named."""

import itertools
import json
import os
import sqlite3
import time
import uuid
from contextlib import closing, contextmanager

import pytest

from aegis_replication import CommandFailed, InvalidArgument, LocalCluster, PerReplica
from aegis_replication._tools.engine_check import rules
from aegis_replication.storage_engine import Command, Query, StorageEngine, TransactionalEngine, handles
from aegis_replication.testing import check_machine
from tests.support.disk_extra import needs_rocksdict


class Shorten(Command[int], tag=1):
    name: str


class Resolve(Query[str | None], tag=2):
    name: str


COMMANDS, QUERIES = [*map(Shorten, "cab")], [*map(Resolve, "abc")]


@pytest.fixture(autouse=True)
def no_pause(monkeypatch):
    monkeypatch.setattr(rules, "PAUSE_SECONDS", 0)


class Links(StorageEngine):
    """The handlers, for engines with `get` and `put`. No query reads the serial number."""

    kind = "links"

    def value(self):
        return self.now

    def on_refusal(self, name):
        pass

    @handles(Shorten)
    def shorten(self, command):
        if self.get(command.name):
            self.on_refusal(command.name)
            raise CommandFailed("Taken", command.name)
        self.put(command.name, str(self.value()))
        self.put("serial", str(serial := int(self.get("serial") or 0) + 1))
        return serial

    @handles(Resolve)
    def resolve(self, query):
        return self.get(query.name)


class File(Links):
    """Writes a file only at checkpoints."""

    def open(self, directory):
        self.path = directory / "links"
        self.rows = json.loads(self.path.read_text()) if self.path.exists() else {}

    def get(self, key):
        return self.rows.get(key)

    def put(self, key, value):
        self.rows[key] = value

    def view(self):
        return dict(self.rows)

    def checkpoint(self, directory):
        view = self.view()
        return lambda: (directory / "links").write_text(json.dumps(view, sort_keys=True))

    def digest(self):
        return json.dumps(self.rows, sort_keys=True).encode()

    def close(self):
        pass


def connect(path, **options):
    db = sqlite3.connect(path, isolation_level=None, **options)
    db.execute("pragma synchronous = off")
    return db


class Sqlite(Links, TransactionalEngine):
    readers, fix_view = 2, "select count(*) from links"

    def open(self, directory):
        self.path = directory / "db"
        self.db = self.meta = connect(self.path)
        self.db.executescript("""
            pragma journal_mode = wal;
            create table if not exists links (key primary key, value);
            create table if not exists metadata (key primary key, value);
        """)

    def get(self, key, db=None):
        return (db or self.db).execute("select max(value) from links where key = ?", [key]).fetchone()[0]

    def put(self, key, value):
        self.db.execute("replace into links values (?, ?)", [key, value])

    def resolve(self, query):
        with closing(connect(self.path)) as reader:
            return self.get(query.name, reader)

    def begin(self):
        self.db.execute("begin")

    def commit(self):
        self.db.commit()

    def save_metadata(self, changes):
        self.meta.executemany("replace into metadata values (?, ?)", changes.items())

    def load_metadata(self):
        return self.meta.execute("select * from metadata where value is not null").fetchall()

    def flush(self):
        pass  # the check can't cut the power

    def checkpoint(self, directory):
        view = connect(self.path, check_same_thread=False)
        view.executescript(f"begin; {self.fix_view}")

        def copy():
            with closing(view), closing(connect(directory / "db")) as target:
                view.backup(target)

        return copy

    def digest(self):
        return repr(self.db.execute("select * from links order by key").fetchall()).encode()

    def close(self):
        self.meta.close()
        self.db.close()


class Rocks(Links, TransactionalEngine):
    def open(self, directory):
        self.rocks = pytest.importorskip("rocksdict")
        self.db, self.pending = self.rocks.Rdict(str(directory / "db")), {}

    def get(self, key):
        return self.pending.get(key) or self.db.get(key)

    def put(self, key, value):
        self.pending[key] = value

    def begin(self):
        self.pending = {}

    def commit(self):
        batch = self.rocks.WriteBatch()
        for key, value in self.pending.items():
            batch.delete(key) if value is None else batch.put(key, value)
        self.db.write(batch)

    def save_metadata(self, changes):
        self.pending.update(changes)

    def load_metadata(self):
        return {key: value for key, value in self.db.items() if isinstance(key, bytes)}

    def flush(self):
        self.db.flush_wal(True)

    def checkpoint(self, directory):
        self.rocks.Checkpoint(self.db).create_checkpoint(str(directory / "db"))

    def close(self):
        self.db.close()


class MetadataApart(Sqlite):
    def open(self, directory):
        super().open(directory)
        self.meta = connect(directory / "metadata")
        self.meta.execute("create table if not exists metadata (key primary key, value)")


class TwoCommits(MetadataApart):
    def begin(self):
        super().begin()
        self.meta.execute("begin")

    def commit(self):
        super().commit()
        self.meta.commit()


class KeepsRows(File):
    def open(self, directory):
        old = getattr(self, "rows", {})
        super().open(directory)
        self.rows = old | self.rows


class LinksItsFile(File):
    def commit(self):
        self.path.write_text(json.dumps(self.rows))

    def checkpoint(self, directory):
        self.commit()
        os.link(self.path, directory / "links")


class KeepsItsLock(Sqlite):
    def open(self, directory):
        (directory / "lock").touch(exist_ok=False)
        super().open(directory)


def changed(base, **members):
    return type("Changed", (base,), members)


def omitting(key):
    return changed(File, view=lambda self: {name: value for name, value in self.rows.items() if name != key})


class InParts(File):
    """Each part of its digest is one row. A position is a tuple, and so arrives as a list."""

    def digest(self, after=None):
        later = sorted([name] for name in self.rows if after is None or [name] > after)
        return (self.part(*later[0]), tuple(later[0])) if later else b""

    def part(self, name):
        return json.dumps([name, self.rows[name]]).encode()


class WithCursor(File):
    def digest(self, after=None):
        if after is None:
            self.cursor = iter(sorted(self.rows.items()))
        return (repr(row).encode(), row[0]) if (row := next(self.cursor, None)) else (b"", None)


RANDOM, REFUSES = "a handler isn't deterministic", "a handler changes something before it refuses"
LATE, OUTSIDE, DIGEST = "a checkpoint fixes its view late", "metadata is stored outside", "`digest` differs for equal"
WRONG = {
    "clock": (changed(File, value=lambda self: time.time() // 86400), RANDOM),
    "randomness": (changed(File, value=lambda self: uuid.uuid4()), RANDOM),
    "node": (changed(File, value=lambda self: self.replica.node), RANDOM),
    "global counter": (changed(File, value=itertools.count().__next__), RANDOM),
    "refusal": (changed(File, on_refusal=lambda self, name: self.put(name, "x")), REFUSES),
    "unread refusal": (changed(File, on_refusal=lambda self, name: self.put("other", name)), REFUSES),
    "rollback": (changed(Sqlite, on_refusal=lambda self, name: self.db.rollback()), "the state depends on the batches"),
    "exception": (changed(File, on_refusal=lambda self, name: 1 / 0), "Shorten.* would stop every replica"),
    "omitted row": (omitting("b"), r"a checkpoint omits data.*Resolve\(name='b'\) returns None"),
    "omitted counter": (omitting("serial"), "a checkpoint omits data"),
    "unsaved memory": (changed(File, checkpoint=lambda self, directory: None), "a checkpoint omits data"),
    "other path": (changed(File, open=lambda self, directory: File.open(self, directory / "db")), ".*another path"),
    "lock kept": (KeepsItsLock, ".*`close` leaves files open"),
    "no files": (changed(Sqlite, checkpoint=lambda self, directory: None), "`checkpoint` fails: .*one file"),
    "live view": (changed(File, view=lambda self: self.rows), LATE),
    "begin without a read": (changed(Sqlite, fix_view=""), LATE),
    "hard link": (LinksItsFile, f"{LATE}.*hard-link"),
    "metadata apart": (MetadataApart, OUTSIDE),
    "metadata lost": (changed(Sqlite, load_metadata=lambda self: {}), "`load_metadata` must return"),
    "digest of order": (changed(File, digest=lambda self: repr(self.rows).encode()), DIGEST),
    "digest of metadata": (changed(Sqlite, digest=lambda self: "".join(self.db.iterdump()).encode()), DIGEST),
    "constant digest": (changed(File, digest=lambda self: b""), "`digest` is the same"),
    "digest of text": (changed(File, digest=lambda self: ("text", None)), "`digest` must return bytes"),
    "late part": (changed(InParts, part=lambda self, name: ascii(name == "b" and self.replica.node).encode()), DIGEST),
    "digest in a circle": (changed(File, digest=lambda self, after=None: (b"", 1)), "`digest` never ends"),
    "endless digest": (changed(File, digest=lambda self, after=0: (b"", after + 1)), "`digest` never ends"),
    "digest without after": (changed(File, digest=lambda self: (b"", 1)), "`digest` fails: TypeError"),
    "large position": (changed(File, digest=lambda self: (b"", bytes(70_000))), "`digest` fails: .*small position"),
    "digest with a cursor": (WithCursor, "`digest` depends on its earlier calls"),
    "old state": (KeepsRows, "`open` after `close` keeps old state"),
    "shared state": (changed(File, rows={}, open=lambda self, directory: self.rows.clear()), "engines share state"),
    "writing query": (changed(File, resolve=lambda self, query: self.rows.pop(query.name, None)), "a query changes"),
    "writer's connection": (changed(Sqlite, resolve=Links.resolve), "a query fails in every state.*thread"),
    "result type": (changed(File, resolve=lambda self, query: 1), "the result of Resolve"),
}


@pytest.mark.parametrize(
    "engine",
    [
        File,
        InParts,
        PerReplica(lambda replica: File()),
        Sqlite,
        pytest.param(Rocks, marks=[needs_rocksdict, pytest.mark.long]),
    ],
)
def test_lawful_engine_passes(engine):
    check_machine(engine, iter(COMMANDS), iter(QUERIES))


def test_checkpoint_may_be_empty_while_the_engine_has_no_file():
    engine = changed(File, checkpoint=lambda self, directory: File.checkpoint(self, directory) if self.rows else None)

    check_machine(engine, COMMANDS, QUERIES)


async def test_check_and_node_both_accept_numpy_scalars_in_requests_and_results():
    numpy = pytest.importorskip("numpy")
    engine = changed(
        File,
        shorten=lambda self, command: numpy.int64(File.shorten(self, command)),
        resolve=lambda self, query: numpy.str_(query.name in self.rows),
    )
    commands = [*map(Shorten, numpy.array(["a", "b"]))]

    check_machine(engine, commands, QUERIES)
    async with LocalCluster(1, state_machine=engine) as cluster:
        db = cluster.client()
        assert (await db.call(commands[0]), await db.query(Resolve("a"))) == (1, "True")
        with pytest.raises(InvalidArgument, match="complex64"):
            await db.call(Shorten(numpy.complex64(1j)))


@pytest.mark.parametrize(("engine", "mistake"), WRONG.values(), ids=WRONG)
def test_mistake_of_an_engine_is_named(engine, mistake):
    with pytest.raises(AssertionError, match=f"^{mistake}"):
        check_machine(engine, COMMANDS, QUERIES)


@pytest.mark.posix("copies files that are locked on Windows")
def test_metadata_in_a_second_transaction_is_named():
    with pytest.raises(AssertionError, match=f"^{OUTSIDE}.*after a kill"):
        check_machine(TwoCommits, COMMANDS, QUERIES)


@pytest.mark.long
def test_clock_of_sql_is_named(monkeypatch):
    monkeypatch.undo()
    engine = changed(Sqlite, value=lambda self: self.db.execute("select current_timestamp").fetchone())

    with pytest.raises(AssertionError, match=f"^{RANDOM}"):
        check_machine(engine, COMMANDS, QUERIES)


@pytest.mark.parametrize(
    ("engine", "commands", "queries", "error"),
    [
        (File, COMMANDS, [], "give queries"),
        (File, [], QUERIES, "never run: add a command Shorten"),
        (changed(File, check=lambda self, command: self.rows), COMMANDS, QUERIES, "`check`, which raised Attribute"),
        (File, COMMANDS[:1], QUERIES, "would prove nothing"),
        (File, COMMANDS, [Resolve("other")], "would prove nothing"),
        (File, QUERIES, COMMANDS, "isn't a Command"),
        (File, [Shorten(1)], QUERIES, "can't be sent"),
        (File(), COMMANDS, QUERIES, "give the class File"),
    ],
)
def test_check_that_could_find_nothing_is_refused(engine, commands, queries, error):
    with pytest.raises(InvalidArgument, match=error):
        check_machine(engine, commands, queries)


def trial_that_runs(*statements):
    @contextmanager
    def trial(self):
        self.db.execute("savepoint trial")
        yield
        serial = self.get("serial")
        for statement in statements:
            self.db.execute(statement, {"serial": serial})

    return changed(Sqlite, trial=trial)


def test_trial_that_undoes_everything_passes():
    check_machine(trial_that_runs("rollback to trial", "release trial"), COMMANDS, QUERIES)


@pytest.mark.parametrize(
    ("statements", "mistake"),
    [
        (["release trial"], "undo everything"),
        (["rollback to trial", "replace into links values ('serial', :serial)"], "undo everything"),
        (["rollback", "begin"], "keep the earlier changes"),
    ],
)
def test_trial_that_undoes_too_little_or_too_much_is_named(statements, mistake):
    with pytest.raises(AssertionError, match=f"^`trial` must .*{mistake}"):
        check_machine(trial_that_runs(*statements), COMMANDS, QUERIES)
