"""Tests `check_machine` on engines with dry runs."""

import copy
import json
from contextlib import contextmanager

import pytest

from aegis_replication._tools.engine_check import rules
from aegis_replication.storage_engine import DryRunFirst, Query, ShardKey, StorageEngine, handles
from aegis_replication.testing import check_machine
from tests.support.dry_run_engines import TOO_LARGE, Bump, Dump, DurableNumbers, Numbers, Put, Unguarded

COMMANDS = [Put({"a": 1}), Put({"b": 2}), Put({"{t}c": 1, "{t}d": TOO_LARGE}), Bump("a")]


@pytest.fixture(autouse=True)
def no_pause(monkeypatch):
    monkeypatch.setattr(rules, "PAUSE_SECONDS", 0)


class Get(Query[list[int] | None], frozen=True, tag=4):
    name: ShardKey[str]


def check_numbers(base, commands):
    class Readable(base):
        @handles(Get)
        def get(self, query):
            return self.db.execute("select value from numbers where name = ?", [query.name]).fetchone()

    check_machine(Readable, commands, [Dump(), Get("a"), Get("b")])


def test_failing_commands_pass_the_checks_of_crashes_trials_and_pruning():
    check_numbers(DurableNumbers, COMMANDS)


def test_a_failing_command_is_a_mistake_without_the_base():
    with pytest.raises(AssertionError, match="would stop every replica"):
        check_numbers(Unguarded, COMMANDS)


def test_a_handler_that_always_fails_is_a_mistake():
    with pytest.raises(AssertionError, match=r"fails every time.*Bump"):
        check_numbers(DurableNumbers, [*COMMANDS[:2], Bump("missing")])


def test_a_dry_run_whose_savepoint_a_failure_destroys_is_named():
    class ByTrial(DurableNumbers):
        dry_run = DryRunFirst.dry_run

    with pytest.raises(AssertionError, match=r"`dry_run` fails.*no such savepoint"):
        check_numbers(ByTrial, COMMANDS)


def test_a_commit_in_a_handler_is_named():
    class Committing(Numbers):
        def bump(self, command):
            with self.db:
                return super().bump(command)

        def commit(self):
            self.db.commit()

        trial = StorageEngine.trial

    with pytest.raises(AssertionError, match="a handler must not commit"):
        check_numbers(Committing, COMMANDS)


class Nested(StorageEngine, DryRunFirst):
    kind = "nested"
    copy_of = staticmethod(copy.deepcopy)

    def open(self, directory):
        path, self.pending = directory / "state", 0
        self.state = json.loads(path.read_text()) if path.exists() else {"counts": {"a": 0}}
        self.commit()

    def close(self):
        pass

    def commit(self):
        self.committed = dict(self.state["counts"])

    def checkpoint(self, directory):
        (directory / "state").write_text(json.dumps(self.state))

    @contextmanager
    def dry_run(self):
        before = self.copy_of(self.state)
        yield
        self.state = before

    @handles(Bump)
    def bump(self, command):
        self.state["counts"][command.name] += 1
        return 0

    @handles(Dump)
    def dump(self, query):
        return self.state["counts"]


class Shallow(Nested):
    copy_of = staticmethod(copy.copy)


class Halfway(Nested):
    def bump(self, command):
        self.pending += 1
        super().bump(command)
        self.pending -= 1
        return self.pending


class Visible(Nested):
    readers = 1


class Isolated(Visible):
    def dump(self, query):
        return self.committed


@pytest.mark.parametrize("kind", [Nested, Isolated])
def test_a_correct_dry_run_passes(kind):
    check_machine(kind, [Bump("a"), Bump("missing")], [Dump()])


@pytest.mark.parametrize(("kind", "mistake"), [(Shallow, "shallow"), (Halfway, "halfway"), (Visible, "`readers` see")])
def test_a_faulty_dry_run_is_named(kind, mistake):
    with pytest.raises(AssertionError, match=mistake):
        check_machine(kind, [Bump("a"), Bump("missing")], [Dump()])
