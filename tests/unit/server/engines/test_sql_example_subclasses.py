"""A subclass of the SQL example may open its database in its own way."""

from contextlib import closing
from queue import SimpleQueue

import pytest

from tests.support.sql_engines import Execute, SqlEngine, sandbox


@pytest.mark.parametrize("calls_base", [False, True])
def test_subclass_without_a_wal_commits(tmp_path, calls_base):
    class Journaled(SqlEngine):
        readers = 0

        def open(self, directory):
            if calls_base:
                super().open(directory)
            else:
                self.db, self.idle = sandbox.Writer(directory / "own.db"), SimpleQueue()
            self.db.executescript("pragma journal_mode = delete")

    with closing(Journaled()) as engine:
        engine.open(tmp_path)
        engine.begin()
        engine.execute(Execute("create table t (n)"))
        engine.commit()

        assert not engine.db.in_transaction
