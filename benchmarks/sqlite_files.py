"""How long does it take to found a cluster from an SQLite file, and to export it again, and with how much memory?

Each step is a process of its own, whose peak memory is printed. The exit status is 0 if both files have the same dump.
It needs Linux, and free space of seven times the file.
"""

import argparse
import hashlib
import os
import socket
import sqlite3
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import Command, handles

AEGIS = sys.executable, "-m", "aegis_replication"
ROW_BYTES = 256  # about, with its index entry
FILL = """
    pragma journal_mode = off; pragma synchronous = off;
    create table customers (id integer primary key, name text);
    create table orders (id integer primary key, customer references customers, note text);
    with recursive n (i) as (select 1 union all select i + 1 from n limit {rows})
    insert into orders select i, i / 100, hex(randomblob(112)) from n;
    insert into customers select customer, 'customer ' || customer from orders where id % 100 = 0 or id = 1;
    create index by_customer on orders (customer);
    pragma journal_mode = wal;
"""


class Cancel(Command[None], frozen=True, tag=1):
    """Delete an order."""

    order: int


class Shop(SQLiteEngine):
    """An engine whose tables come from the file."""

    kind = "shop"

    @handles(Cancel)
    def cancel(self, command: Cancel) -> None:
        """Delete the row."""
        self.db.execute("delete from orders where id = ?", [command.order])


def peak_mib(process: subprocess.Popen[bytes]) -> float:
    """Wait for a process, and return its peak memory. Exits if it has failed."""
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        sys.exit(f"{process.args!r} has failed with {process.returncode}")
    return usage.ru_maxrss / 1024


def measure(step: str, *words: str | Path) -> None:
    """Run a command of `aegis`, and print its time and peak memory."""
    began = time.monotonic()
    mib = peak_mib(subprocess.Popen([*AEGIS, *words], stdout=subprocess.DEVNULL))
    print(f"{step}: {time.monotonic() - began:.1f} s, {mib:.0f} MiB", flush=True)


def dump_hash(path: Path) -> bytes:
    """Return a hash of a file's dump."""
    digest = hashlib.sha256()
    with closing(sqlite3.connect(path)) as db:
        for line in db.iterdump():
            digest.update(line.encode())
    return digest.digest()


def main() -> int:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=64, help="the size of the file")
    parser.add_argument("--directory", help="where the files go; default: TMPDIR")
    arguments = parser.parse_args()
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    with tempfile.TemporaryDirectory(dir=arguments.directory) as work:
        source, export = Path(work, "app.db"), Path(work, "export.db")
        with closing(sqlite3.connect(source)) as db:
            db.executescript(FILL.format(rows=arguments.mib * 2**20 // ROW_BYTES))
        print(f"file: {source.stat().st_size / 2**20:,.0f} MiB", flush=True)
        flags = "--state-machine", f"{__file__}:Shop", "--data", f"{work}/n1", "--name", "n1", "--cluster", "shop"
        client = "--endpoints", address, "--timeout", "600"
        measure("restore", "restore", source, *flags)
        node = subprocess.Popen([*AEGIS, "node", "start", *flags, "--listen", address, "--peer-listen", "127.0.0.1:0"])
        try:
            measure("start, until the first query", "sql", "select 1", *client)
            measure("export", "export", export, *client)
        finally:
            node.terminate()
            print(f"node: {peak_mib(node):.0f} MiB")
        is_equal = dump_hash(source) == dump_hash(export)
    print("the dumps are equal" if is_equal else "the dumps differ")
    return 0 if is_equal else 1


if __name__ == "__main__":
    sys.exit(main())
