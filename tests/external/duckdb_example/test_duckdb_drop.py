"""Dropping a table of examples/duckdb_engine.py gives its space back."""

import sys
from contextlib import closing
from pathlib import Path

sys.path.append(str(Path(__file__).parents[3] / "examples"))
from duckdb_engine import Create, Drop, DroppingDuckDb, Load, Select

from aegis_replication._tools.engine_check import rules
from aegis_replication.testing import check_machine


def test_engine_with_drop_passes_check_machine(monkeypatch):
    monkeypatch.setattr(rules, "PAUSE_SECONDS", 0)
    commands = [Drop("t"), Create("t", {"n": "bigint"}), Load("t", '[{"n": 1}]')]

    check_machine(DroppingDuckDb, commands, [Select("from t")])


def test_dropping_an_older_table_shrinks_the_file_and_keeps_the_others(tmp_path):
    with closing(DroppingDuckDb()) as engine:
        engine.open(tmp_path)
        engine.db.execute("create table large as select random() from range(400000); checkpoint")
        engine.db.execute("create table small as select * from range(3); checkpoint")
        size_bytes = engine.path.stat().st_size

        for name in "large", "missing", "duckdb_tables":
            engine.drop(Drop(name))

        assert engine.path.stat().st_size < size_bytes / 2
        assert engine.db.execute("from small").fetchall() == [(0,), (1,), (2,)]
