"""The export of an SQLiteEngine's cluster as an ordinary SQLite file. A client imports it at its first export."""
