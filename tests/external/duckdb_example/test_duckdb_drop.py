"""Dropping a table of examples/duckdb_engine.py gives its space back."""

import sys
from contextlib import closing
from pathlib import Path

sys.path.append(str(Path(__file__).parents[3] / "examples"))
from duckdb_engine import Drop, DuckDb


def test_dropping_an_older_table_shrinks_the_file_and_keeps_the_others(tmp_path):
    with closing(DuckDb()) as engine:
        engine.open(tmp_path)
        engine.db.execute("create table large as select random() from range(400000); checkpoint")
        engine.db.execute("create table small as select * from range(3); checkpoint")
        size_bytes = engine.path.stat().st_size

        for name in "large", "missing", "duckdb_tables":
            engine.drop(Drop(name))

        assert engine.path.stat().st_size < size_bytes / 2
        assert engine.db.execute("from small").fetchall() == [(0,), (1,), (2,)]
