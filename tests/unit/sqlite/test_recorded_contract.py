"""An SQLiteEngine with `check_machine`, and with the engines' real threads."""

import time
import uuid

import pytest

from aegis_replication import sync
from aegis_replication._tools.engine_check import rules
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import Command, Query, ShardKey, handles
from aegis_replication.testing import check_machine


class Issue(Command[str], frozen=True, tag=1):
    user: ShardKey[str]


class Audit(Command[None], frozen=True, tag=2):
    pass


class Tokens(Query[list[tuple[str, float]]], frozen=True, tag=3):
    user: ShardKey[str]


class Audits(Query[list[tuple[float]]], frozen=True, tag=4):
    pass


class Logins(SQLiteEngine):
    kind = "logins"
    schema = "create table tokens (user, token, at); create table audits (at)"
    shard_by = {"tokens": "user"}  # noqa: RUF012
    local_tables = ["audits"]  # noqa: RUF012

    @handles(Issue)
    def issue(self, command):
        self.db.execute("insert into tokens values (?, ?, ?)", [command.user, token := uuid.uuid4().hex, time.time()])
        return token

    @handles(Audit)
    def audit(self, command):
        self.db.execute("insert into audits values (?)", [time.time()])

    @handles(Tokens)
    def tokens(self, query):
        return self.db.execute("select token, at from tokens where user = ?", [query.user])

    @handles(Audits)
    def audits(self, query):
        return self.db.execute("select at from audits")


class WithRandomFunction(Logins):
    def configure(self, db):
        db.create_function("token", 0, lambda: uuid.uuid4().hex, deterministic=True)

    def issue(self, command):
        self.db.execute("insert into tokens values (?, token(), 0)", [command.user])
        return ""


class WithStateOnSelf(Logins):
    def __init__(self):
        self.times = []

    def audit(self, command):
        self.times.append([0.0])

    def audits(self, query):
        return self.times


def check(engine):
    check_machine(engine, [Issue("ada"), Issue("bob"), Audit()], [Tokens("ada"), Tokens("bob"), Audits()])


@pytest.fixture(autouse=True)
def _no_pause(monkeypatch):
    monkeypatch.setattr(rules, "PAUSE_SECONDS", 0)


def test_check_accepts_random_values_and_clocks_in_handlers():
    check(Logins)


@pytest.mark.parametrize(
    ("engine", "mistake"),
    [
        (WithRandomFunction, "has given two results"),
        (WithStateOnSelf, "fill self.times"),
    ],
)
def test_check_names_the_mistake_of_a_recorded_engine(engine, mistake):
    with pytest.raises(AssertionError, match=mistake):
        check(engine)


def test_blocking_program_finds_the_tokens_that_it_was_given_after_a_restart(tmp_path, small_segments):
    with sync.open(tmp_path, state_machine=Logins, timeout=60) as db:
        issued = [db.call(Issue("ada")) for _ in range(2)]

    with sync.open(tmp_path, state_machine=Logins, timeout=60) as db:
        assert [token for token, _ in db.query(Tokens("ada"))] == issued
