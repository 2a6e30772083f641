"""Two private PostgreSQL servers and a cluster, for `make test-postgres`."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import psycopg
import pytest

from aegis_replication import Sharding, sync
from tests.support.free_ports import addresses
from tests.support.postgres import DRIVERS, Stores, sql


@contextmanager
def server() -> Iterator[str]:
    """Run a new server that listens only on a socket in its own directory, and yield its connection string."""
    program = max(Path("/usr/lib/postgresql").glob("*/bin/pg_ctl"), default=shutil.which("pg_ctl"))
    if program is None:
        pytest.exit("PostgreSQL is missing: apt-get install postgresql, or put pg_ctl on PATH", returncode=1)
    user = "nobody" if os.getuid() == 0 else None  # PostgreSQL refuses to run as root
    # TMPDIR may be closed to that user, or too long for the path of a socket.
    with tempfile.TemporaryDirectory(prefix="aegis-postgres-", dir="/tmp") as data:
        if user:
            shutil.chown(data, user)
        run = partial(subprocess.run, user=user, cwd=data, env={"PGDATA": data, "LC_ALL": "C"}, check=True)
        run([program, "init", "--silent", "-o", "-U test -A trust -E UTF8 --no-sync"])
        run([program, "start", "--silent", "-o", f"-h '' -k {data} -p 5432 -F -c max_prepared_transactions=50"])
        try:
            yield f"host={data} port=5432 user=test dbname=postgres"
        finally:
            run([program, "stop", "--silent", "--mode=immediate"])


@pytest.fixture(scope="session")
def servers() -> Iterator[list[str]]:
    """The connection strings of two servers, each with a table `orders`. The first has a second database, `other`."""
    with server() as first, server() as second:
        sql(first, "CREATE DATABASE other")
        for dsn in (first, second, f"{first} dbname=other"):
            sql(dsn, "CREATE TABLE orders (name text UNIQUE DEFERRABLE INITIALLY DEFERRED)")
        sql(second, "CREATE ROLE tenant; CREATE USER clerk IN ROLE tenant; GRANT ALL ON orders TO tenant")
        yield [first, second]


@pytest.fixture(params=DRIVERS)
def stores(request: pytest.FixtureRequest, servers: list[str]) -> Iterator[Stores]:
    """The emptied servers and a new cluster. The variant with the async API and driver has shards."""
    for dsn in (*servers, f"{servers[0]} dbname=other"):
        with psycopg.connect(dsn, autocommit=True) as connection:  # connecting costs more than these statements
            prepared = connection.execute("SELECT gid FROM pg_prepared_xacts WHERE database = current_database()")
            for (gid,) in prepared.fetchall():
                connection.execute(f"ROLLBACK PREPARED '{gid}'")
            connection.execute("DELETE FROM orders")
    (address,) = addresses(1)
    shards = Sharding(shard_count=4, replication_factor=1) if request.param == "async" else None
    with sync.open(listen=address, shards=shards, timeout=120) as db:
        yield (stores := Stores(db, address, request.param, servers))
    stores.close_pools()
