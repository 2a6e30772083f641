"""Statements are divided into SQLite's own tokens, and names are folded as SQLite folds them."""

import sqlite3
from contextlib import closing
from typing import ClassVar

import pytest

import aegis_replication as aegis
from aegis_replication._base.sql_tokens import bare, lower, texts
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.sqlite._statements import parse, without_values
from aegis_replication.storage_engine import ShardKey

NAMES = "Ämter", "ämter", "ÄMTER", "Δ", "δ", "price$", "PRICE$", "price€", "K", "\N{KELVIN SIGN}", "İ", "i", "a\ufeffb"


@pytest.mark.parametrize(
    "token",
    [
        *NAMES,
        *('"a ""b"" --"', "`a``b`", "[a 'b]", "'it''s /*'", "x'00'", "1.5e+3", ".5", "1_0.0_1", "0x1F"),
        *("?", "?12", ":größe", "$a::b(c--)", "->>", "<>", "||"),
    ],
)
def test_token_is_read_whole(token):
    assert texts(f"\ufeff( \v{token}/* ' */) -- '") == ["(", token, ")"]


@pytest.mark.parametrize("name", NAMES)
def test_names_are_equal_exactly_if_sqlite_confuses_them(name):
    with closing(sqlite3.connect(":memory:")) as db:
        db.execute(f"create table {name} (n)")

        for other in NAMES:
            is_found = bool(db.execute("select 1 from pragma_table_info(?)", [other]).fetchall())

            assert is_found == (lower(name) == bare(f'"{other}"')), other


@pytest.mark.parametrize("word", ["into$", "€update", '"delete"', "'returning'", "a$b"])
def test_name_that_contains_a_keyword_leaves_a_select_a_select(word):
    statement = parse(f"; with t as (select 1 as {word}) select * from t")

    assert (statement.verb, statement.is_select, statement.has_named_parameters) == ("with", True, False)


def test_text_for_a_message_has_no_value():
    sql = "update t2 set a$1 = 'it''s', b = x'00',\n c = 1.5e-3 /* secret */ where d in (\"secret\", ?1, .5)"

    assert without_values(sql) == "update t2 set a$1 = ?, b = ?, c = ? where d in (?, ?1, ?)"


@pytest.mark.parametrize("name", ["Ämter", "Клиенты", "price$"])
async def test_dropping_a_parent_is_refused_whatever_its_name(name):
    class Offices(SQLiteEngine):
        kind = "offices"
        schema = f"""
            create table {name} (id integer primary key); insert into {name} values (1);
            create table staff (office references {name} on delete cascade); insert into staff values (1)
        """

        @aegis.command
        def run(self, sql: str) -> list[tuple[int]]:
            return self.db.execute(sql).fetchall()

    async with aegis.open(state_machine=Offices) as db:
        with pytest.raises(aegis.InvalidCommand, match="can change the rows of staff"):
            await db.machine(Offices).run(f"drop table {name}")

        assert await db.machine(Offices).run("select count(*) from staff") == [(1,)]


async def test_sharded_parent_whose_key_has_a_capital_takes_rows():
    class Clinic(SQLiteEngine):
        kind = "clinic"
        schema = """
            create table doctors (Имя text primary key);
            create table visits (Имя text references doctors); create index by_doctor on visits (Имя)
        """
        shard_by: ClassVar = {"doctors": "Имя", "visits": "Имя"}

        @aegis.command
        def hire(self, name: ShardKey[str]) -> int:
            return self.db.execute("insert into doctors values (?)", [name]).rowcount

    async with aegis.open(state_machine=Clinic) as db:
        assert await db.machine(Clinic).hire("ada") == 1
