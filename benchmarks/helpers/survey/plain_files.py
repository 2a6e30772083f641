"""Plain sqlite3, as the baseline of the engines."""

import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from helpers.survey.clusters import scratch_directory

REPLICAS = 3


@dataclass(frozen=True)
class PlainFiles:
    """A database for each replica of a cluster."""

    connections: list[sqlite3.Connection]

    def write[T](self, change: Callable[[sqlite3.Connection], T]) -> T:
        """Commit a change to each file, and return its result."""
        for db in self.connections:
            with db:
                result = change(db)
        return result

    def read[T](self, query: Callable[[sqlite3.Connection], T]) -> T:
        """Return the result of a query on one file."""
        return query(self.connections[0])


@contextmanager
def plain_files(schema: str) -> Iterator[PlainFiles]:
    """Yield new files with these tables."""
    with scratch_directory() as directory, ExitStack() as stack:
        connections = [stack.enter_context(connect(directory / f"{number}.db")) for number in range(REPLICAS)]
        for db in connections:
            db.executescript(schema)
        yield PlainFiles(connections)


def connect(path: Path) -> closing[sqlite3.Connection]:
    """Open a file that flushes each commit, as a node does."""
    db = sqlite3.connect(path)
    db.executescript("pragma journal_mode = wal; pragma synchronous = full; pragma foreign_keys = on")
    return closing(db)


def copy_durably(source: sqlite3.Connection, path: Path) -> None:
    """Copy a database by SQLite's backup, and flush the copy."""
    with path.open("wb") as file, closing(sqlite3.connect(path)) as target:
        source.backup(target)
        os.fsync(file)
