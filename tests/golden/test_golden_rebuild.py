"""The stored recording of a rebuild, which edits the schema, makes the same tables again."""

from contextlib import closing
from pathlib import Path

from aegis_replication.sqlite import _replaying
from tests.support.sqlite_clusters import scripted, tables_in


def test_replay_of_a_stored_rebuild_turns_the_keys_to_the_new_table(tmp_path, monkeypatch):
    monkeypatch.setattr(_replaying, "_platform", lambda: ("another",))  # so the checksum is verified

    with closing(engine := scripted(schema="")()):
        engine.open(tmp_path)
        engine.begin()
        engine._aegis_writer.replay(Path(__file__).with_name("rebuild-16.recording").read_bytes())
        engine.commit()

    expected = {"alembic_version": [("r1",)], "parents": [(2, None, "b")], "children": [(2,)]}
    assert tables_in(tmp_path / "engine.db") == expected
