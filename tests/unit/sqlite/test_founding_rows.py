"""A new cluster with `shard_by` has each row of its schema once, or is refused."""

import pytest

import aegis_replication as aegis
from tests.support.sqlite_clusters import _engines_in_virtual_time, in_virtual_time, running  # noqa: F401
from tests.support.sqlite_rules import declared, declaring, rows, split_all
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

pytestmark = pytest.mark.long


FILLED = "create table t (k text); create table plans (n); insert into plans values (1); insert into t values ({})"
SHARD_BY = {"t": "k", "plans": None}


@in_virtual_time
async def test_founder_of_several_shards_is_refused_if_its_schema_inserts_sharded_rows(tmp_path):
    def configure(engine, db):
        db.create_function("first", 0, lambda: "a", deterministic=True)

    engine = declaring(FILLED.format("first()"), SHARD_BY, configure=configure)
    with pytest.raises(aegis.ConfigError, match=r"shards = 4: Declared\.schema inserts rows into t, which"):
        async with aegis.open(tmp_path / "data", state_machine=engine, shards=4):
            pass

    assert not [*tmp_path.iterdir()]


@in_virtual_time
async def test_sharded_rows_of_the_schema_appear_once_after_a_start_with_one_shard():
    async with declared(FILLED.format("'a'), ('b'"), SHARD_BY, shards="auto") as db:
        await split_all(db)

        assert await rows(db, "select k from t") == [("a",), ("b",)]
