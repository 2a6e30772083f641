"""The statements with which the benchmarks load examples/sql_engine.py, and the variants that they compare it with."""

import os
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from random import Random
from typing import Any

from msgspec.msgpack import Decoder, encode

from aegis_replication import ReplicaInfo
from aegis_replication.log import Entry
from aegis_replication.state_machine.base import DurableCommandMachine, SessionRows

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
sys.path.append(str(EXAMPLES))
from sql_engine import Execute as Execute  # noqa: E402
from sql_engine import Select, SqlEngine  # noqa: E402
from sql_sandbox import Reader  # noqa: E402

# The values of `--state-machine`.
ENGINE = f"{EXAMPLES / 'sql_engine.py'}:SqlEngine"
ON_THE_LOOP = f"{__file__}:OnTheLoop"
WITHOUT_READERS = f"{__file__}:WithoutReaders"

KEY_BYTES, VALUE_BYTES = 32, 256
READ_ROWS = 2000
_RANDOM = Random(1)

# The table and the statement of dqlite-benchmark.
CREATE = "create table model (key text, value text, unique(key))"
INSERT = "insert or replace into model (key, value) values (?, ?)"
CREATE_READ_TABLE = f"""
    create table numbers as
    with recursive each (n) as (select 1 union all select n + 1 from each limit {READ_ROWS}) select n from each
"""


def new_insert() -> Execute:
    """Return a command that inserts a row with a random key."""
    return Execute(INSERT, (os.urandom(KEY_BYTES // 2).hex(), "v" * VALUE_BYTES))


def new_lookup() -> Select:
    """Return a query for one random row."""
    return Select("select n from numbers where rowid = ?", (_RANDOM.randint(1, READ_ROWS),))


def new_join() -> Select:
    """Return a query that visits a million pairs of rows."""
    return Select("select sum(a.n * b.n % 7) from numbers a, numbers b where a.rowid <= 500")


class WithoutReaders(SqlEngine):
    """The engine, but with one query at a time."""

    readers = 0

    def open(self, directory: Path) -> None:
        super().open(directory)
        self.idle.put(Reader(self.path))


class OnTheLoop(DurableCommandMachine):
    """A machine that calls the engine's methods on the event loop. It serves one sample, so it has no snapshots."""

    kind = "sql-on-the-loop"

    def __init__(self, replica: ReplicaInfo) -> None:
        self._engine, self._directory, self._decoder = SqlEngine(), replica.directory, Decoder(Select)
        self.handlers = {Execute: self._engine.execute}

    def open(self) -> tuple[int, int]:
        self._engine.open(self._directory)
        return 0, 0

    def close(self) -> None:
        self._engine.close()

    def sessions(self) -> Iterable[tuple[bytes, bytes]]:
        return ()

    def check(self, command: Execute) -> None:
        self._engine.check(command)

    def query(self, query: bytes) -> Any:
        return self._engine.select(self._decoder.decode(query))

    def begin(self, entry: Entry) -> None:
        self._engine.begin()

    def commit(self, term: int, index: int, rows: SessionRows) -> None:
        self._engine.save_metadata({**rows, b"position": encode((term, index))})
        self._engine.commit()

    def sync(self, term: int, index: int) -> None:
        self._engine.flush()

    def freeze(self) -> Iterator[bytes]:
        return iter(())

    def restore_at(self, pieces: Iterable[bytes], term: int, index: int, rows: SessionRows) -> None:
        raise RuntimeError("a replica has fallen behind the log, so this sample is void")
