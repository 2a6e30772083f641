"""Recording the nodes of an SQLiteEngine as a power cut leaves them, and the rows that they must have afterwards.

An engine's commits aren't flushed, so a power cut can take its database back behind the log. A recorded directory
therefore has the files of running nodes, but may have an engine's files of an earlier moment.
"""

import asyncio
import shutil
import sqlite3
from pathlib import Path
from typing import Any, Self

import aegis_replication as aegis
from aegis_replication.storage_engine import Query

IDLE_SECONDS = 1  # after which the nodes have applied their logs, and no thread writes a file
SCHEMA = "sqlite_schema"
_OWN_OBJECTS = "select type, name, sql from sqlite_schema where name not glob 'aegis_*' and name not glob 'sqlite_*'"


class Tables(Query[dict[str, list[str]]], frozen=True, tag=100):
    """Return `tables_of` an engine's database."""


def tables_of(db: sqlite3.Connection) -> dict[str, list[str]]:
    """Return the rows of a program's tables and of its schema. They are texts, which keep the types apart in JSON."""
    objects = db.execute(_OWN_OBJECTS).fetchall()
    tables = {name: db.execute(f'select * from "{name}"').fetchall() for kind, name, _ in objects if kind == "table"}
    return {name: sorted(map(repr, rows)) for name, rows in (tables | {SCHEMA: objects}).items()}


class PowerCut:
    """The recording of the directory `path`, from nodes that run in the directory `running`."""

    def __init__(self, path: Path) -> None:
        self.path, self.running, self._earlier = path, path.with_name("running"), path.with_name("earlier")

    def __enter__(self) -> Self:
        self._earlier.mkdir()
        return self

    def __exit__(self, *_: object) -> None:
        shutil.rmtree(self.running)
        shutil.rmtree(self._earlier)

    def cluster(self, size: int, engine: type, **options: Any) -> aegis.LocalCluster:
        """Return the cluster to record. It keeps its leaders on a busy machine."""
        options |= {"timeout": 30, "election_timeout": (1000, 2000)}
        return aegis.LocalCluster(size, directory=self.running, state_machine=engine, **options)

    async def lose_later_commits(self, *nodes: str) -> None:
        """Let the engines of these nodes fall back to their present files, unless they already have earlier ones."""
        await asyncio.sleep(IDLE_SECONDS)
        for node in nodes:
            for state in self.running.glob(f"{node}/machines/*/engine-state"):
                if not (saved := self._earlier / state.relative_to(self.running)).exists():
                    shutil.copytree(state, saved)

    async def strike(self) -> None:
        """Write the directory. The nodes keep running."""
        await asyncio.sleep(IDLE_SECONDS)
        shutil.copytree(self.running, self.path)  # which blocks the nodes meanwhile
        for saved in [*self._earlier.glob("*/machines/*/engine-state")]:
            shutil.rmtree(lost := self.path / saved.relative_to(self._earlier))
            saved.rename(lost)
