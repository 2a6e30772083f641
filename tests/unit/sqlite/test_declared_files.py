"""The restore of a plain SQLite file into an engine with `shard_by`, and the export of such an engine."""

import pytest

import aegis_replication as aegis
from aegis_replication._client.admin.sqlite_export.merging import merge
from aegis_replication.errors import InvalidArgument
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.sqlite._shards.declaration import _CREATE
from aegis_replication.storage_engine import ShardKey
from tests.support.sqlite_clusters import _engines_in_virtual_time, in_virtual_time  # noqa: F401
from tests.support.sqlite_files import read, write
from tests.support.sqlite_growth import unsharded
from tests.support.sqlite_votes import Ranking, SplittableVotes
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

TENANTS = [f"tenant{number}" for number in range(8)]
OWN_TABLES = f"create table aegis_metadata (key, value); create table aegis_schema as select '' as text; {_CREATE}"


class Orders(SQLiteEngine):
    kind = "orders"
    schema = """
        create table plans (name text primary key);
        create table orders (id integer primary key autoincrement, tenant text);
    """
    shard_by = {"orders": "tenant", "plans": None}  # noqa: RUF012

    @aegis.command
    def order(self, tenant: ShardKey[str]) -> int:
        return self.db.execute("insert into orders (tenant) values (?) returning id", [tenant]).fetchone()[0]


async def grown(source, name, **options):
    """Restore a file, add an order for each tenant before and after a split, and return the export."""
    directory = source.parent / name
    await aegis.restore(source, directory, cluster=name, state_machine=Orders, **options)
    async with aegis.open(directory, state_machine=Orders) as db:
        cluster = aegis.Cluster(db)
        await cluster.wait_at_rest()
        assert len(shards := await db.shard_map()) == options.get("shards", 1)
        for tenant in TENANTS:
            await db.machine(Orders).order(tenant)
        await cluster.split(await db.shard_of(TENANTS[0]), at=TENANTS[0])
        for tenant in TENANTS:
            await db.machine(Orders).order(tenant)
        exported = await db.export_sqlite(directory.with_suffix(".db"))
        assert len(exported.shards) == len(shards) + 1
    return directory.with_suffix(".db")


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"shards": 2}])
@in_virtual_time
async def test_round_trips_with_splits_keep_each_row_once_and_repeat_no_id(tmp_path, options):
    rows = "insert into plans values ('free'); insert into orders (tenant) values ('a'), ('b')"
    source = write(tmp_path / "app.db", f"{Orders.schema}; {rows}")

    first = await grown(source, "first", **options)
    second = await grown(first, "second", **options)

    assert {*read(source, "select * from orders")} < {*read(first, "select * from orders")}
    assert {*read(first, "select * from orders")} < {*read(second, "select * from orders")}
    assert read(second, "select count(*) from orders") == [(2 + 4 * len(TENANTS),)]
    assert read(second, "select * from plans") == [("free",)]
    assert read(second, "select sql from sqlite_schema") == read(source, "select sql from sqlite_schema")


@in_virtual_time
async def test_one_error_lists_all_broken_rules_and_nothing_is_restored(tmp_path):
    faults = """
        create table notes (text); insert into notes values ('undeclared');
        create unique index newest on orders (id % 7); insert into orders (tenant) values (null);
        create table aegis_own (v);
    """
    source = write(tmp_path / "app.db", f"{Orders.schema}; {faults}")

    with pytest.raises(InvalidArgument, match="nothing was restored") as caught:
        await aegis.restore(source, tmp_path / "data", cluster="shop", state_machine=Orders)

    notes = "\n".join(caught.value.__notes__)
    assert [each for each in ("aegis_own", "notes has rows", "an expression", "is null") if each not in notes] == []
    assert [*tmp_path.iterdir()] == [source]


@pytest.mark.long
@pytest.mark.parametrize(("shards", "count"), [(None, 0), ("auto", 2)])
@in_virtual_time
async def test_backup_without_shards_gets_them_only_on_request(tmp_path, shards, count):
    async with unsharded(size=1) as it:
        await it.db.backup(tmp_path / "backup")
        before = await it.votes()

    await aegis.restore(tmp_path / "backup", tmp_path / "data", cluster="copy", shards=shards)

    async with aegis.open(tmp_path / "data", state_machine=SplittableVotes) as db:
        if shards:
            await aegis.Cluster(db).split(2)
        assert len(await db.shard_map() or ()) == count
        assert sorted(row for part in await db.query_all(Ranking()) for row in part) == before


def merged(tmp_path, kind, definition, *rows, families=None, name="t"):
    """Merge shards whose table is declared as `kind`, and has some rows in each. Return its rows.

    By default, all shards stem from one founder.
    """
    script = f"{OWN_TABLES}; insert into aegis_shard_by values ('{name}', '{kind}', '', '[]')"
    script += f"; create table {name.upper()} {definition}; insert into {name} values"
    files = {at: write(tmp_path / f"{at}.db", f"{script} {each}") for at, each in enumerate(rows)}
    merge(files, [[*files]] if families is None else families, lambda *_: None)
    return read(files[0], f"select * from {name}")


def test_export_refuses_a_shared_table_that_differs(tmp_path):
    with pytest.raises(InvalidArgument, match="the shared table T differs"):
        merged(tmp_path, "shared", "(v)", "(1)", "(2)")


@pytest.mark.parametrize("definition", ["(v)", "(v primary key) without rowid", "(v collate nocase)"])
def test_export_has_the_inherited_rows_of_a_local_table_once(tmp_path, definition):
    assert merged(tmp_path, "local", definition, "('A'), ('B')", "('A'), ('b')") == [("A",), ("B",), ("b",)]


@pytest.mark.long
def test_export_has_a_local_row_once_that_only_later_shards_have_inherited(tmp_path):
    rows = merged(tmp_path, "local", "(v)", "('a'), ('b')", "('a'), ('c')", "('a'), ('c'), ('d')", "('a'), ('c')")

    assert rows == [("a",), ("b",), ("c",), ("d",)]


def test_export_keeps_equal_local_rows_of_shards_that_no_split_has_joined(tmp_path):
    rows = merged(tmp_path, "local", "(v)", *["('a')"] * 6, families=[[0, 4], [1, 3]])

    assert rows == [("a",)] * 4


def test_export_keeps_equal_local_rows_that_the_halves_have_under_different_row_ids(tmp_path):
    rows = merged(tmp_path, "local", "(v)", "('a'), ('b'), ('c')", "('a'), ('c')")

    assert rows == [("a",), ("b",), ("c",), ("c",)]


@pytest.mark.parametrize("definition", ["(v primary key)", "(v integer primary key)", "(v primary key) without rowid"])
def test_export_refuses_equal_local_rows_with_a_key_from_shards_that_no_split_has_joined(tmp_path, definition):
    with pytest.raises(InvalidArgument, match="repeats a key of another shard"):
        merged(tmp_path, "local", definition, "(1)", "(1)", families=[])


@pytest.mark.parametrize(
    ("definition", "rows"),
    [
        ("(v)", ["('vote'), ('vote')", "('vote'), ('vote')"]),
        ("(v)", ["('vote')", "('vote')", "('a'), ('vote')"]),
        ("(id integer primary key, v)", ["(1, 'vote')", "(1, 'vote'), (2, 'vote')"]),
        ("(id integer primary key)", ["(1)", "(1), (2)"]),
    ],
    ids=["equal halves", "in a later shard", "numbered", "only numbers"],
)
def test_export_refuses_a_local_row_that_each_half_may_have_written(tmp_path, definition, rows):
    with pytest.raises(InvalidArgument, match=r"the local table T repeats rows.*shards 0, 1.*--shard"):
        merged(tmp_path, "local", definition, *rows)


def test_export_has_the_revision_of_alembic_once_also_without_a_split(tmp_path):
    rows = merged(tmp_path, "local", "(v primary key)", "('2')", "('2')", families=[], name="alembic_version")

    assert rows == [("2",)]


def test_export_refuses_shards_at_different_revisions_of_alembic(tmp_path):
    with pytest.raises(InvalidArgument, match="ALEMBIC_VERSION differs"):
        merged(tmp_path, "local", "(v primary key)", "('1')", "('2')", name="alembic_version")


def test_export_refuses_a_local_table_whose_key_has_different_rows(tmp_path):
    with pytest.raises(InvalidArgument, match="repeats a key of another shard"):
        merged(tmp_path, "local", "(name primary key, at)", "('feed', 1)", "('feed', 2)")
