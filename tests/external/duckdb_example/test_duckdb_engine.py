"""The engine of examples/duckdb_engine.py is deterministic, merges exactly, and survives bad input."""

import sys
from pathlib import Path

import duckdb
import pytest
import pytest_asyncio

import aegis_replication as aegis
from aegis_replication.testing import check_machine

sys.path.append(str(Path(__file__).parents[3] / "examples"))
from duckdb_engine import CONFIG, Create, DuckDb, Load, Select, ask_all

CREATE = Create("sales", {"order": "bigint", "day": "date"})
ROW = '{"order": 1, "day": "2025-01-31"}'
BAD_COMMANDS = [
    (CREATE, "already exists"),
    (Load("missing", "[]"), "does not exist"),
    (Load("duckdb_tables", "[]"), "not a"),
    (Load("sales", "["), "Malformed JSON"),
    (Load("sales", "[\0ü"), "Malformed JSON"),
    (Load("sales", "ü" * 99), "Malformed JSON"),
    (Load("sales", "[" + "€" * 99), "Malformed JSON"),
    (Load("sales", ROW), "Expected ARRAY"),
    (Load("sales", f'[{ROW}, {{"order": 2}}]'), 'does not have key "day"'),
    (Load("sales", '[{"order": 2, "day": null, "price": 3}]'), 'unknown key "price"'),
    (Load("sales", '[{"order": 1e30, "day": null}]'), "Failed to cast"),
    (Load("sales", '[{"order": 2, "day": "today"}]'), "today"),
    *(
        (Load("sales", f'[{{"order": "{"x" * shift}{"€" * 99}", "day": null}}]'), "Failed to cast")
        for shift in range(3)
    ),
]
MALFORMED_COMMANDS = [
    (Load('two "words"', "[]"), "matching regex"),
    (Create("other", {}), "length >= 1"),
    (Create("other", {"id": "double default random()"}), "Invalid enum value"),
]
on_the_cluster = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def db(tmp_path_factory):
    async with aegis.LocalCluster(1, shards=2, state_machine=DuckDb, directory=tmp_path_factory.mktemp("db")) as nodes:
        db = nodes.client()
        for shard in await db.shard_map():
            await db.call(CREATE, shard=shard.id)
            await db.call(Load("sales", f"[{ROW}]"), shard=shard.id)
        yield db


async def assert_unharmed(db):
    await db.call(Load("sales", "[]"), key="any")
    assert await ask_all(db, "select count(*) from sales") == [(1,), (1,)]


def test_engine_passes_check_machine():
    commands = [CREATE, Load("sales", f"[{ROW}]"), Load("sales", f"[{ROW}, 7]"), Load("missing", "[]")]

    check_machine(DuckDb, commands, [Select("select * from sales")])


@on_the_cluster
@pytest.mark.parametrize(("command", "reason"), BAD_COMMANDS + MALFORMED_COMMANDS)
async def test_bad_command_is_refused_and_changes_nothing(db, command, reason):
    with pytest.raises((aegis.CommandFailed, aegis.InvalidCommand), match=reason):
        await db.call(command, key="any")

    await assert_unharmed(db)


@on_the_cluster
@pytest.mark.parametrize(
    ("sql", "reason"),
    [
        ("", "one SELECT"),
        ("select from where", "syntax error"),
        ("select price from sales", "price"),
        ("delete from sales", "one SELECT"),
        ("commit; delete from sales; select 1", "one SELECT"),
        ("with gone as (delete from sales returning *) select * from gone", "data-modifying"),
        ("set memory_limit = '1MB'", "one SELECT"),
        ("select * from enable_logging()", "table functions"),
        ("copy sales to '{file}'", "one SELECT"),
        ("select * from read_csv('{file}')", "table functions"),
        ("select * from '{file}'", "disabled|does not exist"),
    ],
)
async def test_bad_query_is_refused_and_changes_nothing(db, tmp_path, sql, reason):
    file = tmp_path / "private.csv"
    file.write_text("a\n1\n")

    with pytest.raises(aegis.AegisError, match=reason):
        await db.query(Select(sql.format(file=file)), key="any")

    await assert_unharmed(db)
    assert file.read_text() == "a\n1\n"


@on_the_cluster
async def test_endless_query_is_interrupted(db, monkeypatch):
    endless = "with recursive t(n) as (select 1 union all select n from t) select count(*) from t"

    with monkeypatch.context() as patch:
        patch.setattr("duckdb_engine.QUERY_SECONDS_MAX", 0.5)
        with pytest.raises(aegis.AegisError, match="Interrupt"):
            await db.query(Select(endless), key="any")

    await assert_unharmed(db)


@on_the_cluster
@pytest.mark.parametrize("setting", ["autoinstall_known_extensions", "autoload_known_extensions"])
async def test_no_extension_is_fetched(db, setting):
    assert await ask_all(db, f"select current_setting('{setting}')") == [(False,), (False,)]


@on_the_cluster
@pytest.mark.parametrize(
    "sql",
    [
        "select 1 / 3, 'inf'::double, 12345678901234567890.123456789, 170141183460469231731687303715884105727",
        r"""select null, 'NULL', '', ' a''b", {\ü ', '\xFF'::blob, date '2025-01-31'""",
        "select ['a,b', null], {'x': {'y': 1}}",
        "select 1 as a, 2 as a",
        "select 1 where false; -- no rows",
    ],
)
async def test_merged_values_equal_those_of_plain_duckdb(db, sql):
    with duckdb.connect(config=CONFIG) as plain:
        assert await ask_all(db, sql) == 2 * plain.sql(sql).fetchall()
