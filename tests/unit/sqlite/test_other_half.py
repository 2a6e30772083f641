"""An engine with `shard_by` measures its keys, and hides and prunes the rows of a split's other half."""

import dataclasses
import sqlite3
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import msgspec
import pytest

from aegis_replication.config.per_replica import ReplicaInfo
from aegis_replication.sqlite._connection import GuardedConnection
from aegis_replication.sqlite._shards import pruning, table_scan
from aegis_replication.sqlite._shards.declaration import declared
from aegis_replication.sqlite._shards.halves import Halves
from aegis_replication.sqlite._shards.schema import Schema
from aegis_replication.sqlite._shards.sizing import estimate_sizes
from aegis_replication.sqlite._shards.syntax import DEPTH_MAX
from aegis_replication.state_machine.base import Failure

LOWER = ReplicaInfo(Path(), "n1", 2, (b"", b"\x80"))
NUMBERS = "with recursive n (i) as (select 1 union all select i + 1 from n where i < {})"


class Shard:
    """A database that holds both halves. Every table whose name has one letter is sharded by k."""

    def __init__(self, path, script, replica):
        with closing(sqlite3.connect(path)) as plain:
            plain.executescript(f"pragma synchronous = off; {script}")
            names = plain.execute("select name from sqlite_schema where type = 'table' and name like '_'").fetchall()
        declaration = declared("", {name: "k" for (name,) in names}, (), ())
        self.db = GuardedConnection(str(path), lambda db: None, lambda: None, 1)
        self.replica = dataclasses.replace(replica, directory=path)  # pruned rows are saved beside it
        self.db.own("begin")
        self.schema = lambda: Schema(self.db, declaration)
        self.halves = Halves(lambda db: self.schema())

    def serve(self, work):
        return self.db.serve(lambda _: work(), None)

    def step(self, after):
        position = self.serve(lambda: self.halves.prune(self.db, self.replica, after))
        return msgspec.msgpack.decode(msgspec.msgpack.encode(position))

    def prune(self, after=None):
        """Prune to the end, and return the positions."""
        positions = []
        while (after := self.step(after)) is not None:
            positions.append(after)
            assert len(positions) < 1000
        return positions

    def keys(self, table="t"):
        return sorted(key for (key,) in self.db.own(f"select cast(k as blob) from {table}"))

    def own_keys(self, table="t"):
        return [*filter(self.replica.owns, self.keys(table))]

    def ask(self, sql):
        strategy, tokens = self.replica.strategy, self.replica.tokens
        return self.serve(lambda: self.halves.query(self.db, strategy, tokens, lambda: self.db.execute(sql).fetchall()))

    def command(self, sql):
        return self.serve(lambda: self.halves.command(self.db, self.schema(), self.db.execute, sql))

    def count_steps(self, work):
        """Return the result of `work`, and the thousands of steps that SQLite takes for it."""
        steps = []
        sqlite3.Connection.set_progress_handler(self.db, lambda: steps.append(1), 1000)
        return work(), len(steps)


@pytest.fixture
def shard(tmp_path):
    """Return a function that makes a Shard from a script."""
    made = []

    def make(script, replica=LOWER):
        made.append(Shard(tmp_path / str(len(made)), script, replica))
        return made[-1]

    yield make
    for each in made:
        each.db.disconnect()


def filled(definition, values="'k' || (i % 40), i", rows=200):
    return f"create table t {definition}; insert into t {NUMBERS.format(rows)} select {values} from n;"


TREE = "(k text, i, up, primary key (k, i), foreign key (k, up) references t {})"
TABLES = {
    "row ids": filled("(k, i)"),
    "hidden row ids": filled("(k, rowid, oid, _rowid_)", "'k' || (i % 40), 0, 0, 0"),
    "hidden row ids and a collation": filled(
        "(k collate nocase, rowid, oid, _rowid_)", "char(65 + i % 25 + 32 * (i % 2)), 0, 0, 0", 48
    ),
    "a key with another collation": filled(
        "(k collate nocase, primary key (k collate binary)) without rowid", "char(65 + i % 25 + 32 * (i % 2))", 50
    ),
    "an integer key": filled("(k integer primary key, i)", "i, i"),
    "mixed directions": filled("(k, i, primary key (k desc, i)) without rowid"),
    "a collation": filled("(k, i, primary key (i collate nocase, k)) without rowid", "i, char(65 + i % 50)"),
    "texts that aren't UTF-8": filled("(k text primary key) without rowid", "cast(x'ff' as text) || i"),
    "keys too long for a position": filled("(k text primary key) without rowid", "i || hex(zeroblob(9000))", 50),
    "a tree": filled(TREE.format(""), "'k' || (i % 4), i, iif(i > 4, i - 4, null)"),
    "a tree whose root is last": filled(TREE.format(""), "'k' || (i % 4), i, iif(i < 197, i + 4, null)"),
    "a ring": filled(TREE.format("") + " without rowid", "'k' || (i % 4), i, (i + 3) % 200 + 1"),
    "a tree that restricts": filled(
        TREE.format("on delete restrict"), "'k' || (i % 4), i, iif(i > 4, i - 4, null)", 40
    ),
}


@pytest.mark.parametrize("name", TABLES)
def test_check_of_older_data_reads_each_row_once(shard, name, monkeypatch):
    monkeypatch.setattr(table_scan, "PAGE_ROWS", 3)
    it, keys = shard(TABLES[name]), []
    scan = table_scan.TableScan(it.schema().tables["t"], it.replica)
    scan.strays.count = keys.extend

    while not scan.is_done:
        scan.advance(it.db)

    assert sorted(keys) == it.keys()


@pytest.mark.parametrize("name", TABLES)
def test_pruning_leaves_exactly_the_rows_of_its_shard(shard, name):
    it = shard(TABLES[name])
    own = it.own_keys()
    assert [] != own != it.keys()

    it.prune()

    assert it.keys() == own


def test_pruning_does_not_depend_on_the_text_factory(shard):
    it = shard(filled("(k text primary key) without rowid", "i"))
    own, it.db._factories = it.own_keys(), (sqlite3.Row, bytes)

    it.prune()

    assert it.keys() == own


def test_pruning_deletes_children_before_their_parents(shard):
    it = shard(filled("(k primary key)", "i") + "create table u (k references t); insert into u select * from t")
    own = it.own_keys()

    it.prune()

    assert it.keys("t") == it.keys("u") == own


def test_pruning_spares_a_parent_whose_child_has_a_key_of_its_shard(shard):
    it = shard(
        filled("(k integer primary key)", "i", 40)
        + "create table c (k text references t on delete cascade); insert into c select '00' || k from t"
    )
    children = it.own_keys("c")

    it.prune()

    assert it.keys("c") == children


def test_pruning_ends_although_two_tables_refer_to_each_other(shard):
    it = shard(filled("(k primary key references u)", "i") + "create table u (k primary key references t)")
    own = it.own_keys()

    it.prune()

    assert it.keys() == own


@pytest.mark.parametrize("position", ["k7", 7, b"", ["t", 7], {"table": "t"}])
def test_pruning_begins_anew_at_the_position_of_a_former_prune(shard, position):
    it = shard(filled("(k, i)"))
    own = it.own_keys()

    it.prune(position)

    assert it.keys() == own


def test_pruning_ends_although_rows_are_added_faster_than_it_walks(shard):
    it, position = shard(filled("(k, i)")), None

    for _ in range(10):
        if (position := it.step(position)) is None:
            break
        it.db.own(f"insert into t {NUMBERS.format(2000)} select ?, i from n", it.own_keys()[0])

    assert position is None


def test_pruning_fires_only_the_triggers_that_feed_an_index_and_keeps_their_order(shard):
    it = shard(
        filled("(k, i)")
        + """create table log (k); create virtual table search using fts5(k);
        insert into search (rowid, k) select rowid, k from t;
        create trigger logs after delete on t begin insert into log values (old.k); end;
        create trigger indexes after delete on t begin delete from search where rowid = old.rowid; end;
        create trigger forbids before delete on t begin select raise(abort, 'no'); end"""
    )
    own, triggers = it.own_keys(), it.schema().triggers

    it.prune()

    assert (it.keys(), it.keys("search"), it.keys("log")) == (own, own, [])
    assert it.schema().triggers == triggers


def test_page_of_large_rows_is_short(shard, monkeypatch):
    monkeypatch.setattr(pruning, "_PAGE_BYTES", 2500)
    it = shard(filled("(k, v)", "i, zeroblob(1000)", 30))

    assert len(it.prune()) >= 10


def test_page_stays_short_when_large_rows_follow_small_ones(shard, monkeypatch):
    monkeypatch.setattr(pruning, "_PAGE_BYTES", 2500)
    it = shard(filled("(k, v)", "i, zeroblob(iif(i < 20, 1000, 1))", 200))
    own = it.own_keys()

    visited = [0, *(pruning.Position.of(each).visited_bytes for each in it.prune())]

    assert max(after - before for before, after in pairwise(visited)) <= 2500
    assert it.keys() == own


def test_progress_rises_with_the_visited_rows(shard):
    it = shard(filled("(k, i)", rows=5000))

    percents = [it.halves.percent_at(msgspec.msgpack.encode(each)) for each in it.prune()]

    assert percents == sorted(percents)
    assert (percents[0], percents[-1] > 90, it.halves.percent_at(b"")) == (0, True, 100)


LARGE = {
    "dense row ids": ("(k, v)", "i, zeroblob(100)"),
    "ids of several shards": ("(id integer primary key, k, v)", "(i % 3 << 40) + i, i, zeroblob(100)"),
    "texts": ("(k text primary key, v) without rowid", "'key ' || i, zeroblob(100)"),
    "a collation": ("(k, i, v, primary key (k collate nocase, i desc)) without rowid", "i % 3, i, zeroblob(100)"),
    "a tree": (
        "(k, i, v, up, primary key (k, i), unique (k, up, i), foreign key (k, up) references t)",
        "i % 3, i, zeroblob(100), null",
    ),
    "few tenants": ("(k, i, v, primary key (k, i)) without rowid", "i % 3, i, zeroblob(100)"),
}


@pytest.mark.parametrize("name", LARGE)
def test_sizes_are_estimated_without_a_scan(shard, name):
    few, many = (shard(filled(*LARGE[name], rows)) for rows in (10_000, 40_000))

    (_, few_steps), (sizes, steps) = (
        each.count_steps(lambda it=each: [*estimate_sizes(it.db, it.schema())]) for each in (few, many)
    )

    factor_max = 2 if "without rowid" in LARGE[name][0] else 1.2  # such a table is judged by the size of the file
    assert 0.8 < sum(size for _, size in sizes) / (40_000 * 120) < factor_max
    assert steps <= 1.5 * few_steps + 1


@pytest.mark.parametrize("name", LARGE)
def test_step_of_a_pruning_does_not_grow_with_the_table(shard, name):
    def steps_with(rows):
        it = shard(filled(*LARGE[name], rows))
        position = it.step(it.step(None))
        return it.count_steps(lambda: it.step(position))[1]

    assert steps_with(20_000) <= steps_with(500) + 2


def test_shared_table_counts_for_no_key(shard):
    it = shard(f"{filled('(k, i)', rows=10)} create table plans as {NUMBERS.format(5000)} select zeroblob(100) from n")

    assert sum(size for _, size in estimate_sizes(it.db, it.schema())) < 200


QUERIED = (
    filled("(k text primary key, i)", "iif(i % 2, 'k' || i, i || '{tag' || (i % 6) || '}'), i", 60)
    + """create index by_i on t (i);
    create table u (id integer primary key, k, i); insert into u (k, i) select k, i + 1 from t;
    create table plans (i); insert into plans values (1), (2), (3), (4), (5);
    create view totals (n) as select count(*) from t; create view outer_totals as select * from totals;
    create virtual table search using fts5(k, content = t); insert into search (search) values ('rebuild');
    create trigger a after delete on t begin
        insert into search (search, rowid, k) values ('delete', old.rowid, old.k); end;
    create virtual table boxes using rtree(id, low, high); insert into boxes select id, i, i from u;
    create trigger b after delete on u begin delete from boxes where id = old.id; end;"""
)


@pytest.mark.parametrize(
    "replica", [LOWER, ReplicaInfo(Path(), "n1", 3, (b"3", b"k4"), strategy="range")], ids=["hash", "range"]
)
def test_queries_answer_before_the_pruning_as_after_it(shard, replica):
    it = shard(QUERIED, replica)
    statements = [
        "select count(*) from t",
        "select count(*) from main.t -- a comment",
        "select rowid, * from t where i < 9 or i > 50 order by i limit 5;",
        "select main.t.k from main.t indexed by by_i where i > 3",
        "select max(rowid), min(i) from 't' as x",
        "select i % 3, count(*) from t group by 1 having count(*) > 1",
        "select count(*) from t, u where t.i = u.i or u.i = 1",
        "select count(*) from t a join t b on a.i = b.i + 1",
        "select t.k, u.rowid from t left outer join u using (i) order by 1",
        "select count(*) from plans join (t join u using (i)) using (i)",
        "select i, (select count(*) from t where t.i > plans.i) from plans",
        "select count(*) from plans where i in (select i from t) and not exists (select 1 from u where u.i = plans.i)",
        "select count(*) from u where (k, i - 1) in t",
        "select k from t union select k from u order by 1",
        "select sum(i) over w from t window w as (order by i)",
        "with own as (select * from t) select count(*) from own",
        "select n from outer_totals",
        "select k, snippet(search, 0, '[', ']', '', 2) from search where search match 'k*' order by rowid",
        "select count(*) from search('k* OR tag*')",
        "select * from boxes where low > 10 order by id",
    ]

    before = {sql: it.ask(sql) for sql in statements}
    it.prune()

    assert before == {sql: it.db.own(sql) for sql in statements}


@pytest.mark.parametrize(
    "sql",
    [
        "select count(*) from search_docsize",
        "select * from plans left join t on t.rowid = plans.i",
        "with plans as (select 1) select * from t, plans",
        "select main.t.k from plans left join main.t using (i)",
    ],
)
def test_query_that_cannot_skip_the_other_half_waits_and_says_why(shard, sql):
    assert "can't skip the other half's rows" in shard(QUERIED).ask(sql).detail


def test_query_that_is_not_understood_waits(shard):
    assert isinstance(shard(TABLES["row ids"]).ask(f"select i {'= 1 ' * (DEPTH_MAX + 1)} from t"), Failure)


def test_mistaken_query_fails_instead_of_waiting(shard):
    with pytest.raises(sqlite3.OperationalError, match="no such column"):
        shard(QUERIED).ask("select missing from t")


@pytest.mark.parametrize(
    ("sql", "waits"),
    [
        ("insert into plans values (9)", False),
        ("alter table t add note", False),
        ("create table v (k)", False),
        ("insert into plans select count(*) from t", True),
        ("insert into plans select n from totals", True),
        ("delete from u", True),
        ("drop table u", True),
        ("alter table u rename to v", True),
        ("create index by_k on u (k)", True),
        ("select * from search('k1')", True),
    ],
)
def test_command_without_keys_waits_only_if_it_uses_a_sharded_table(shard, sql, waits):
    assert isinstance(shard(QUERIED).command(sql), Failure) == waits


@pytest.mark.parametrize(
    ("sql", "waits"),
    [
        ("insert into items values ('new')", False),
        ("insert or ignore into items values ('tea')", False),
        ("insert into items select k from t", True),
        ("insert into items values ('tea') on conflict do update set title = 'new'", True),
        ("replace into items values ('tea')", True),
        ("delete from items", True),
        ("insert into notes values (1)", True),
    ],
)
def test_only_an_insert_into_a_shared_parent_runs_during_the_pruning(shard, sql, waits):
    it = shard("""
        create table items (title primary key); create table t (k text, item references items); create table notes (n);
        create trigger added after insert on items begin select 1; end;
        create trigger noted after insert on notes begin insert into items select k from t; end""")

    result = it.serve(lambda: it.halves.command(it.db, it.schema(), it.db.execute, sql))

    assert (type(result) is Failure) == waits
