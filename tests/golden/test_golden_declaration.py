"""The stored recording of a declaration gives the same tables to a replica whose class has none."""

import sqlite3
from contextlib import closing
from pathlib import Path

from aegis_replication.sqlite import _replaying
from tests.support.sqlite_clusters import scripted, tables_in


def test_replay_stores_the_declaration_and_verifies_the_checksum(tmp_path, monkeypatch):
    monkeypatch.setattr(_replaying, "_platform", lambda: ("another",))  # so the checksum is verified

    with closing(engine := scripted(schema="")()):
        engine.open(tmp_path)
        engine.begin()
        engine._aegis_writer.replay(Path(__file__).with_name("declaration-16.recording").read_bytes())
        engine.commit()

    assert tables_in(tmp_path / "engine.db")["orders"] == [(2**32 + 2, "bob", 2**32 + 2)]
    with closing(sqlite3.connect(tmp_path / "engine.db")) as db:
        stored = db.execute("select * from aegis_shard_by").fetchall()
    assert stored == [("feed", "local", "", "[]"), ("orders", "key", "buyer", '[["code"]]')]
