"""With `shard_by`, a request with keys is refused if the rows of other keys could change its outcome."""

import contextlib
import cProfile
import sqlite3
import uuid

import pytest

import aegis_replication as aegis
from aegis_replication.sqlite._blocks import OF_HANDLER
from aegis_replication.sqlite._shards import expression_parser
from aegis_replication.sqlite._shards.confinement import Confinement
from aegis_replication.sqlite._shards.declaration import Placement
from aegis_replication.sqlite._shards.syntax import DEPTH_MAX
from aegis_replication.sqlite._tape import read_recording
from tests.support import variants
from tests.support.keyed_sql import Pair, Read, ReadAll, Shard, Write, WriteAll, declared
from tests.support.sqlite_clusters import _engines_in_virtual_time, in_virtual_time, running  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

SCHEMA = """create table plans (title text primary key); insert into plans values ('free');
create table users (name text primary key, mail text collate nocase, plan text references plans);
create index by_mail on users (mail);
create table notes (id integer primary key autoincrement, name text references users, n int, body text,
    unique (name, id), unique (name, n));
create table tags (name text, note int, tag text, foreign key (name, note) references notes (name, id));
create index by_note on tags (name, note);
create table feed (event text primary key);
create view totals (who, total) as select name, sum(n) from notes group by name;
create view everything as select * from totals join users on who = name;
create virtual table words using fts5(body, content=notes);
create trigger i after insert on notes begin insert into words (rowid, body) values (new.id, new.body); end;
create trigger d after delete on notes begin
    insert into words (words, rowid, body) values ('delete', old.id, old.body); end
"""
Notes = declared(SCHEMA, {"plans": None, "users": "name", "notes": "name", "tags": "name"}, local_tables=["feed"])
FILL = (
    "insert into users values (?1, ?1 || '@x', 'free')",
    "insert into notes (name, n, body) values (?1, 1, 'tea'), (?1, 2, 'cake')",
    "insert into tags select name, id, 'red' from notes where name = ?1 and n = 1",
)

NAMED = """select * from users where name = ?1
select * from users where ?1 == "name" and mail like '%x' and plan between 'a' and 'z'
select * from main.users as u indexed by by_mail where (u.name is ?1) and mail > ''
select main.users.mail from users where main.users.name in (?1, ?1)
select n from notes where (name = ?1 and n = 1) or (n = 2 and name = ?1)
select n from notes where (name, n) = (?1, 1)
select n from notes where (notes.name, notes.n) in (values (?1, 1), (?1, 2))
select n from notes where name in (select 1 from (select 1) where 1!=1) and ?1 not null
select rowid > 0, * from notes where name = ?1 order by rowid
select u.mail, p.title from users u join plans p on p.title = u.plan where u.name = ?1
select distinct u.name, t.tag from users as u left join tags as t on t.name = u.name where u.name = ?1
select mail, body from notes join users using (name) where name = ?1
select mail, body from users natural left join notes where name = ?1
select body, tag from notes left outer join tags on tags.note = notes.id where notes.name = ?1
select body, tag from tags, notes where notes.id = note and tags.name = ?1
select mail, tag from users left join (notes join tags on note = id) on notes.name = users.name where users.name = ?1
select tag from (select id as k from notes where name = ?1 limit 1) first left join tags on first.k = tags.note
select tag from tags where note in (select id from notes where name = ?1)
select n from notes where name = ?1 and id in (select note from tags)
select (select count(*) from notes where notes.name = users.name) from users where name = ?1
select count(*) from plans where ?1 in (select name from users)
select total from totals where who = ?1
select name, count(*) from (select name from notes) where name = ?1
with m as (select * from notes where name = ?1) select n from m, (users u join plans on 1) where u.name = m.name
with m as (select name from users where name = ?1) select n from notes where name in m
select n from notes join (values (?1)) v on v.column1 = name
with users as (select 1 as name) select name, ?1 from users
with recursive c(i) as (select 1 union all select n + 1 from c, notes where n = i and name = ?1) select max(i) from c
select n, sum(n) over w from notes where name = ?1 window w as (order by n), v as (order by body)
select mail is not distinct from name, 'from users' from [users] where name = ?1 -- from notes
select mail from users where name = ?1 union all select body from notes where name = ?1
update users set mail = 'x' where name = ?1 and exists (select 1 from notes n where n.name = users.name) returning name
update tags as t set tag = body from notes where notes.name = ?1 and t.note = notes.id returning tag
delete from notes where name = ?1 and n = (select max(n) from notes where name = ?1) returning n
select total, mail from everything where name = ?1
select name, n from (select name, lower(body), n from notes) where name = ?1
select tag from tags where exists (select 1 from notes where id = tags.note and notes.name = ?1)
select n from notes where name = ?1 and id not in (select note from tags where note is not null)
select body, tag from tags right join notes on note = id where notes.name = ?1
select body from users right join notes using (name) where name = ?1
select body from users left join notes on notes.name = users.name where notes.name = ?1
select body, tag from notes full join tags on note = id where tags.name = ?1
select case when n > 1 then 'a' else case when n > 0 then 'b' else 'c' end end from notes where name = ?1
select body from notes where id = (select max(id) from notes where name = ?1)
select name as who from users where who = ?1
select count(*) from notes group by name having name = ?1
select ?1 in (select name from users), ?1 not in (select name from notes)
select count(*), ?1 from notes where 0 = 1
select n from notes where name = ?1 or false
select n from notes where name is not distinct from ?1 collate binary
select n from (notes) as m where m.name = ?1
select n from (select * from notes join users using (name)) where name = ?1
select 1 from users u where name = ?1 and exists (select 1 from plans where (select 1 from tags where name = u.name))
with m as (select n from notes where notes.name = u.name) select (select max(n) from m) from users u where name = ?1
with users as (select 1) select count(*), ?1 from users
with unused as (select * from users) select ?1
with t(i) as (select id from notes where name = ?1 union select note from tags, t where note = i) select * from t
with t(k, n) as (values (?1, 0) union select name, m.n from notes m join t on name = k) select n from t
insert into users (name) values (?1) on conflict do update set mail = (select n from notes where name = excluded.name)
insert into users (name) values (?1) on conflict do nothing returning (select n from notes where name = users.name)
""".splitlines()
BY_KEY = """select r from (select name, row_number() over (partition by name order by n) r from notes) where name = ?1
select r from (select name, sum(n) over (w order by n) r from notes window w as (partition by n, id)) where name = ?1
select c from (select notes.name, count(*) c from notes join tags on note = id group by id) where name = ?1
select c from (select name as who, count(*) c from notes group by who) where who = ?1
select c from (select name, count(*) c from (select * from notes) group by 1) where name = ?1
select c from (select users.name, count(*) c from users join notes using (name) group by notes.name) where name = ?1
select c from (select name, count(*) c from tags where note not null group by note) where name = ?1
select c from (select name, (select sum(m.n * notes.n) from notes m where m.id = notes.id) c from notes) where name = ?1
select c from (select name, max(n, 2), (select count(*) from plans) c from notes) where name = ?1""".splitlines()
MIXING_KEYS = """select n from notes where name = ?1 and id not in (select note from tags)
select count(*), name not in (select name from users) from notes where name = ?1
select n from notes where name = ?1 and id not in (select note from tags where note is ?1 || null)
select count(*) from tags a join tags b on a.note is b.note where a.name = ?1
select c from (select name, count(*) c from tags group by note) where name = ?1
select c from (select u.name, count(*) c from users u left join notes using (name) group by notes.name) where name = ?1
select c from (select name, count(*) over (partition by note) c from tags) where name = ?1
select c from (select name, count(*) c from notes group by name collate nocase) where name = ?1
select c from (select name, (select count(notes.n)) c from notes) where name = ?1
select c from (select name, (select count(notes.n + (title and 0)) from plans) c from notes) where name = ?1
select c from (select name, rank() over (order by count(*)) c from notes) where name = ?1
select n from (select name, n from notes order by sum(n) over (partition by body)) where name = ?1
select 1 from (select name from users union select mail from plans, (select 'x' collate nocase mail)) where name = ?1
select 1 from (select n from notes where name = ?1 union all select name from users) where n = ?1
select 1 from users where name in (select ?1 union all select n from notes where 0)
select 1 from users where name = ?1 collate nocase
select 1 from (select coalesce(mail, name) name, * from users) where name = ?1
select 1 from (select distinct(mail), name as mail from users) where mail = ?1
select 1 from totals where who = ?1 and exists (select 'bob' as who from notes where name = who)
select (1, 2) in totals from users where name = ?1
select 1 from users full join notes using (name) where name = ?1
with t(k, j) as (values (?1, 'bob') union select j, name from users join t on name = k) select * from t
with t(k) as (select name from users union select 'ann' from t) select * from t where k = ?1
select 1 from totals where who in (with t(a, b) as (values (?1, ?1) union \
    select name, who from t, notes where name = b) select a from t)
select count(*) from users where ?1 not null
select r from (select name, rank() over (order by name desc) as r from users) where name = ?1
select r from (select name, count(*) filter (where 1) over () as r from users) where name = ?1
select r from (select name, count(*) over w as r from users window w as (partition by plan)) where name = ?1
select r from (select *, rank() over (partition by body order by id desc) r from (select * from notes)) where name = ?1
select c from (select name, min(id) + 1 as c from notes) where name = ?1
select c from (select name, min(id), count(*) c from notes group by body) where name = ?1
select count(*) from users right join notes on notes.name = ?1 and users.name = ?1
select count(*) from users full join plans on users.name = ?1
select count(*) from notes where exists (select count(*) from plans where notes.name = ?1)
select count(*) from notes where exists (select 1 from plans where notes.name = ?1 union select 1)""".splitlines()
UNNAMED = """select tag from tags cross join users on tags.name = users.name where mail = ?1 || '@x'
select count(*) from users where mail = ?1 || '@x'
select name from users where mail = 'ann@x' and ?1 not null
select name from users where name >= ?1 order by name limit 1
update users set plan = null where mail = ?1 || '@x' returning name
delete from tags where name || '' = ?1 returning tag""".splitlines()
READING_OTHERS = """select count(*) from users where name > ?1
select count(*), ?1 from 'users'
select sum(total), ?1 from totals
select (select count(*) from tags) from users where name = ?1
select count(*), ?1 from plans p, (plans join users on 1)
select count(*) from users left join notes on users.name = ?1
select count(*) from users where name = ?1 or plan = 'free'
select count(*) from users where not name = ?1
select count(*) from users where 0 between 0 and name = ?1 = 0
select count(*) from users where case when 1 and name = ?1 and 1 then 1 else 1 end
select n from (select name, n from notes order by name desc limit 3) where name = ?1
select rank from (select name, rank() over (order by name desc) as rank from users) where name = ?1
select total from (select min(name) as least, name, count(*) as total from notes) where name = ?1 or 1
select ?1 from plans where ('bob', 'bob@x', 'free') in users
insert into notes (name, n) select ?1, count(*) + 9 from users
update tags set tag = (select count(*) from totals) where name = ?1
update tags set tag = mail from users where tags.name = ?1 and mail = 'bob@x'
update users set mail = ?1""".splitlines()


@pytest.fixture(scope="module")
def shard(tmp_path_factory):
    """The rows of ann, with the notes 1 and 2, of bob and of cy. Tests leave them as they are."""
    if sqlite3.sqlite_version_info < (3, 39):
        pytest.skip("RIGHT JOIN needs SQLite 3.39")
    with filled(tmp_path_factory.mktemp("notes"), "ann", "bob", "cy") as opened:
        yield opened


def filled(path, *keys, strategy="hash"):
    shard = Shard(path, Notes, strategy)
    for key in keys:
        for sql in FILL:
            shard(Write(key, sql))
    return shard


def refusal_of(sql):
    """Return the kind of a statement's refusal. That is MisplacedRow if it could change the rows of other keys."""
    return "MisplacedRow" if sql.startswith(("update", "delete")) and "name = ?1" not in sql else "ForeignRead"


def requests(key, sql, values=None):
    """Return a command with a statement, and a query too unless that writes."""
    return [kind(key, sql, values) for kind in ((Write, Read) if sql.startswith(("select", "with")) else (Write,))]


@pytest.mark.parametrize("sql", NAMED, ids=range(len(NAMED)))
def test_statement_that_names_the_key_runs_and_may_find_nothing(shard, sql):
    for key in "ann", "nobody":
        for request in requests(key, sql):
            assert shard.outcome(request) == shard.plainly(sql, [key])


@pytest.mark.parametrize("sql", UNNAMED, ids=range(len(UNNAMED)))
def test_statement_that_does_not_name_the_key_is_refused_whatever_it_finds(shard, sql):
    assert {shard.outcome(each) for key in ("ann", "nobody") for each in requests(key, sql)} == {refusal_of(sql)}


@pytest.mark.usefixtures("shard")
def test_statement_that_mixes_keys_is_refused_in_a_shard_that_holds_only_its_key(tmp_path):
    with filled(tmp_path, "ann") as alone:
        for sql in MIXING_KEYS:
            assert [alone.outcome(each) for each in requests("ann", sql)] == ["ForeignRead"] * 2, sql


def test_windows_and_groups_within_one_key_pass_the_key_on(shard):
    for sql in BY_KEY:
        assert shard.outcome(Read("ann", sql)) == shard.plainly(sql, ["ann"]), sql


@pytest.mark.parametrize("sql", READING_OTHERS, ids=range(len(READING_OTHERS)))
def test_statement_that_other_keys_rows_would_change_is_refused(shard, sql):
    assert [*{str(shard.outcome(request)) for request in requests("ann", sql)}] == [refusal_of(sql)]


@pytest.mark.parametrize(
    ("sql", "own", "foreign", "unknown"),
    [
        ("select body from notes where id = ?", 1, 3, 99),
        ("select count(*) from notes where rowid = ? and body = 'none'", 1, 3, 99),
        ("select body from notes where id in (1, ?)", 2, 3, 99),
        ("select tag from tags where note = ?", 2, 3, 99),
        ("select body from notes where name = 'ann' or id = ?", 2, 3, 99),
        ("select body from (select * from notes) where id = ? or name = 'ann'", 2, 3, 99),
        ("select c from (select note, count(*) c from tags group by note) where note = ?", 1, 3, 99),
        ("select exists (select 1 from notes where id = ?)", 1, 3, 99),
        ("select mail from users where name = ?", "ann", "bob", "none"),
        ("select mail from users where name in ('ann', ?)", "ann", "bob", "none"),
        ("select n from notes where name in (select value from json_each(?))", '["ann"]', '["bob"]', '["ann", "x"]'),
        ("update notes set n = 7 where id = ?", 1, 3, 99),
        ("delete from tags where tag = 'red' and note = ?", 1, 3, 99),
    ],
)
@pytest.mark.promise("With `shard_by`, a request with keys uses only")
def test_foreign_row_and_unknown_one_get_the_same_refusal(shard, sql, own, foreign, unknown):
    messages = set()
    for request in *requests("ann", sql, [foreign]), *requests("ann", sql, [unknown]):
        with pytest.raises(
            aegis.CommandFailed, match=rf"{refusal_of(sql)}: .* compare \w+.name with the key"
        ) as caught:
            shard(request)
        messages.add(caught.value.message.partition(" ")[2])

    assert len(messages) == 1
    assert all(shard.outcome(each) == shard.plainly(sql, [own]) for each in requests("ann", sql, [own]))


@pytest.mark.parametrize(
    ("condition", "values"),
    [("n = ? and name = ?", [1, "new"]), ("n = ?2 and name = ?1", ["new", 1]), ("name = :who", {"who": "new"})],
)
def test_each_kind_of_parameter_names_the_key(shard, condition, values):
    for request in requests("new", f"select * from notes where {condition}", values):
        assert shard.outcome(request) == []


def test_parameter_is_checked_under_the_name_by_which_sqlite_binds_it(shard):
    sql = "select :who, mail from users where name = ?1"

    assert shard.outcome(Read("ann", sql, {"who": "bob", "1": "ann"})) == "ForeignRead"


def test_null_parameter_does_not_rule_out_nulls(shard):
    sql = "select n from notes where name = ? and id not in (select note from tags where note is ?)"

    assert shard.outcome(Read("ann", sql, ["ann", None])) == "ForeignRead"


@pytest.mark.parametrize("use", ["select body from notes", "update notes set n = 9"])
def test_last_row_id_names_the_key_only_if_it_is_the_id_of_an_own_row(shard, use):
    note, tag = (
        "insert into notes (name, n, body) values ('bob', 3, 'new')",
        "insert into tags values ('bob', null, '')",
    )
    use += " where id = last_insert_rowid()" + " returning body" * use.startswith("update")

    assert shard.outcome(Write("bob", [note, use])) == [("new",)]
    assert shard.outcome(Write("bob", [tag, tag, use])) == refusal_of(use)  # the id 5 is that of a note of cy


def test_select_keeps_the_last_row_id_that_was_checked(shard):
    def insert_while_reading(engine):
        engine.db.execute("insert into notes (name, n) values ('ann', 3)")
        rows = engine.db.execute(
            "select 'ann' union all select 'ann' union all select name from notes where id = last_insert_rowid()"
        )
        engine.db.execute("insert into tags values ('ann', null, '')")  # its row id is that of a note of bob
        return rows.fetchall()

    assert shard.outcome(Write("ann", insert_while_reading)) == [("ann",)] * 3


def test_insert_computes_its_rows_before_the_last_row_id_changes(shard):
    arm = "select 'ann', null, name from notes where id = last_insert_rowid()"
    statements = [
        "insert into notes (name, n) values ('ann', 3)",
        f"insert into tags {arm} union all {arm} returning tag",
    ]

    assert shard.outcome(Write("ann", statements)) == [("ann",)] * 2


def test_upsert_trusts_only_those_references_of_its_excluded_row_that_the_stored_one_has(tmp_path):
    schema = """create table p (id integer primary key autoincrement, k text, unique (k, id));
        create table c (k text, n, ref int, unique (k, n), unique (k, ref),
            foreign key (k, ref) references p (k, id))"""
    upsert = """insert into c values (?1, 1, null) on conflict (k, {}) do update
        set n = (select k from p where id = excluded.ref)"""
    with Shard(tmp_path, declared(schema, {"p": "k", "c": "k"})) as shard:
        assert [shard.outcome(Write("a", upsert.format(each))) for each in ("ref", "n")] == [[], "ForeignRead"]


@pytest.mark.parametrize(
    ("one", "other", "is_joined"),
    [
        ("(k text)", "(k)", True),
        ("(k int)", "(k numeric)", True),
        ("(k text)", "(k any) strict", True),
        ("(k int)", "(k text)", False),
        ("(k int)", "(k)", False),
        ("(k int)", "(k any) strict", False),
    ],
)
def test_join_names_the_key_only_if_it_converts_no_text(tmp_path, one, other, is_joined):
    with Shard(tmp_path, declared(f"create table a {one}; create table b {other}", {"a": "k", "b": "k"})) as shard:
        for condition in "a.k = ?1", "b.k = ?1", "a.k = ?1 and b.k = ?1":
            outcome = shard.outcome(Read("9", f"select * from a join b on a.k = b.k where {condition}"))

            assert outcome == ([] if is_joined or "and" in condition else "ForeignRead")


@pytest.mark.parametrize("other", ["", "text"])
def test_in_joins_a_numeric_key_to_one_of_another_type(tmp_path, other):
    schema = f"create table a (k int); create table b (k {other})"
    with Shard(tmp_path, declared(schema, {"a": "k", "b": "k"})) as shard:
        shard(Write("009", "insert into b values (?1)"))
        shard(Write("9", ["insert into a values (9)", "insert into b values (9)"]))

        def count(condition):
            return shard.outcome(Read("9", f"select count(*) from a join b on {condition} where a.k = ?1"))

        assert count("b.k in (a.k)") == [(1,)]
        for converting in "a.k in (b.k)", "b.k in (select a.k)", "b.k in ((select a.k))", "(b.k, 1) in ((a.k, 1))":
            assert count(converting) == "ForeignRead", converting


@pytest.mark.parametrize(("index", "outcome"), [("code", [("a",)]), ("code collate binary", "ForeignRead")])
def test_id_with_a_collation_names_the_key_only_if_it_is_unique_by_that(tmp_path, index, outcome):
    schema = f"create table t (k text, code text collate nocase); create unique index one on t ({index})"
    with Shard(tmp_path, declared(schema, {"t": "k"}, unique_per_shard=["t(code)"])) as shard:
        shard(Write("a", "insert into t values (?1, 'x')"))

        assert shard.outcome(Read("a", "select k from t where code = 'X'")) == outcome


def test_view_has_the_names_that_sqlite_gives_its_columns(tmp_path):
    schema = "create table t (k text, v); create view w as select likely(v), k as v, k from t"
    with Shard(tmp_path, declared(schema, {"t": "k"})) as shard:
        assert [shard.outcome(Read("a", f"select * from w where {each} = ?1")) for each in "kv"] == [[], "ForeignRead"]


def test_aggregate_of_a_subquery_in_a_view_leaves_the_rows_of_the_view_apart(tmp_path):
    schema = """create table t (k text, v);
        create view w as select k, (select sum(true) + sum(n) from (select "text" n from t u where u.k = t.k)) from t"""
    with Shard(tmp_path, declared(schema, {"t": "k"})) as shard:
        assert shard.outcome(Read("a", "select * from w where k = ?1")) == []


def test_function_of_the_program_is_not_taken_for_that_of_sqlite(tmp_path):
    def configure(engine, db):
        db.create_function("max", 1, lambda _: "b", deterministic=True)

    with Shard(tmp_path, declared("create table t (k text)", {"t": "k"}, configure=configure)) as shard:
        assert shard.outcome(Read("a", "select * from t where k = (select max(?1))")) == "ForeignRead"


def test_text_that_a_column_converts_to_another_key_does_not_name_the_key(tmp_path):
    with Shard(tmp_path, declared("create table t (k numeric)", {"t": "k"})) as shard:
        kept, converted = ["7", "-7", str(2**63 - 1), "10.0.0.1", "x"], ["007", "1e1", " 7", "7.0", str(2**63)]

        outcomes = [shard.outcome(Read(key, "select * from t where k = ?1")) for key in kept + converted]

        assert outcomes == [[]] * 5 + ["ForeignRead"] * 5


def test_digits_of_a_uuid_name_its_key(tmp_path):
    own, other = uuid.UUID(int=1), uuid.UUID(int=2)
    with Shard(tmp_path, declared("create table t (k char(32))", {"t": Placement("uuid", "k")})) as shard:
        assert shard.outcome(Read(str(own), "select * from t where k = ?", [own.hex])) == []
        assert shard.outcome(Read(str(own), "select * from t where k = ?", [other.hex])) == "ForeignRead"


@pytest.mark.parametrize(("strategy", "outcome"), [("hash", [(2,)]), ("range", "ForeignRead")])
def test_rows_with_the_same_hash_tag_are_own_only_if_a_split_keeps_them_together(tmp_path, strategy, outcome):
    with filled(tmp_path, "{a}1", "{a}2", "b", strategy=strategy) as shard:
        assert shard.outcome(Read("{a}1", "select count(*) from users where name in ('{a}1', '{a}2')")) == outcome


def test_refusal_stands_even_if_the_handler_catches_it(shard):
    def count(engine):
        with contextlib.suppress(Exception):
            return engine.db.execute("select count(*) from users").fetchall()

    assert shard.outcome(Read("ann", count)) == shard.outcome(Write("ann", count)) == "ForeignRead"


def test_each_row_of_executemany_is_checked(shard):
    def rename(*ids):
        return Write("ann", lambda it: it.db.executemany("update notes set body = '' where id = ?", zip(ids)).rowcount)

    assert shard.outcome(rename(1, 2)) == 2
    assert shard.outcome(rename(1, 99)) == "MisplacedRow"


def test_recording_holds_only_the_handlers_own_statements(tmp_path):
    statements = [
        "insert into notes (name, n) values ('ann', 3)",
        "insert into notes (name, n) select 'ann', 4 where not exists (select 1 from everything where name = 'ann')",
        "update notes set body = last_insert_rowid() where name = 'ann' and n > 2",
    ]
    with filled(tmp_path, "ann", "bob") as shard:
        shard(Write("ann", lambda engine: [engine.db.execute(each).rowcount for each in statements]))

        assert read_recording(shard.recording).texts == [OF_HANDLER.enter, *statements, OF_HANDLER.leave]
        assert shard.plainly("select id, body from notes where n > 2") == [(5, "5")]


@pytest.mark.parametrize(
    ("sql", "reason"),
    [
        ("select rowid from words where words match 'tea'", "mixes all keys"),
        ("select count(*) from words_docsize", "mixes all keys"),
        ("select seq from sqlite_sequence", "mixes all keys"),
        ("insert into words (rowid, body) values (99, 'x')", "mixes all keys"),
        ("select * from feed", "may only insert into feed"),
        ("delete from feed", "may only insert into feed"),
        ("insert into feed values ('x') on conflict do update set event = 'y'", "may only insert into feed"),
    ],
)
def test_use_in_which_no_guard_could_see_other_keys_is_refused(shard, sql, reason):
    with pytest.raises(aegis.CommandFailed, match=reason):
        shard(Write("ann", sql))


def test_command_with_a_key_inserts_into_a_local_table_and_replaces_its_own_row(shard):
    assert shard.outcome(Write("new", "insert into feed values (?1)")) == []
    assert shard.outcome(Write("new", "replace into users values (?1, '', null)")) == []


@pytest.mark.parametrize("start", ["select", "update users set mail ="])
@pytest.mark.parametrize("others", ["", "(select 1 from tags where name = ?1) + "])
def test_table_that_only_the_authorizer_finds_is_refused(shard, monkeypatch, start, others):
    sql = f"{start} {others}(select count(*) from tags /* missed */) where ?1 = {'name' if '=' in start else '1'}"
    missed, read = ("", sql.index("tags /*")), Confinement.__init__

    def overlook(confinement, *arguments):
        read(confinement, *arguments)
        del confinement.uses[missed], confinement.goals[missed]

    monkeypatch.setattr(Confinement, "__init__", overlook)

    with pytest.raises(aegis.CommandFailed, match="uses tags in a way that can't be checked"):
        shard(Write("ann", sql))


@pytest.mark.parametrize(
    ("sql", "values", "message"),
    [
        ("select nothing from users where", [], "syntax error|incomplete"),
        ("select * from users where name = ?", [], "Incorrect number of bindings"),
        ("select * from notes where id = ?", [], "Incorrect number of bindings"),
        ("update notes set body = random() where id = ?", [1], "differs between replicas"),
    ],
)
def test_invalid_statement_keeps_its_own_error(shard, sql, values, message):
    with pytest.raises(sqlite3.Error, match=message):
        shard(Write("ann", sql, values))


def test_statement_that_is_not_understood_is_refused_even_if_the_handler_catches_that(shard):
    def read(engine):
        with contextlib.suppress(Exception):
            return engine.db.execute("select 'secret', ~1 from plans -- as if it were new").fetchall()

    with pytest.MonkeyPatch.context() as patches:
        patches.delitem(expression_parser._PREFIXES, "~")
        with pytest.raises(aegis.CommandFailed) as caught:
            shard(Read("ann", read))

    assert caught.value.kind == "ForeignRead"
    assert "can't be checked, because `~` at character 18 isn't understood: write it more" in caught.value.message
    assert "secret" not in caught.value.message


def chain_of_named_selects(length):
    named = ", ".join(f"t{each + 1} as (select * from t{each})" for each in range(length - 1))
    return f"with t0 as (select * from users), {named} select mail from t{length - 1} where name = ?1"


def test_named_selects_count_towards_the_limit_of_nesting(shard):
    assert shard.outcome(Read("ann", chain_of_named_selects(DEPTH_MAX))) == [("ann@x",)]
    with pytest.raises(aegis.CommandFailed, match=r"ForeignRead: .* nested too deeply"):
        shard(Read("ann", chain_of_named_selects(DEPTH_MAX + 1)))


LONG = {
    "or": lambda count: "select n from notes where " + " or ".join(["(name = ?1 and n = 1)"] * count),
    "and": lambda count: "select n from notes where " + " and ".join(["name = ?1"] * count),
    "sum": lambda count: f"select {' + '.join(['n * 2'] * count)} from notes where name = ?1",
    "in": lambda count: f"select n from notes where name in ({', '.join(['?1'] * count)})",
    "values": lambda count: f"select n from notes where (name, n) in (values {', '.join(['(?1, 1)'] * count)})",
    "insert": lambda count: f"insert into tags values {', '.join(['(?1, null, 1)'] * count)}",
    "union": lambda count: (
        f"select 1 from ({' union '.join(['select name from notes'] * count)}) "
        f"where name in ({', '.join(['?1'] * count)})"
    ),
}


@pytest.mark.parametrize("kind", LONG)
def test_long_statement_is_checked_in_linear_time(shard, kind):
    def calls_for(count):
        with cProfile.Profile() as profile:
            assert isinstance(shard.outcome(Write("ann", LONG[kind](count))), list)
        return sum(each.callcount for each in profile.getstats())

    assert calls_for(480) < 4.4 * calls_for(120)


def test_query_follows_a_change_of_the_tables(tmp_path):
    with filled(tmp_path, "ann", "bob") as shard:
        count = Read("ann", "select count(*) from some")
        shard(WriteAll("create view some as select * from plans"))
        assert shard.outcome(count) == [(1,)]

        shard(WriteAll("drop view some; create view some as select * from users"))

        assert shard.outcome(count) == "ForeignRead"


def test_request_without_keys_reads_all_rows(shard):
    assert shard.outcome(ReadAll("select count(*) from users")) == [(3,)]


# --- several keys ---


def test_request_whose_keys_a_split_could_part_is_refused(shard, tmp_path):
    assert shard.outcome(Pair("{a}1", "{a}2")) is None
    with pytest.raises(aegis.CommandFailed, match=r"SeveralKeys: .* one hash tag, or use a transaction"):
        shard(Pair("ann", "bob"))

    with filled(tmp_path, strategy="range") as ranges:
        assert ranges.outcome(Pair("{a}1", "{a}2")) == "SeveralKeys"


@pytest.mark.parametrize("shards", ["auto", *variants.long(2)])
@in_virtual_time
async def test_key_that_the_request_does_not_mark_is_refused(shards):
    async with running(Notes, shards=shards) as (_, db):

        async def in_transaction():
            tx = await aegis.TransactionCoordinator(db).begin()
            await tx.execute(WriteAll("select 1"), key="ann")
            await tx.commit()

        for call in (
            db.query(ReadAll("select 1"), key="ann"),
            db.call(WriteAll("select 1"), key="ann"),
            in_transaction(),
        ):
            with pytest.raises(aegis.InvalidArgument, match="was sent with key=, but shard_by can only check"):
                await call

        assert (await db.query_all(ReadAll("select 1")))[0] == [[1]]
        assert await db.call(Write("ann", "select 1"), key="ann") == [[1]]
