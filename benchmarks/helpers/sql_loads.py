"""The statements with which the benchmarks load examples/sql_engine.py, and a variant that they compare it with."""

import os
import sys
from pathlib import Path
from random import Random

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
sys.path.append(str(EXAMPLES))
from sql_engine import Execute as Execute  # noqa: E402
from sql_engine import Select, SqlEngine  # noqa: E402

# The values of `--state-machine`.
ENGINE = f"{EXAMPLES / 'sql_engine.py'}:SqlEngine"
SHARDED_ENGINE = f"{EXAMPLES / 'sharded_sql_engine.py'}:TenantsEngine"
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
