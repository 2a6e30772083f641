"""Tests of founding a cluster from a plain SQLite file."""

import gzip
import shutil
import sqlite3
from contextlib import closing

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication.errors import CorruptRecord, InvalidArgument, StorageError
from tests.support.sqlite_clusters import Scripted, command, query, scripted
from tests.support.sqlite_files import contents, read, write
from tests.support.sqlite_votes import Count, SplittableVotes, Votes

pytestmark = pytest.mark.usefixtures("small_segments")

Bare = scripted(schema="")
EVERYTHING = """
    pragma user_version = 7; pragma application_id = 1234;
    create table notes (text);
    insert into notes (rowid, text) values (5, 'five'), (90, x'00ff');
    create virtual table search using fts5(text, content=notes);
    insert into search (search) values ('rebuild');
    create trigger noted after insert on notes begin insert into search (rowid, text) values (new.rowid, new.text); end;
    create view recent as select *, random(), date('now', 'localtime') from notes;
    create table "date" (id integer primary key autoincrement, at default (datetime('now')), twice as (2 * id));
    create index by_time on "date" (at desc);
    insert into "date" (id, at) values (1, 'then'), (50, 'gone');
    delete from "date" where id = 50;
    create table changes (name primary key, day references "date" (id)) without rowid;
    insert into changes values ('a', 1);
    create table time (unit default 'subsec', zone default 'utc');
    create virtual table boxes using rtree(id, low, high);
    insert into boxes values (3, 1, 2);
"""
IN_WAL = "pragma journal_mode = wal; create table t (v); pragma wal_checkpoint; insert into t values ('in the WAL')"


@pytest.fixture(autouse=True)
def spool(tmp_path, monkeypatch):
    (tmp_path / "spool").mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "spool"))


def restore(source, engine=Bare, name="data", **options):
    return sync.restore(source, source.parent / name, cluster="shop", state_machine=engine, **options)


def ask(source, sql, engine=Bare):
    with sync.open(restore(source, engine).directory, state_machine=engine) as db:
        return db.query(query(sql))


def refusal(source, kind, engine=Bare, **options):
    """Return the text of a restore's error, after checking that it has left nothing behind."""
    before = {*source.parent.rglob("*")}
    with pytest.raises(kind) as caught:
        restore(source, engine, **options)
    assert {*source.parent.rglob("*")} == before
    return "\n".join([str(caught.value), *getattr(caught.value, "__notes__", ())])


@pytest.mark.parametrize("vacuum", ["none", "incremental"])
def test_round_trip_keeps_definitions_rows_row_ids_and_counters(tmp_path, vacuum):
    source = write(tmp_path / "app.db", f"pragma auto_vacuum = {vacuum}; {EVERYTHING}")

    with sync.open(restore(source).directory, state_machine=Bare) as db:
        db.export_sqlite(tmp_path / "out.db")

    assert contents(tmp_path / "out.db") == contents(source)
    assert read(tmp_path / "out.db", "pragma journal_mode") == [("delete",)]


async def test_restored_engine_takes_commands_and_can_shrink(tmp_path):
    source, steps = write(tmp_path / "app.db", EVERYTHING), []

    await aegis.restore(
        source, tmp_path / "data", cluster="shop", state_machine=Bare, on_progress=lambda *counts: steps.append(counts)
    )
    async with aegis.open(tmp_path / "data", state_machine=Bare) as db:
        assert await db.call(command('insert into "date" default values returning id')) == [[51]]
        await db.call(command("insert into notes values ('new')"))
        assert await db.query(query("select rowid from search('five OR new')")) == [[5], [91]]
        assert await db.query(query("pragma auto_vacuum")) == [[1]]

    assert steps[-1][0] == steps[-1][1] > 0


def test_restore_reads_the_committed_rows_in_the_wal_of_an_open_file(tmp_path):
    with closing(sqlite3.connect(tmp_path / "app.db", isolation_level=None)) as program:
        program.executescript(f"{IN_WAL}; begin; insert into t values ('uncommitted')")

        assert ask(tmp_path / "app.db", "select v from t") == [["in the WAL"]]


@pytest.mark.parametrize("has_wal", [True, False])
def test_restore_changes_and_adds_no_file_beside_a_source_without_its_shm(tmp_path, has_wal):
    with closing(sqlite3.connect(tmp_path / "live.db", isolation_level=None)) as program:
        program.executescript(IN_WAL + ("" if has_wal else "; pragma wal_checkpoint"))
        for suffix in ["", "-wal"][: 1 + has_wal]:
            shutil.copy(tmp_path / f"live.db{suffix}", tmp_path / f"app.db{suffix}").chmod(0o444)
    before = {each: each.read_bytes() for each in tmp_path.glob("app.db*")}

    assert ask(tmp_path / "app.db", "select v from t") == [["in the WAL"]]
    assert {each: each.read_bytes() for each in tmp_path.glob("app.db*")} == before


def test_restore_undoes_the_transaction_of_a_crashed_program_only_in_its_copy(tmp_path):
    write(tmp_path / "live.db", "create table t (v); insert into t values ('committed')")
    with closing(sqlite3.connect(tmp_path / "live.db", isolation_level=None)) as program:
        program.executescript(
            "pragma cache_size = 1; begin; update t set v = 1; insert into t values (zeroblob(99999))"
        )
        for suffix in "", "-journal":
            shutil.copy(tmp_path / f"live.db{suffix}", tmp_path / f"app.db{suffix}")

    assert ask(tmp_path / "app.db", "select v from t") == [["committed"]]
    assert (tmp_path / "app.db-journal").exists()


def test_restore_drops_the_statistics_of_analyze_only_in_its_copy(tmp_path):
    source = write(tmp_path / "app.db", "create table t (v unique); insert into t values (1), (2); analyze")
    before = source.read_bytes()

    found = ask(source, "select v from t union all select name from sqlite_schema where name glob 'sqlite_stat*'")

    assert (found, source.read_bytes()) == ([[1], [2]], before)


def test_one_error_names_each_broken_key_and_refused_feature(tmp_path):
    with closing(sqlite3.connect(tmp_path / "app.db")) as program:
        program.create_function("slug", 1, str, deterministic=True)
        program.create_collation("german", lambda one, other: 0)
        program.executescript("""
            create table parent (id integer primary key);
            create table child (a references parent, b references parent deferrable initially deferred);
            insert into child values (null, null), (1, 3), (2, null);
            create table orphan (a references gone (id));
            create table aegis_notes (v unique on conflict rollback);
            create table events (at default (datetime('now', 'localtime')),
                token default (hex(randomblob(4))), day as (date(at)));
            create index by_month on child (strftime('%m', a));
            create table pages (title, path default (slug('a')));
            create table words (word collate german unique);
            create trigger drawn after insert on parent begin select random(), salt(); end;
            insert into child (rowid) values (9223372036854775807);
            analyze;
        """)
    engine = scripted(schema="", configure=lambda self, db: db.create_function("salt", 0, int))

    text = refusal(tmp_path / "app.db", InvalidArgument, engine)

    for expected in (
        "table child: 2 rows refer by (a) to no row of parent, first at row id 2",
        "table child: 1 row refers by (b)",
        "table child: a foreign key is INITIALLY DEFERRED",
        "table child: after the row id 2**63 - 1",
        "table orphan: no such table: main.gone",
        "table aegis_notes: names that begin with aegis_",
        "table aegis_notes: ON CONFLICT ROLLBACK",
        "table events: 'localtime' differs",
        "table events: randomblob() differs",
        "table events: date() can't be in an index or a generated column",
        "index by_month: strftime() can't be in an index",
        "table pages: unknown function: slug()",
        "table words: no such collation sequence: german",
        "trigger drawn: random() differs",
        "trigger drawn: salt() may differ",
    ):
        assert expected in text


@pytest.mark.parametrize(
    "definition",
    [
        "create table t (at default (unixepoch('subsec')))",
        "create table t (at default (STRFTIME(printf('%s%s', '%H', '%f'), ('SubSecond'))))",
        "create table t (at); create trigger stamp after insert on t begin update t set at = datetime('subsec'); end",
    ],
    ids=["default", "strftime", "trigger"],
)
def test_subsec_in_place_of_a_time_is_refused_with_its_remedy(tmp_path, definition):
    text = refusal(write(tmp_path / "app.db", definition), InvalidArgument)

    assert "in place of a time differs between replicas: write 'now', 'subsec" in text


def test_subsec_after_a_time_is_restored_and_takes_rows(tmp_path):
    source = write(
        tmp_path / "app.db",
        """create table t (unit default ('subsec'), a default (datetime(unixepoch('now', 'subsec'), 'unixepoch')),
            b default (strftime('%s', 'now', 'subsec')))""",
    )

    with sync.open(restore(source).directory, state_machine=Bare) as db:
        assert db.call(command("insert into t default values returning unit")) == [["subsec"]]


@pytest.mark.parametrize("engine", [Bare, None])
def test_compressed_file_gets_advice_that_works_for_an_sqlite_file(tmp_path, engine):
    """A restore takes only a backup from a pipe."""
    packed = tmp_path / "app.db.gz"
    packed.write_bytes(gzip.compress(write(tmp_path / "app.db", "create table t (v)").read_bytes()))

    assert "unpack it into a file with `gzip -dc`, and give that file" in refusal(packed, CorruptRecord, engine)


def test_error_lists_a_bounded_number_of_obstacles(tmp_path):
    source = write(tmp_path / "app.db", "".join(f"create table aegis_{number} (v);" for number in range(60)))

    assert refusal(source, InvalidArgument).splitlines()[51:] == ["- and 10 more"]


def test_functions_and_collations_from_configure_are_accepted(tmp_path):
    def configure(self, db):
        db.row_factory = sqlite3.Row
        db.create_function("slug", 1, str.lower, deterministic=True)
        db.create_collation("reverse", lambda one, other: (one < other) - (one > other))

    with closing(sqlite3.connect(tmp_path / "app.db")) as program:
        configure(None, program)
        program.executescript(
            "create table t (v collate reverse unique, s as (slug(v))); insert into t values ('A'), ('B')"
        )

    found = ask(
        tmp_path / "app.db",
        lambda engine: [row["s"] for row in engine.db.execute("select s from t order by v")],
        scripted(configure=configure),
    )

    assert found == ["b", "a"]


def test_file_in_utf_16_is_refused(tmp_path):
    source = write(tmp_path / "app.db", "pragma encoding = 'UTF-16le'; create table t (v)")

    assert "its encoding is UTF-16le" in refusal(source, InvalidArgument)


@pytest.mark.parametrize(
    ("spoil", "expected"),
    [
        (lambda data: data[:-4096], "damaged or incomplete"),
        (lambda data: data[:-10], "damaged or incomplete"),
        (lambda data: data[:50], "damaged or incomplete"),
        (lambda data: data[:4096] + bytes(4096) + data[8192:], "damaged or incomplete"),
        (lambda data: data.replace(b"needle", b"noodle", 1), "missing from index"),
        (lambda data: bytes(each ^ 0x5A for each in data), "If it is encrypted"),
        (lambda data: b"", "this is empty"),
    ],
    ids=["pages missing", "bytes missing", "half a header", "zeroed page", "wrong index", "encrypted", "empty"],
)
def test_spoiled_file_gets_one_clear_error(tmp_path, spoil, expected):
    source = write(
        tmp_path / "app.db", "create table t (v unique, w); insert into t values ('needle', zeroblob(20000))"
    )
    source.write_bytes(spoil(source.read_bytes()))

    assert expected in refusal(source, (StorageError, CorruptRecord))


def test_file_needs_an_sqlite_engine(tmp_path):
    source = write(tmp_path / "app.db", "create table t (v)")

    assert "--state-machine" in refusal(source, CorruptRecord, None)
    assert "only an SQLiteEngine" in refusal(source, InvalidArgument, dict)


def test_file_must_have_what_schema_makes(tmp_path):
    engine = scripted(schema="create table t (v, w); create index by_v on t (v); create table u (v)")

    text = refusal(write(tmp_path / "app.db", "create table T (V, extra)"), InvalidArgument, engine)

    assert [line.split(",")[0] for line in text.splitlines()[1:]] == [
        f"- it lacks the {each}" for each in ("column t.w", "index by_v", "table u")
    ]


def test_file_with_a_higher_user_version_may_lack_what_schema_makes(tmp_path):
    source = write(tmp_path / "app.db", "pragma user_version = 2; create table renamed (v)")

    assert ask(source, "select count(*) from renamed", Scripted) == [[0]]


def test_founders_share_a_cluster_id_only_if_their_files_are_equal(tmp_path):
    source = write(tmp_path / "app.db", Votes.schema)

    def head(node):
        return restore(source, SplittableVotes, node, node_id=node, nodes=["a", "b", "c"], shards=2).backup

    first, second = head("a"), head("b")
    write(source, "insert into votes values ('tea', 1)")

    assert first == second != head("c")


def test_only_a_declared_engine_is_restored_with_shards(tmp_path):
    source = write(tmp_path / "app.db", f"{Votes.schema}; insert into votes values ('tea', 3)")

    assert "needs shard_by" in refusal(source, InvalidArgument, Votes, shards=2)
    with sync.open(restore(source, SplittableVotes, shards=2).directory, state_machine=SplittableVotes) as db:
        assert db.query(Count("tea")) == 3
