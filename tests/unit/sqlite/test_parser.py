"""The parser reads what SQLite reads, to its end, and raises Unreadable for anything else."""

import random
import sqlite3
from contextlib import closing, suppress

import pytest

from aegis_replication._base.sql_tokens import texts
from aegis_replication.sqlite._shards.confinement import Confinement
from aegis_replication.sqlite._shards.parser import parse_statement, parse_trigger
from aegis_replication.sqlite._shards.schema import Schema
from aegis_replication.sqlite._shards.syntax import DEPTH_MAX, And, Equal, Name, Parameter, Unreadable

KEYWORDS = """abort action add after all alter always analyze and as asc attach autoincrement before begin between by
cascade case cast check collate column commit conflict constraint create cross current current_date current_time
current_timestamp database default deferrable deferred delete desc detach distinct do drop each else end escape except
exclude exclusive exists explain fail filter first following for foreign from full generated glob group groups having if
ignore immediate in index indexed initially inner insert instead intersect into is isnull join key last left like limit
match materialized natural no not nothing notnull null nulls of offset on or order others outer over partition plan
pragma preceding primary query raise range recursive references regexp reindex release rename replace restrict returning
right rollback row rows savepoint select set table temp temporary then ties to transaction trigger unbounded union
unique update using vacuum values view virtual when where window with within without""".split()  # noqa: SIM905

WITH_NAME = """select # from t
select (#), t.# from t where # = 1 and # order by # desc
select 1 #
select count(*) # from t
select count(*) #, 1 as # from t group by #
select case # when # then # else # end from t
select * from #
select * from t #
select * from t # where 1
select #.* from t as # join t u using (#)
select * from t where 1 in #
with # as (select 1) select * from #
select sum(1) over # from t window # as (partition by # order by #)
select sum(1) over (#) from t window # as ()
update # set # = # where # returning #
insert into # (#) values (1) on conflict do update set # = 1""".splitlines()

STATEMENTS = """; select all 1, -.5e3, 0x1f, x'00', 'a''b', current_date, ~+1, 't'.a, main.t.a from t;
select a -> 1 ->> 2, a not like b escape c, a not between 1 = 1 and 2, a is not distinct from b, a not null from t
select cast(a as unsigned big int), cast(a as decimal(+10, -2)), cast(a as), count(distinct a) from t
select count(all a), pi() from t
select group_concat(a order by b desc nulls last) filter (where c) from t
select sum(a) over (w groups between unbounded preceding and 1 + 1 following exclude no others) \
    from t window w as (order by a)
select rank() over (rows current row exclude current row), rank() over (range unbounded preceding exclude group) from t
select * from t indexed by i natural left outer join (t u cross join (t) v on 1) w, json_each(t.a) j on 1 limit 1, 2
select * from ((t, t u)), (select 1), (values (1), (2)) x, main.t y not indexed \
    where (t.a, 1) not in ((1, 2)) limit 1 offset 1
with recursive a(x) as not materialized (values (1) union all select x from a), \
    b as materialized (select 1) select 1 in b
select 1 from t group by 1 having 1 intersect select 2 except values (3) union select 4 order by 1 collate nocase
with a as (select 1) insert or ignore into main.t as u (a) select * from a where 1 \
    on conflict (a collate binary) where b do nothing
replace into t default values returning *, a as b
insert into t (a) values (1) on conflict (a) do update set (b, c) = (1, 2) where 1 on conflict do nothing returning a
update or fail t as u indexed by i set a == 1, (b, c) = (select 1, 2) from t, t v where 1 returning a
delete from t as u not indexed where 1 returning a
delete from t order by a limit 1""".splitlines()


@pytest.fixture
def db():
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript("create table t (a, b, c); create unique index i on t (a)")
        yield db


def compiles(db, sql):
    with suppress(sqlite3.Error):
        return bool(db(sql))
    return False


def test_keyword_is_a_name_wherever_sqlite_takes_it_for_one():
    valid = 0
    for word in KEYWORDS:
        with closing(sqlite3.connect(":memory:")) as db:
            db.executescript(f'create table t ("{word}"); create table "{word}" ("{word}")')
            for sql in (each.replace("#", word) for each in WITH_NAME):
                if compiles(db, sql):
                    valid += bool(parse_statement(sql))

    assert valid > 1000


@pytest.mark.parametrize("sql", STATEMENTS, ids=range(len(STATEMENTS)))
def test_each_part_of_the_grammar_is_read(db, sql):
    if not compiles(db, sql):
        pytest.skip("this build of SQLite lacks a part of it")

    assert Confinement(Schema(db), parse_statement(sql))


@pytest.mark.parametrize("seed", range(3))
def test_garbled_statement_is_read_if_sqlite_reads_it_and_raises_no_other_error(db, seed):
    rng, schema, words = random.Random(seed), Schema(db), [each for sql in STATEMENTS for each in texts(sql)]
    for _ in range(200):
        garbled = texts(rng.choice(STATEMENTS))
        place = rng.randrange(len(garbled))
        garbled[place : place + rng.choice([0, 1, 1, 2, 99])] = rng.sample(
            [*words, "'", '"', "?", "$"], rng.randrange(2)
        )

        try:
            Confinement(schema, parse_statement(sql := " ".join(garbled)))
        except Unreadable:
            assert not (compiles(db, sql) and sql.strip("; ")), sql


@pytest.mark.parametrize(
    ("sql", "reason"),
    [
        ("select 1 from t qualify a", "`a` at character 25 isn't understood"),
        ("select 1; select 2", "`select` at character 11 isn't understood"),
        ("select 1 a 'secret'", "the value at character 12 isn't understood"),
        ("select case when 1 then 2", "its end isn't understood"),
    ],
)
def test_error_says_where_the_text_is_not_understood(sql, reason):
    with pytest.raises(Unreadable, match=reason):
        parse_statement(sql)


@pytest.mark.parametrize(
    ("condition", "is_implied"),
    [
        ("b between 1 and 2 and k = ?", True),
        ("not b and k = ? and case when b or c then 1 end", True),
        ("b is not c and k = ?", True),
        ("b between 1 and k = ?", False),
        ("not k = ? and b", False),
        ("b and k = ? or c", False),
        ("b and k = ? isnull", False),
        ("b and k = ? < 1", False),
        ("b and c = k = ?", False),
    ],
)
def test_operators_have_the_precedence_of_sqlite(condition, is_implied):
    where = parse_statement(f"select 1 from t where {condition}").arms[0].where

    assert (isinstance(where, And) and Equal(Name("k"), Parameter(0, ""), False) in where.operands) == is_implied


@pytest.mark.parametrize(
    "level",
    ["(#)", "not #", "abs(#)", "case when # then 1 end", "(select #)", "(select 1 from t where a and b = #)"],
)
def test_nesting_is_read_up_to_its_limit(db, level):
    def read(depth):
        sql = "a"
        for _ in range(depth):
            sql = level.replace("#", sql)
        return Confinement(Schema(db), parse_statement(f"select {sql} from t"))

    limit = DEPTH_MAX // (1 + ("select" in level))

    assert read(limit)
    with pytest.raises(Unreadable, match="nested too deeply"):
        read(limit + 1)


def test_nesting_that_exhausts_the_stack_is_refused_like_any_other():
    level = "(1 or 1 and 1 = 1 < 1 & 1 + 1 * 1 || "

    with pytest.raises(Unreadable, match="nested too deeply"):
        parse_statement(f"select {level * DEPTH_MAX} 1 {')' * DEPTH_MAX}")


@pytest.mark.parametrize(
    "start",
    [
        "before before update of a, b on main.t",
        "if not exists main.x delete on t for each row",
        "'on' instead of insert on v",
    ],
)
def test_trigger_is_read_as_sqlite_stores_it(db, start):
    body = "when begin begin select case when 1 then raise(ignore) end end; delete from t; end"
    db.executescript(f"create view v as select 1; create trigger {start} {body}")
    [(sql,)] = db.execute("select sql from sqlite_schema where type = 'trigger'")

    assert len(parse_trigger(sql)) == 3
