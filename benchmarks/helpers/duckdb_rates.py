"""Measure bulk loads and a heavy query on one node with examples/duckdb_engine.py, and on plain DuckDB.

Both sides have one caller, and the same settings, batches and statements. Each batch is durable before the next one
starts. The number of rows is fixed, so that both sides query the same table.
"""

import json
import sys
import time
from collections.abc import Callable
from pathlib import Path

import duckdb

from aegis_replication import sync
from aegis_replication._tools.harness.processes import LocalProcesses

sys.path.append(str(Path(__file__).resolve().parents[2] / "examples"))
import duckdb_engine
from duckdb_engine import CONFIG, Create, Load, Select

BATCHES = 32
BATCH_ROWS = 16_000
QUERY_SECONDS = 1.5
COLUMNS = {"id": "bigint", "customer": "text", "cents": "bigint"}
HEAVY = "select customer, median(cents) as m, count(distinct id) from sales group by all order by m, customer limit 10"


def on_a_node(directory: Path) -> tuple[float, float]:
    """Return the loaded rows and the heavy queries per second of one node process in an empty `directory`."""
    with LocalProcesses(directory, count=1, options=["--state-machine", f"{duckdb_engine.__file__}:DuckDb"]) as nodes:
        nodes.start_and_wait()
        with sync.connect(nodes.url, timeout=60) as db:
            db.call(Create("sales", COLUMNS))
            return _sample(lambda rows: db.call(Load("sales", rows)), lambda: db.query(Select(HEAVY)))


def plain(directory: Path) -> tuple[float, float]:
    """Return the loaded rows and the heavy queries per second of DuckDB in this process, in an empty `directory`."""
    columns = ", ".join(f"{name} {kind}" for name, kind in COLUMNS.items())
    insert = f"insert into sales select unnest(?::json::struct({columns})[], max_depth := 2)"
    directory.mkdir(parents=True, exist_ok=True)
    with duckdb.connect(directory / "plain.duckdb", config=CONFIG) as db:
        db.execute(f"create table sales ({columns})")
        return _sample(lambda rows: db.execute(insert, [rows]), lambda: db.execute(HEAVY).fetchall())


def _sample(load: Callable[[str], object], query: Callable[[], object]) -> tuple[float, float]:
    """Return the rows per second of `load`, and the calls per second of `query`. The first calls aren't timed."""
    first, *batches = map(_batch, range(1 + BATCHES))
    load(first)
    began = time.perf_counter()
    for batch in batches:
        load(batch)
    row_rate = BATCHES * BATCH_ROWS / (time.perf_counter() - began)

    query()
    began, queries = time.perf_counter(), 0
    while (seconds := time.perf_counter() - began) < QUERY_SECONDS:
        query()
        queries += 1
    return row_rate, queries / seconds


def _batch(number: int) -> str:
    """Return the rows of a batch as JSON."""
    ids = range(number * BATCH_ROWS, (number + 1) * BATCH_ROWS)
    rows = [{"id": each, "customer": f"c{each % 50_021}", "cents": each * 7919 % 10_000} for each in ids]
    return json.dumps(rows, separators=(",", ":"))
