"""Helpers of tests/external/postgres, which need the drivers of the dependency group `postgres`."""

from collections.abc import Callable
from functools import partial
from importlib import import_module
from inspect import isawaitable
from typing import Any

import psycopg
from psycopg.conninfo import conninfo_to_dict

from aegis_replication import sync
from aegis_replication.transaction import DbApiResource, RecoveryReport

POOLED = ("sqlalchemy+psycopg", "sqlalchemy+psycopg2", "sqlalchemy+pg8000")
DRIVERS = ("psycopg", "async", "psycopg2", "pg8000", "pg8000.dbapi", *POOLED)  # "async" is psycopg's AsyncConnection
INSERT = "INSERT INTO orders VALUES (%s)"


def connector(driver: str, dsn: str, **pool: Any) -> Callable[[], Any]:
    """Return a function that connects to `dsn` with one of DRIVERS. `pool` has options for SQLAlchemy's engine."""
    if driver == "async":
        return partial(psycopg.AsyncConnection.connect, dsn)
    if driver in POOLED:
        name = driver.removeprefix("sqlalchemy+")
        engine = import_module("sqlalchemy").create_engine(
            f"postgresql+{name}://", creator=connector(name, dsn), **pool
        )
        return engine.raw_connection
    if driver.startswith("pg8000"):
        parts = conninfo_to_dict(dsn)
        socket = f"{parts['host']}/.s.PGSQL.{parts['port']}"
        return partial(import_module(driver).connect, parts["user"], database=parts["dbname"], unix_sock=socket)
    return partial(import_module(driver).connect, dsn)


async def resolved(result: Any) -> Any:
    """Return the result of a call to a blocking or an async driver."""
    return await result if isawaitable(result) else result


async def execute(connection: Any, *statement: Any) -> None:
    """Run a statement on a blocking or an async connection."""
    await resolved(connection.cursor().execute(*statement))


def sql(dsn: str, statement: str) -> list[Any]:
    """Run one statement, and return the first column of its result."""
    with psycopg.connect(dsn, autocommit=True) as connection:
        cursor = connection.execute(statement)
        return [row[0] for row in cursor] if cursor.description else []


class Stores:
    """A cluster and two PostgreSQL databases that must hold the same orders."""

    def __init__(self, db: sync.Client, address: str, driver: str, servers: list[str]) -> None:
        self.db, self.address, self.driver, self.servers = db, address, driver, servers
        self._connectors: list[Any] = []
        self.resources = [self.resource(name, dsn) for name, dsn in zip("ab", servers, strict=True)]

    def connector(self, dsn: str, **pool: Any) -> Callable[[], Any]:
        """Return a function that connects to `dsn` with the driver under test."""
        self._connectors.append(connector(self.driver, dsn, **pool))
        return self._connectors[-1]

    def resource(self, name: str, dsn: str, **pool: Any) -> DbApiResource:
        """Return a resource that connects to `dsn` with the driver under test."""
        return DbApiResource(name, self.connector(dsn, **pool))

    def close_pools(self) -> None:
        """Close the idle connections of all pools, after checking that no connection is still in use."""
        for connect in self._connectors if self.driver in POOLED else ():
            assert connect.__self__.pool.checkedout() == 0
            connect.__self__.dispose()

    def recover(self) -> RecoveryReport:
        """Run a recovery that must be complete."""
        report = self.db.recover_resources(self.resources, grace=0)
        assert report.is_complete, report
        return report

    def orders(self) -> list[str]:
        """Return the committed orders, after checking that all three stores agree and nothing is prepared."""
        keys = [item.key.decode() for item in self.db.scan(prefix="order")]
        for dsn in self.servers:
            with psycopg.connect(dsn, autocommit=True) as connection:
                assert sorted(name for (name,) in connection.execute("SELECT name FROM orders")) == keys
                assert connection.execute("SELECT gid FROM pg_prepared_xacts").fetchall() == []
        return keys
