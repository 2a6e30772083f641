"""Engines with readers, for `--state-machine`: a lawful one, and one whose readers lag a commit behind."""

from aegis_replication import PerReplica
from tests.support.storage_engines import SqliteTally


class StaleTally(SqliteTally):
    visible = 0

    def begin(self):
        self.visible = super().count(None)
        super().begin()

    def count(self, query):
        return self.visible


lawful = PerReplica(lambda replica: SqliteTally())
stale = PerReplica(lambda replica: StaleTally())
