"""Tests of exporting a cluster as a plain SQLite file, and of merging its shards."""

import asyncio
import threading
from unittest.mock import AsyncMock, Mock

import pytest

import aegis_replication as aegis
from aegis_replication._client.admin.sqlite_export import exporting, unpacking
from aegis_replication._client.admin.sqlite_export.merging import merge
from aegis_replication._core.engines.shards.machine import FIRST_POSITION, Range
from aegis_replication._core.engines.shards.own_replica import RECOVERY_GENERATIONS
from aegis_replication._core.transactions.commands import Prepare
from aegis_replication._core.transactions.engine_steps import NO_COMMANDS, dump_intents
from aegis_replication._core.transactions.intents import Intent, Intents, Record
from aegis_replication.errors import DeadlineExceeded, InvalidArgument, StorageError, Unavailable
from aegis_replication.state_machine.sessions import head_without_sessions
from tests.support.sqlite_clusters import Scripted, command
from tests.support.sqlite_files import contents, read, write
from tests.support.sqlite_votes import SplittableVotes, Vote, Votes

pytestmark = pytest.mark.usefixtures("small_segments")

OWN_TABLES = "create table aegis_metadata (key, value); create table aegis_schema as select '' as text"


def merged(tmp_path, schema, *scripts):
    """Merge shards that have run a script each. Return the file and the shared tables."""
    files = {at: write(tmp_path / f"{at}.db", f"{OWN_TABLES}; {schema}; {each}") for at, each in enumerate(scripts, 1)}
    return files[1], merge(files, [], lambda *_: None).shared


def test_table_that_is_equal_in_all_shards_is_written_once_and_named(tmp_path):
    schema = "create table plans (name); create table empty (v)"

    file, shared = merged(tmp_path, schema, "insert into plans values (1), (2)", "insert into plans values (2), (1)")

    assert (read(file, "select * from plans"), shared) == ([(1,), (2,)], ["plans"])


def test_table_without_a_key_keeps_all_rows_and_the_row_ids_that_are_free(tmp_path):
    add = "insert into log (rowid, v) values "

    file, _ = merged(tmp_path, "create table log (v)", add + "(1, 'a')", add + "(1, 'a'), (2, 'a')", add + "(9, 'a')")

    assert read(file, "select rowid, v from log") == [(1, "a"), (2, "a"), (3, "a"), (9, "a")]


@pytest.mark.parametrize(("one", "other"), [("'a'", "'A'"), ("1", "1.0"), ("'a'", "x'61'")])
def test_rows_that_only_compare_as_equal_are_both_kept(tmp_path, one, other):
    file, _ = merged(
        tmp_path, "create table t (v collate nocase)", *(f"insert into t values ({v})" for v in (one, other))
    )

    assert read(file, "select count(*) from t") == [(2,)]


@pytest.mark.parametrize(
    "schema",
    [
        "create table t (rowid integer primary key, v)",
        "create table t (rowid unique on conflict replace, v)",
        "create table t (rowid primary key on conflict ignore, v) without rowid",
        "create virtual table t using fts5(v)",
    ],
)
def test_repeated_key_refuses_the_merge(tmp_path, schema):
    with pytest.raises(InvalidArgument, match=r"table t of shard 2 repeats a key.*--shard"):
        merged(tmp_path, schema, *(f"insert into t (rowid, v) values (1, '{each}')" for each in "ab"))


def test_merge_fires_no_trigger_and_keeps_indexes_counters_and_definitions(tmp_path):
    schema = """
        create table t (id integer primary key autoincrement, v, twice as (2 * id) stored);
        create virtual table outer_text using fts5(v, content=t, content_rowid=id);
        create virtual table own_text using fts4(v);
        create virtual table words using fts5vocab(outer_text, row);
        create virtual table boxes using rtree(id, low, high);
        create trigger added after insert on t begin
            insert into outer_text (rowid, v) values (new.id, new.v);
            insert into own_text (rowid, v) values (new.id, new.v);
            insert into boxes values (new.id, 0, 1);
        end;
        create index by_v on t (v)
    """
    second = "insert into t values (7, 'tea'); update sqlite_sequence set seq = 40"

    file, _ = merged(tmp_path, schema, "", second, "insert into t values (2, 'tea')")

    for source in "t", "outer_text('tea')", "own_text where v match 'tea'", "boxes":
        assert read(file, f"select rowid from {source} order by 1") == [(2,), (7,)]
    assert read(file, "select * from sqlite_sequence") == [("t", 40)]
    assert contents(file)[::2] == contents(write(tmp_path / "plain.db", schema))[::2]


@pytest.mark.long
def test_merge_keeps_the_rows_of_a_table_that_is_named_like_a_shadow_of_its_index(tmp_path):
    schema = """
        create table docs_content (id integer primary key, v);
        create virtual table docs using fts5(v, /* no copy */ content = 'docs_content', content_rowid=id)
    """

    file, _ = merged(tmp_path, schema, *(f"insert into docs_content values ({each}, 'tea')" for each in (1, 2)))

    for source in "docs_content", "docs('tea')":
        assert read(file, f"select rowid from {source} order by 1") == [(1,), (2,)]


@pytest.mark.long
@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("fts3(v)", "docs_stat"),
        ("fts3(v)", "Docs_Docsize"),
        ("fts4(v, matchinfo=fts3)", "docs_docsize"),
        ("fts5(v, columnsize=0)", "docs_docsize"),
        ("fts5(v, col=0)", "docs_docsize"),
    ],
)
def test_merge_keeps_the_rows_of_a_table_with_a_reserved_name_that_its_index_does_not_use(tmp_path, module, name):
    schema = f"create virtual table docs using {module}; create table {name} (id integer primary key, value)"
    script = "insert into {0} values ({1}, 'a'); insert into docs (rowid, v) values ({1}, 'tea')"

    file, _ = merged(tmp_path, schema, *(script.format(name, each) for each in (10, 20)))

    for source in name, "docs where docs match 'tea'":
        assert read(file, f"select rowid from {source} order by 1") == [(10,), (20,)]


@pytest.mark.long
@pytest.mark.parametrize(
    "schema",
    [
        "create virtual table t using fts3(v); insert into t (t) values ('automerge=2')",
        "create virtual table t using fts3(v, content=text, languageid=int)",
    ],
    ids=["own statistics", "columns like options"],
)
def test_merge_keeps_the_rows_of_an_fts3_table(tmp_path, schema):
    file, shared = merged(tmp_path, schema, *(f"insert into t (rowid, v) values ({each}, 'tea')" for each in (1, 2)))

    assert (read(file, "select rowid from t where t match 'tea' order by 1"), shared) == ([(1,), (2,)], [])


@pytest.mark.long
def test_merge_finds_the_content_table_under_an_abbreviated_option(tmp_path):
    schema = "create table texts (id integer primary key, v); create virtual table docs using fts5(v, cont=texts)"

    file, _ = merged(tmp_path, schema, *(f"insert into texts values ({each}, 'tea')" for each in (1, 2)))

    assert read(file, "select rowid from docs where docs match 'tea' order by 1") == [(1,), (2,)]


@pytest.mark.long
def test_merge_finds_the_content_table_after_quoted_dashes(tmp_path):
    schema = """create table texts (id integer primary key, v);
        create virtual table docs using fts4(v, tokenize=unicode61 "tokenchars=--", content=texts)"""

    file, _ = merged(tmp_path, schema, *(f"insert into texts values ({each}, 'tea')" for each in (1, 2)))

    assert read(file, "select rowid from docs where docs match 'tea' order by 1") == [(1,), (2,)]


@pytest.mark.long
@pytest.mark.parametrize("module", ['"fts5"(v, l)', "[FTS4] (v, l)", 'fts4(v, languageid="l")'])
def test_merge_keeps_the_row_ids_and_languages_of_a_full_text_table(tmp_path, module):
    scripts = (f"insert into t (rowid, v, l) values ({each}, 'tea', 3)" for each in (10, 20))

    file, _ = merged(tmp_path, f"create virtual table t using {module}", *scripts)

    assert read(file, "select rowid, l from t order by 1") == [(10, 3), (20, 3)]


@pytest.mark.parametrize(
    ("schema", "second", "expected"),
    [
        ("create table t (v)", "alter table t add w", "shards 1 and 2 differ in the table t. Finish the change"),
        ("create table t (v)", "pragma user_version = 2", "differ in the pragma user_version"),
        ("create virtual table t using fts5(v, content = '')", "", "doesn't store its text"),
        (
            "create table t (v unique)",
            "insert into t values (1)",
            "needs the engine .*collation",
        ),
    ],
    ids=["tables", "version", "contentless", "collation"],
)
def test_shards_that_do_not_fit_together_are_refused(tmp_path, schema, second, expected):
    collate = "pragma writable_schema = on; update sqlite_schema set sql = replace(sql, 'unique', 'collate own unique')"

    with pytest.raises(InvalidArgument, match=expected):
        merged(tmp_path, schema, collate, f"{second}; {collate}")


def unpack(tmp_path, *first_pieces):
    """Unpack a backup of shards that have these first pieces, and no files."""
    parts = {at: [head_without_sessions("votes"), piece] for at, piece in enumerate(first_pieces, 1)}
    backup = Mock(shards=[*parts], pieces=lambda group: iter(parts[group]))
    unpacking.unpack_shards(backup, tmp_path, None, lambda *_: None)


@pytest.mark.parametrize("state", [Range(b"", None, 2, b"m"), Range(b"", b"m", 2, pruned_to=FIRST_POSITION)])
def test_backup_of_a_shard_that_holds_the_rows_of_another_is_not_used(tmp_path, state):
    with pytest.raises(unpacking.Unsettled, match="shard 1 was splitting"):
        unpack(tmp_path, state.dump())


@pytest.mark.parametrize(
    ("generations", "expected"),
    [
        ([2, 2], [[9, 8]]),
        ([2, 2, 2, 2], [[9, 8], [7, 6]]),
        ([3, 3, 2, 2, 4, 4, 3], [[9, 8, 7], [6, 5, 4, 3]]),
        ([RECOVERY_GENERATIONS + each for each in (1, 2, 3, 3)], [[8, 7, 6]]),
    ],
    ids=["one split", "two founders", "uneven", "recovered"],
)
def test_generations_of_neighbours_tell_which_shards_stem_from_one_founder(generations, expected):
    ranges = {9 - at: Range(bytes([at]), bytes([at + 1]), each) for at, each in enumerate(generations)}

    assert unpacking.families_of(dict(sorted(ranges.items()))) == expected


def test_backup_with_half_of_a_committed_transaction_is_not_used(tmp_path):
    primary, other, name = Intents(), Intents(), bytes(28)
    primary.replace([], {name: Record((2,), 0)})
    other.replace([Intent(Prepare(name, NO_COMMANDS), 0, 0)], {})

    with pytest.raises(unpacking.Unsettled, match="shard 2 had yet to apply"):
        unpack(tmp_path, dump_intents(primary), dump_intents(other))


async def test_export_gives_up_after_a_bounded_number_of_unsettled_backups(tmp_path, monkeypatch):
    monkeypatch.setattr(
        exporting, "unpack_shards", attempt := Mock(side_effect=unpacking.Unsettled("it was splitting"))
    )
    monkeypatch.setattr(exporting, "_ATTEMPTS", 2)

    async with aegis.open(state_machine=Votes) as db:
        with pytest.raises(Unavailable, match="it was splitting"):
            await db.export_sqlite(tmp_path / "out.db")

    assert (attempt.call_count, [*tmp_path.iterdir()]) == (2, [])


async def test_export_whose_backup_runs_out_of_time_raises_that_error(tmp_path, monkeypatch):
    monkeypatch.setattr(exporting.BackupCopy, "write", AsyncMock(side_effect=DeadlineExceeded("backup")))

    async with aegis.open(state_machine=Votes) as db:
        with pytest.raises(DeadlineExceeded):
            await db.export_sqlite(tmp_path / "out.db")

    assert not [*tmp_path.iterdir()]


@pytest.mark.long
async def test_export_right_after_splits_has_each_row_once(tmp_path):
    names = sorted(f"name {number}" for number in range(60))
    async with aegis.open(state_machine=SplittableVotes, shards="auto", timeout=60) as db:
        await asyncio.gather(*(db.call(Vote(name)) for name in names))
        for _ in range(2):
            await aegis.Cluster(db).split(await db.shard_of(names[0]))

        exported = await db.export_sqlite(tmp_path / "all.db")
        for shard in exported.shards:
            await db.export_sqlite(tmp_path / f"{shard}.db", shard=shard)

    parts = [row for shard in exported.shards for row in read(tmp_path / f"{shard}.db", "select * from votes")]
    assert len(exported.shards) == 3
    assert sorted(read(tmp_path / "all.db", "select * from votes")) == sorted(parts) == [(name, 1) for name in names]


class Stamped(SplittableVotes):
    schema = f"{SplittableVotes.schema}; create table stamps (text)"
    local_tables = ("stamps",)

    @aegis.command
    def stamp(self) -> None:
        self.db.execute("insert into stamps values ('seen')")


@pytest.mark.long
async def test_export_has_a_local_row_once_for_each_founding_shard_and_names_its_table(tmp_path):
    async with aegis.open(state_machine=Stamped, shards=4, timeout=60) as db:
        await db.call_all(Stamped.stamp.request())
        await asyncio.gather(*(db.call(Vote(f"name {number}")) for number in range(60)))
        before = await db.export_sqlite(tmp_path / "before.db")
        for shard in 2, 3, 2:
            await aegis.Cluster(db).split(shard)

        after = await db.export_sqlite(tmp_path / "after.db")

    assert [len(read(tmp_path / f"{name}.db", "select * from stamps")) for name in ("before", "after")] == [4, 4]
    assert (before.inherited_tables, after.inherited_tables, len(after.shards)) == ((), ("stamps",), 7)


async def test_export_holds_no_trace_of_the_results_in_sessions(tmp_path):
    async with aegis.open(state_machine=Scripted) as db:
        await db.call(command(lambda engine: "a secret token"))
        await db.export_sqlite(tmp_path / "out.db")

    assert b"a secret token" not in (tmp_path / "out.db").read_bytes()
    assert read(tmp_path / "out.db", "select name from sqlite_schema where type = 'table'") == [("t",)]


async def test_export_replaces_a_file_only_if_asked_and_never_beside_a_wal(tmp_path):
    file = write(tmp_path / "out.db", "create table old (v)")
    async with aegis.open(state_machine=Votes) as db:
        with pytest.raises(StorageError, match="already exists"):
            await db.export_sqlite(file)
        await db.export_sqlite(file, overwrite=True)
        assert (read(file, "select * from votes"), [*tmp_path.iterdir()]) == ([], [file])

        (tmp_path / "out.db-wal").touch()
        with pytest.raises(StorageError, match="SQLite would apply it"):
            await db.export_sqlite(file, overwrite=True)


async def test_cancelled_export_ends_its_thread_and_leaves_nothing(tmp_path, monkeypatch):
    loop, has_begun = asyncio.get_running_loop(), asyncio.Event()

    def endless(files, families, on_step):
        loop.call_soon_threadsafe(has_begun.set)
        while not threading.Event().wait(0.001):
            on_step("merging", 0, 1)

    monkeypatch.setattr(exporting, "merge", endless)
    async with aegis.open(state_machine=Votes) as db:
        export = asyncio.create_task(db.export_sqlite(tmp_path / "out.db"))
        await has_begun.wait()
        export.cancel()
        await asyncio.wait([export])

    assert export.cancelled()
    assert not [*tmp_path.iterdir()]
