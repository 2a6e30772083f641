"""Load all named Unicode characters into duckdb_engine.py on three node processes, and kill one of them halfway.

    make demo-duckdb

The exit status is 1 unless all answers equal those of one plain DuckDB.
"""

import asyncio
import contextlib
import json
import socket
import subprocess
import sys
import tempfile
import unicodedata
from pathlib import Path

import duckdb
from duckdb_engine import CONFIG, Create, Load, ask_all

import aegis_replication as aegis
from aegis_replication.cluster import Cluster

BATCH_ROWS = 5000
QUESTIONS = {  # the SQL for one database, the SQL for each shard, and the SQL that merges their answers
    "largest categories": (
        "select category, count(*) as n from characters group by all order by n desc, category limit 3",
        "select category, count(*) as n from characters group by all",
        "select category, sum(n) as total from answers group by all order by total desc, category limit 3",
    ),
    "mean length of a name": (
        "select round(avg(length(name)), 6) from characters",
        "select sum(length(name)) as letters, count(*) as n from characters",
        "select round(sum(letters) / sum(n), 6) from answers",
    ),
    "ducks": (
        "select name from characters where name like '%DUCK%' order by code",
        "select code, name from characters where name like '%DUCK%'",
        "select name from answers order by code",
    ),
    "count and checksum of all rows": (
        "select count(*), sum(hash(characters)) from characters",
        "select count(*) as n, sum(hash(characters)) as checksum from characters",
        "select sum(n), sum(checksum) from answers",
    ),
}


def start_nodes(stack: contextlib.ExitStack) -> tuple[str, dict[str, subprocess.Popen[bytes]]]:
    """Start three nodes, which end with `stack`. Return their addresses for clients, and their processes by name."""
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    with contextlib.ExitStack() as sockets:
        ports = [sockets.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(6)]
    names, addresses = ["n1", "n2", "n3"], [f"127.0.0.1:{port}" for port in ports]
    start = [sys.executable, "-m", "aegis_replication", "node", "start", "--shards", "4", "--log-level", "error"]
    start += ["--state-machine", f"{Path(__file__).with_name('duckdb_engine.py')}:DuckDb"]
    start += ["--peers", ",".join(f"{name}={address}" for name, address in zip(names, addresses[3:]))]
    nodes = {}
    for name, address in zip(names, addresses):
        command = [*start, "--name", name, "--data", str(directory / name), "--listen", address]
        nodes[name] = stack.enter_context(subprocess.Popen(command))
        stack.callback(nodes[name].kill)
    return ",".join(addresses[:3]), nodes


async def main(endpoints: str, nodes: dict[str, subprocess.Popen[bytes]]) -> None:
    rows = [
        {"code": code, "name": name, "category": unicodedata.category(chr(code))}
        for code in range(sys.maxunicode + 1)
        if (name := unicodedata.name(chr(code), None))
    ]
    plain = duckdb.connect(config=CONFIG)
    parsed = "?::json::struct(code bigint, name text, category text)[]"
    plain.execute(f"create table characters as select unnest({parsed}, max_depth := 2)", [json.dumps(rows)])

    async with aegis.connect(endpoints, timeout=60) as db:
        shards = [shard.id for shard in (await Cluster(db).wait_at_rest(timeout=60)).shards]
        await db.call_all(Create("characters", {"code": "bigint", "name": "text", "category": "text"}))

        print(f"loading {len(rows):,} characters of Unicode {unicodedata.unidata_version} into {len(shards)} shards")
        for number, first in enumerate(range(0, len(rows), BATCH_ROWS)):
            if number == len(rows) // BATCH_ROWS // 2:
                nodes["n1"].kill()
                print(f"killed n1, one of {len(nodes)} nodes, after {first:,} rows")
            batch = Load("characters", json.dumps(rows[first : first + BATCH_ROWS]))
            await db.call(batch, shard=shards[number % len(shards)])

        for question, (whole, partial, merge) in QUESTIONS.items():
            answer, expected = await ask_all(db, partial, merge), plain.sql(whole).fetchall()
            print(f"{question}: {answer}")
            if answer != expected:
                sys.exit(f"but one plain DuckDB answers {expected}")
    print("all answers equal those of one plain DuckDB")


if __name__ == "__main__":
    with contextlib.ExitStack() as stack:
        asyncio.run(main(*start_nodes(stack)))
