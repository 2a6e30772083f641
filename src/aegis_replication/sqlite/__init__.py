"""The bases of storage engines that keep their state in SQLite. They need SQLite 3.37 or later."""

from aegis_replication.sqlite._engine import SQLiteEngine
from aegis_replication.sqlite._recorded_engine import RecordedSQLiteEngine

__all__ = ["RecordedSQLiteEngine", "SQLiteEngine"]
