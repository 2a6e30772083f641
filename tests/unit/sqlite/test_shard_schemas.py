"""With `shard_by`, no constraint would mean something else after a split, and the declaration follows migrations."""

import asyncio
import cProfile
import sqlite3
from contextlib import closing, suppress

import pytest

import aegis_replication as aegis
from aegis_replication.config.per_replica import ReplicaInfo
from aegis_replication.sqlite._shards import declaration, faults
from aegis_replication.sqlite._shards.faults import find_faults
from aegis_replication.sqlite._shards.syntax import DEPTH_MAX
from tests.support import keyed_sql
from tests.support.keyed_sql import Shard, WriteAll
from tests.support.sqlite_clusters import _engines_in_virtual_time, command, in_virtual_time, query, running  # noqa: F401
from tests.support.sqlite_rules import NAMES, Keyed, declared, declaring, fill, keyed, refusal, rows, script, split_all
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

USERS = "create table users (name text primary key);"
LIKES = f"{USERS} create table likes (fan text, idol text);"
SEARCH = f"{LIKES} create virtual table search using fts5(name, content=users);"
UNINDEX = "create trigger gone after delete on users begin insert into search (search) values ('delete');"
TREE = "create table likes (fan, id, up, primary key (fan, id), foreign key (fan, up) references likes {})"
FAULTY = {
    "unique only within": "create table users (name text primary key, mail text unique)",
    "users(an expression)": f"{USERS} create unique index folded on users (lower(name))",
    "add AUTOINCREMENT": "create table users (id integer primary key, name text)",
    "users(name) compares name with NOCASE": "create table users (name text, primary key (name collate nocase))",
    "users.name compares with RTRIM": "create table users (n check (n collate nocase), [name] collate 'rtrim')",
    "which differs between shards": f"""{USERS} create table feed (n); create view recent as select * from feed;
        create trigger t after insert on users begin select * from recent; end""",
    "write `fan in (old.name)`": """create table users (name integer primary key); create table likes (fan text);
        create trigger t after delete on users begin delete from likes where fan = old.name; end""",
    "omit ON CONFLICT REPLACE": "create table users (name, mail unique on conflict replace)",
    "can be in another shard": f"{USERS} create table likes (fan text, idol text references users)",
    "has no shard column": f"{USERS} create table plans (owner references users)",
    "without an index": f"{USERS} create table likes (fan text references users)",
    "another type": f"{USERS} create table likes (fan integer primary key references users)",
    "each shard has for itself": "create table feed (n primary key); create table users (name, n references feed)",
    "with ON DELETE": TREE.format("on delete cascade"),
    "also clear the key": f"{USERS} create table likes (fan text primary key references users on delete set null)",
    "refer to each other": """create table users (name text primary key references likes);
        create table likes (fan text primary key references users)""",
    "likes.fan, which doesn't exist": "create table likes (fann)",
    "shard_by lacks it": "create table other (v); insert into other values (1)",
    "is null or a float": "create table users (name); insert into users values (null)",
    "a view or a virtual table": "create view users as select 1 as name",
    "can't divide the virtual table": SEARCH,
    "move the rest": f"{SEARCH} {UNINDEX} insert into likes values (old.name, ''); end",
    "could reach other keys": f"""{LIKES} create trigger t before insert on users begin
        select raise(abort, '') from likes where idol = new.name; end""",
}
SOUND = f"""{SEARCH} {UNINDEX} end; create table plans (id integer primary key, title text unique);
    create table orders (id integer primary key autoincrement, name text references users, plan references plans);
    create index own on orders (name);
    create trigger t before insert on users begin select raise(abort, '') from likes where fan = new.name; end"""
SHARD_BY = {"users": "name", "likes": "fan", "orders": "name", "plans": None}


def faults_in(schema, tmp_path):
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript(schema)
        db.text_factory, db.row_factory = bytes, sqlite3.Row
        return find_faults(db, declaration.declared("Users", SHARD_BY, (), ["feed"]), ReplicaInfo(tmp_path, "n1"))


@pytest.mark.parametrize("remedy", FAULTY)
def test_schema_that_a_split_would_break_has_a_fault(tmp_path, remedy):
    assert any(remedy in each.text for each in faults_in(FAULTY[remedy], tmp_path))


@pytest.mark.parametrize("schema", [SOUND, TREE.format("")], ids=["shop", "tree"])
def test_sound_schema_has_no_fault(tmp_path, schema):
    assert faults_in(schema, tmp_path) == []


POSTS = f"""{LIKES} create view ranks as select fan, rank() over (order by idol) as n from likes;
    create view counts as select fan, count(*) as n from likes group by fan;
    create table plans (name); create table feed (name); create table undeclared (name);
    create view one as select * from other; create view other as select * from one;
    create table orders (id integer primary key autoincrement, name text, up int, begin text, unique (name, id),
        foreign key (name, up) references orders (name, id));"""


@pytest.mark.parametrize(
    "trigger",
    [
        "likes begin update orders set begin = 1 where name = new.idol",
        "likes begin select 1; delete from users",
        "likes begin update or ignore orders set begin = 1 where id = new.rowid",
        "likes begin delete from users where name = 'a;'",
        "likes begin select n from ranks where fan = new.fan",
        "likes begin select 1 from users left join plans on users.name = new.fan",
        "orders begin delete from users where name in (select old.name from plans as old)",
        "orders begin delete from users where name in (select old.name from (select 'x' as name) as old)",
        "feed begin delete from users where name = new.name",
        "orders begin update orders set begin = 1 where up is new.up",
        "likes begin delete from users where name = new.fan and case when 1 then case when 1 then 1 end end or 1",
        "likes when (select count(*) from users) > 9 begin select 1",
    ],
)
def test_trigger_that_could_reach_other_keys_is_a_fault(tmp_path, trigger):
    [fault] = faults_in(f"{POSTS} create trigger t after insert on {trigger}; end", tmp_path)

    assert "could reach other keys" in fault.text


@pytest.mark.parametrize(
    "trigger",
    [
        "likes begin update likes set idol = 1 where rowid = new.oid",
        "likes begin select n from counts where (fan is new.fan)",
        "likes begin select 1 from users join orders using (name) where name = new.fan",
        "likes begin insert into users values (new.fan) on conflict do nothing",
        "likes begin select * from one",
        "likes begin select 1 from likes as old where old.fan = new.fan",
        "feed begin insert into users values (new.name)",
        "likes begin select raise(abort, 'no') where not exists (select 1 from users where name = new.fan)",
        "likes begin update orders set begin = n from counts where fan = name and name = new.fan",
        "likes begin select * from (with feed as (select 1) select * from feed)",
        "likes begin select 1 from users, missing where users.name = new.fan",
        "orders begin update orders set begin = 1 where up is new.id",
        "undeclared begin delete from users where name = new.name",
        "orders begin update orders set begin = 1 where id in (new.id, new.up)",
        'orders when new.begin begin select case when 1 then 2 end; delete from likes where fan = NEW."name"',
    ],
)
def test_trigger_may_name_the_key_of_its_row_as_a_handler_does(tmp_path, trigger):
    assert faults_in(f"{POSTS} create trigger t after insert on {trigger}; end", tmp_path) == []


@pytest.mark.parametrize(
    ("own", "other", "converts"),
    [("int", "text", False), ("text", "", False), ("text", "int", True), ("", "integer primary key", True)],
)
def test_trigger_that_reaches_another_type_of_key_refuses_only_keys_which_that_converts(tmp_path, own, other, converts):
    schema = f"""create table likes (fan {own}); create table users (name {other}, likes);
        create trigger t after insert on likes begin update users set likes = likes + 1 where name = new.fan; end"""
    like = "insert into likes values (?1)"
    with Shard(tmp_path, keyed_sql.declared(schema, {"users": "name", "likes": "fan"})) as shard:
        shard(keyed_sql.Write("7", ["insert into users values (?1, 0)", like], ["7"]))
        shard(keyed_sql.Write("ada", like))

        assert shard.plainly("select likes from users") == [(1,)]
        for key, stored in (("007", "007"), ("7.0", "7.0"), ("{007}x", "007")) * converts:
            with pytest.raises(aegis.CommandFailed, match=r"BadShardSchema: .* give both columns the same type"):
                shard(keyed_sql.Write(key, like, [stored]))
        assert converts or shard(keyed_sql.Write("1.5" if own == "text" else "8", like)) == []


@pytest.mark.parametrize("other", ["", "text"])
def test_trigger_compares_its_row_id_with_a_key_of_another_type_by_in(tmp_path, other):
    schema = f"""create table users (name integer primary key); create table likes (fan {other});
        create trigger t after delete on users begin delete from likes where fan in (old.name); end"""
    with Shard(tmp_path, keyed_sql.declared(schema, {"users": "name", "likes": "fan"})) as shard:
        shard(keyed_sql.Write("007", "insert into likes values (?1)"))
        shard(keyed_sql.Write("7", ["insert into users values (7)", "insert into likes values (7)"]))

        shard(keyed_sql.Write("7", "delete from users where name = 7"))

        assert shard.plainly("select fan from likes") == [("007",)]


def test_trigger_finds_the_parent_of_its_row_by_a_reference_of_another_type(tmp_path):
    schema = """create table users (name text, code text unique, unique (name, code));
        create table likes (fan text primary key, code int, foreign key (fan, code) references users (name, code));
        create trigger t after insert on likes begin select 1 from users where code = new.code; end"""

    assert [each for each in faults_in(schema, tmp_path) if "trigger" in each.text] == []


def test_trigger_that_is_not_understood_is_a_fault(tmp_path):
    trigger = f"create trigger t after insert on users begin select 1 {'= 1 ' * (DEPTH_MAX + 1)}; end"
    [fault] = faults_in(f"{USERS} {trigger}", tmp_path)

    assert "the trigger t can't be checked, because it is nested too deeply" in fault.text


def test_schema_is_checked_in_linear_time(tmp_path):
    def work_for(count):
        one = """create table t{0} (k text primary key); create view v{0} as select * from t{0};
            create trigger d{0} after delete on t{0} begin select * from v{0} where k = old.k; end;"""
        wanted, steps = declaration.declared("", {f"t{each}": "k" for each in range(count)}, (), ()), []
        with closing(sqlite3.connect(":memory:")) as db:
            db.executescript("".join(map(one.format, range(count))))
            db.set_progress_handler(lambda: steps.append(1), 10)
            with cProfile.Profile() as profile:
                assert find_faults(db, wanted, ReplicaInfo(tmp_path, "n1")) == []
        return len(steps), sum(each.callcount for each in profile.getstats())

    assert all(large < 4.4 * small for large, small in zip(work_for(40), work_for(10)))


@in_virtual_time
async def test_stored_rows_with_a_collated_key_stay_readable_until_a_command_without_keys_repairs_them(monkeypatch):
    engine = declaring("create table t (k text collate nocase)", {"t": "k"}, keyed_sql.Statements)
    count = "select count(*) from t where k = ?1"
    async with running(engine, shards=2) as (cluster, db):
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr(faults, "collation_fault", lambda table: "")
            await cluster.stop("n1")
            await cluster.start("n1")
            for key in "ada", "Ada", "ADA":
                await db.call(keyed_sql.Write(key, "insert into t values (?1)"))
            await cluster.stop("n1")
        await cluster.start("n1")

        for call in db.call(keyed_sql.Write("ada", count)), db.query(keyed_sql.Read("ada", count)):
            assert "rebuild the table without that collation" in await refusal("BadShardSchema", call)
        assert sum(map(len, await db.query_all(keyed_sql.ReadAll("select * from t")))) == 3

        rebuild = "create table u (k text); insert into u select * from t; drop table t; alter table u rename to t"
        await db.call_all(WriteAll(rebuild))

        assert await db.call(keyed_sql.Write("ada", count)) == [[1]]


def test_trigger_on_a_view_cannot_search_a_sharded_table(tmp_path):
    trigger = "create trigger t instead of insert on counts begin delete from likes where fan = new.n; end"
    [fault] = faults_in(f"{POSTS} {trigger}", tmp_path)

    assert "a row of counts has no key: move that statement into the handler" in fault.text


def test_trigger_that_no_command_with_keys_can_fire_may_use_any_row(tmp_path):
    assert faults_in(f"{POSTS} create trigger t after delete on feed begin delete from likes; end", tmp_path) == []


@in_virtual_time
async def test_hidden_row_id_of_an_own_row_names_the_key():
    oldest = "delete from likes where rowid in (select rowid from likes where fan = ?1 limit 1) returning fan"
    async with declared(LIKES, {"users": "name", "likes": "fan"}) as db:
        await db.call(keyed("a", "insert into likes values (?1, '')"))

        await refusal("ForeignRead", db.call(keyed("b", "select * from likes where rowid = 1")))
        assert [await db.call(keyed(key, oldest)) for key in "baa"] == [[], [["a"]], []]


@pytest.mark.parametrize("migration", ["create table other (v)", "create table other (v); select missing"])
@in_virtual_time
async def test_no_command_runs_in_the_transaction_of_a_migration(migration):
    """There, each rollback to a savepoint would reload the schema."""
    async with declared(USERS, {"users": "name"}) as db:
        await db.call(keyed("a", "select 1"))
        later = keyed("a", lambda engine, _: engine.db.has_changed_schema)

        calls = db.call(later), db.call(script(migration), shard=await db.shard_of("a")), db.call(later)
        first, _, last = await asyncio.gather(*calls, return_exceptions=True)

    assert (first, last) == (False, False)


@in_virtual_time
async def test_first_command_lists_all_faults_of_the_schema():
    schema = f"{FAULTY['unique only within']}; create table likes (id integer primary key, fan text references users)"
    async with declared(schema, SHARD_BY) as db:
        message = await refusal("BadShardSchema", db.call(keyed("a", "select 1")))

    assert all(part in message for part in ("users(mail)", "likes(id)", "without an index"))
    assert message.isprintable()  # the command line would escape a line break


@pytest.mark.parametrize(
    ("members", "problem"),
    [
        ({"shard_by": "unchecked"}, "map each table"),
        ({"shard_by": {"t": 1}}, "map each table"),
        ({"shard_by": {"t": "v"}, "local_tables": ["T"]}, "declares T twice"),
        ({"shard_by": {"t": "v"}, "local_tables": "feed"}, "give a list"),
        ({"shard_by": {"t": "v"}, "unique_per_shard": ["other(id)"]}, "name a table that has a column"),
        ({"shard_by": {"t": "v"}, "prune": lambda self, after: None}, "does the work of prune"),
        ({"local_tables": ["t"]}, "needs shard_by"),
    ],
)
@in_virtual_time
async def test_malformed_declaration_is_refused_at_the_start(members, problem):
    with pytest.raises((aegis.InvalidArgument, aegis.ConfigError), match=problem):
        async with running(type("Malformed", (Keyed,), members)):
            pass


# --- migrations ---

VOTES = "create table votes (name text primary key, code text unique)", {"votes": "name", "tags": "name"}
REBUILD = """create table fresh (who {} primary key); insert into fresh select {} from ballots;
    drop table ballots; alter table fresh rename to ballots"""
RENAMES = (
    "alter table votes rename to ballots; alter table ballots rename name to who; alter table ballots rename code to c"
)
EXEMPT = {"unique_per_shard": ["votes(code)"]}


@in_virtual_time
async def test_declaration_follows_renames_on_every_replica():
    async with running(declaring(*VOTES, **EXEMPT), 3, shards=1) as (cluster, db):
        await fill(db, "insert into votes values (?1, null)")

        await db.call_all(script(RENAMES))
        await cluster.stop(await cluster.wait_leader())

        await db.call(keyed("z", "insert into ballots values (?1, null)"))
        await refusal("MisplacedRow", db.call(keyed("a", "insert into ballots values ('y', null)")))


@in_virtual_time
async def test_rename_that_the_handler_undoes_leaves_the_declaration():
    def try_renames(engine):
        with suppress(KeyError), engine.db:
            engine.db.executescript(RENAMES)
            raise KeyError

    async with declared(*VOTES, **EXEMPT) as db:
        await db.call_all(command(try_renames))

        await refusal("MisplacedRow", db.call(keyed("a", "insert into votes values ('y', null)")))


@in_virtual_time
async def test_rebuilt_table_keeps_its_declaration_and_is_scanned():
    async with declared(*VOTES, shards=2, **EXEMPT) as db:
        await fill(db, "insert into votes values (?1, null)")
        await db.call_all(script(RENAMES))

        await refusal("MisplacedRow", db.call_all(script(REBUILD.format("text", "upper(who)"))))
        await db.call_all(script(REBUILD.format("varchar", "who")))
        await split_all(db)

        assert await rows(db, "select who from ballots") == [(name,) for name in NAMES]


@pytest.mark.parametrize(
    ("kind", "sql"),
    [
        ("BadShardSchema", "create table copy as select * from t"),
        ("BadShardSchema", "create unique index one on t (v)"),
        ("BadShardSchema", "alter table t drop column k"),
        ("MisplacedRow", "alter table t drop column k; alter table t add column k"),
        ("MisplacedRow", "create table tags as select null as name"),
    ],
)
@in_virtual_time
async def test_migration_that_breaks_a_rule_changes_nothing(kind, sql):
    async with declared("create table t (k, v)", {"t": "k", "tags": "name"}) as db:
        await db.call(keyed("a", "insert into t values (?1, 1)"))
        before = await rows(db, "select sql from sqlite_schema")

        await refusal(kind, db.call_all(script(sql)))

        assert await rows(db, "select sql from sqlite_schema") == before


@in_virtual_time
async def test_only_a_command_without_keys_changes_the_schema():
    async with declared(*VOTES, **EXEMPT) as db:
        await db.call(keyed("a", "create table if not exists votes (name)"))

        await refusal("BadShardSchema", db.call(keyed("a", "create table tags (name)")))


@in_virtual_time
async def test_undeclared_table_stays_empty_until_a_deploy_declares_it():
    versions = [declaring("", {}), declaring("", {"tags": "name"})]
    async with running(aegis.PerReplica(lambda _: versions[0]()), shards=1) as (cluster, db):
        await db.call_all(script("create table tags (name)"))
        await refusal("BadShardSchema", db.call(keyed("a", "insert into tags values (?1)")))

        await cluster.stop("n1")
        del versions[0]
        await cluster.start("n1")

        await db.call(keyed("a", "insert into tags values (?1)"))


@pytest.mark.parametrize("shards", [1, 2])
@in_virtual_time
async def test_shard_column_can_change_only_while_there_is_one_shard(shards):
    versions = [declaring("create table t (a, b)", {"t": column}) for column in "ab"]
    async with running(aegis.PerReplica(lambda _: versions[0]()), shards=shards) as (cluster, db):
        await fill(db, "insert into t values (?1, 'x')")

        await cluster.stop("n1")
        del versions[0]
        await cluster.start("n1")

        with suppress(aegis.CommandFailed):
            await db.call(keyed("x", "insert into t values ('new', ?1)"))
        assert len(await rows(db, "select * from t")) == len(NAMES) + (shards == 1)


def test_digest_covers_the_stored_declaration(tmp_path):
    def digest(column):
        with Shard(tmp_path / column, keyed_sql.declared("create table t (a, b)", {"t": column})) as shard:
            shard(WriteAll("select 1"))
            return shard.leader.digest()

    assert digest("a") != digest("b")
