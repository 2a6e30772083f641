"""`ask_all` of examples/duckdb_engine.py refuses the types that their text doesn't preserve."""

import sys
from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

import aegis_replication as aegis

sys.path.append(str(Path(__file__).parents[3] / "examples"))
from duckdb_engine import DuckDb, ask_all


@pytest.fixture
def db(tmp_path):
    with closing(DuckDb()) as engine:
        engine.open(tmp_path)
        yield AsyncMock(**{"query_all.side_effect": lambda query: [engine.select(query)]})


@pytest.mark.parametrize("value", ["union_value(n := 1)", "1::variant", "[1::variant]"])
async def test_union_or_variant_is_refused(db, value):
    with pytest.raises(aegis.InvalidArgument, match="cast it"):
        await ask_all(db, f"select {value} as a")


async def test_column_may_be_named_like_a_refused_type(db):
    assert await ask_all(db, 'select 1 as "VARIANT"') == [(1,)]
