"""Helpers of tests/postgres, which need psycopg."""

from functools import partial
from typing import Any

import psycopg

from aegis_replication import sync
from aegis_replication.transaction import DbApiResource, RecoveryReport

CONNECT = {"blocking": psycopg.connect, "async": psycopg.AsyncConnection.connect}
INSERT = "INSERT INTO orders VALUES (%s)"


def sql(dsn: str, statement: str) -> list[Any]:
    """Run one statement, and return the first column of its result."""
    with psycopg.connect(dsn, autocommit=True) as connection:
        cursor = connection.execute(statement)
        return [row[0] for row in cursor] if cursor.description else []


class Stores:
    """A cluster and two PostgreSQL servers that must hold the same orders."""

    def __init__(self, db: sync.Client, address: str, api: str, servers: list[str]) -> None:
        self.db, self.address, self.api, self.servers = db, address, api, servers
        self.resources = [
            DbApiResource(name, partial(CONNECT[api], dsn)) for name, dsn in zip("ab", servers, strict=True)
        ]

    def recover(self) -> RecoveryReport:
        """Run a recovery that must be complete."""
        report = self.db.recover_resources(self.resources, grace=0)
        assert report.is_complete, report
        return report

    def orders(self) -> list[str]:
        """Return the committed orders, after checking that all three stores agree and nothing is prepared."""
        keys = [item.key.decode() for item in self.db.scan(prefix="order")]
        for dsn in self.servers:
            assert sorted(sql(dsn, "SELECT name FROM orders")) == keys
            assert sql(dsn, "SELECT gid FROM pg_prepared_xacts") == []
        return keys
