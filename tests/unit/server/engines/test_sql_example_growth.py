"""The sharded SQL example divides every schema that it accepts."""

from contextlib import closing

import pytest

from aegis_replication.storage_engine import Splittable
from tests.support.sql_engines import Database, Select, sharded


@pytest.fixture
def replica(tmp_path):
    with closing(Database(tmp_path, sharded.GrowingEngine)) as replica:
        replica.given("create table a (tenant text collate nocase, n)", "create table shared (n unique)")
        yield replica


def test_prune_keeps_exactly_the_own_and_the_shared_rows(replica, monkeypatch):
    monkeypatch.setattr(sharded, "TENANTS_PER_PRUNE", 2)
    replica.given(
        "insert into a values ('', 1), ('B', 2), ('b', 3), (7, 4), (null, 5), (cast(x'ff' as text), 6), ('c', 7)",
        'create table "b c" (Tenant text primary key, n) without rowid',
        """insert into "b c" values ('A', 8), ('a', 9)""",
        "insert into shared values (0)",
    )
    replica.set_tokens((b"a", b"m"))

    replica.begin(0, [])
    after = None
    while after := replica.prune(after):
        pass
    replica.engine.commit()

    rows = replica.engine.select(Select('select n from a union select n from "b c" union select n from shared'))
    assert rows == [(0,), (3,), (5,), (7,), (9,)]
    assert sorted(replica.engine.sizes()) == [(b"a", 2), (b"b", 2), (b"c", 2)]


@pytest.mark.parametrize(
    "statement",
    [
        "create table b (tenant int)",
        "alter table shared rename n to tenant",
        "create table b (n references A (n))",
        "create table b (tenant text references shared (n))",
        "create trigger b before delete on A begin select raise(abort, 'no'); end",
        "create virtual table b using fts5 (text)",
    ],
)
def test_schema_that_cannot_be_divided_is_refused_without_effect(replica, statement):
    before = replica.engine.select(schema := Select("select sql from sqlite_schema"))

    [refusal] = replica.batch(statement)

    assert "couldn't divide" in refusal
    assert replica.engine.select(schema) == before


def test_tenants_engine_never_splits_its_unchecked_schema():
    assert not issubclass(sharded.TenantsEngine, Splittable)
