"""The failed requests of storage engines leave their data in no cycle. Engines need threads, and so real time."""

import sqlite3
from contextlib import suppress

import pytest
from sqlalchemy import text

import aegis_replication as aegis
from aegis_replication.contrib.sqlalchemy import SQLAlchemyEngine
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import Command, Query, handles
from tests.aging.measuring import measure_garbage, without_collections

BODY = bytes(200_000)
SCHEMA = "create table files (name text primary key, body blob)"
INSERT = "insert into files values ('photo', :body)"


class Upload(Command[None], frozen=True, tag=1):
    body: bytes


class Search(Query[None], frozen=True, tag=2):
    body: bytes


class Handlers:
    kind, schema = "files", SCHEMA

    @handles(Upload)
    def upload(self, command):
        self.run(INSERT, command.body)

    @handles(Search)
    def search(self, query):
        with suppress(sqlite3.OperationalError):
            self.db.execute("select missing from files")
        self.run("select missing from files where body = :body", query.body)

    def run(self, sql, body):
        self.db.execute(sql, {"body": body})


class Plain(Handlers, SQLiteEngine):
    pass


class Mapped(Handlers, SQLAlchemyEngine):
    def run(self, sql, body):
        with self.session() as session:
            session.execute(text(sql), {"body": body})


@pytest.mark.parametrize("engine", [Plain, Mapped])
async def test_failed_requests_leave_no_data_to_the_collector(engine, tmp_path):
    async with aegis.open(tmp_path / "db", state_machine=engine) as db:
        await db.call(Upload(b""))

        with without_collections():
            for send, request in [(db.call, Upload(BODY)), (db.query, Search(BODY))] * 5:
                with suppress(aegis.CommandFailed):
                    await send(request)
                    pytest.fail("the request has succeeded")
            garbage = measure_garbage([db])

    assert garbage["bytes"] < len(BODY)
