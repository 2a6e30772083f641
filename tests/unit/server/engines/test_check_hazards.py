"""`check_machine` finds the mistakes that only other sequences of commands than the given one show."""

import json
import os
import shutil

import pytest

from aegis_replication._tools.engine_check import rules
from aegis_replication.errors import CommandFailed
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import Command, Query, ShardKey, Splittable, StorageEngine, handles
from aegis_replication.testing import check_machine


class Load(Command[int], tag=1):
    names: list[ShardKey[str]]


class Has(Query[bool], tag=2):
    name: ShardKey[str]


COMMANDS = [Load(["a"]), Load(["b"]), Load(["{t}c", "{t}d"])]
QUERIES = [*map(Has, ["a", "b", "{t}c", "{t}d"])]


@pytest.fixture(autouse=True)
def no_pause(monkeypatch):
    monkeypatch.setattr(rules, "PAUSE_SECONDS", 0)


class Segments(StorageEngine, Splittable):
    """A correct engine that hard-links its files, and replaces one to change it."""

    kind = "segments"

    def open(self, directory):
        self.directory = directory

    def checkpoint(self, directory):
        for path in self.directory.iterdir():
            os.link(path, directory / path.name)

    def close(self):
        pass

    def read(self, path):
        return json.loads(path.read_text())

    def write(self, path, names):
        path.unlink(missing_ok=True)
        path.write_text(json.dumps(names))

    def names(self):
        return [name for path in self.directory.glob("*.json") for name in self.read(path)]

    @handles(Load)
    def load(self, command):
        if taken := {*command.names} & {*self.names()}:
            raise CommandFailed("Taken", min(taken))
        self.write(self.directory / f"{len([*self.directory.glob('*.json')])}.json", command.names)
        return len(command.names)

    @handles(Has)
    def has(self, query):
        return query.name in self.names()

    def prune(self, after):
        for path in [*self.directory.glob("*.json")]:
            self.write(path, [*filter(self.replica.owns, self.read(path))])


class InPlace(Segments):
    def write(self, path, names):
        path.write_text(json.dumps(names))


class Absolute(Segments):
    def checkpoint(self, directory):
        shutil.copytree(self.directory, directory, dirs_exist_ok=True)

    def read(self, path):
        return super().read(self.directory / super().read(path))

    def write(self, path, names):
        super().write(data := path.with_suffix(f".{len(names)}"), names)
        super().write(path, str(data))


class Looping(Segments):
    def load(self, command):
        return sum(Segments.load(self, Load([name])) for name in command.names)


class Counting(Segments):
    def load(self, command):
        if not {*command.names} & {*self.names()}:
            super().load(command)
        return len(self.names())


class FailingForOneItem(Segments):
    def load(self, command):
        assert command.names != ["{t}d"]
        return super().load(command)


class LoopingOnSQLite(SQLiteEngine):
    shard_by = {"names": "name"}  # noqa: RUF012
    kind, schema = "names", "create table names (name text primary key)"

    @handles(Load)
    def load(self, command):
        return sum(self.db.execute("insert into names values (?)", [name]).rowcount for name in command.names)

    @handles(Has)
    def has(self, query):
        return bool(self.db.execute("select 1 from names where name = ?", [query.name]).fetchone())


@pytest.mark.parametrize("engine", [Segments, LoopingOnSQLite])
def test_a_correct_engine_passes(engine):
    check_machine(engine, COMMANDS, QUERIES)


@pytest.mark.parametrize(
    ("engine", "advice"),
    [
        (InPlace, "hard-link no file that `prune` changes"),
        (Absolute, "store no absolute path"),
        (Looping, "before it refuses"),
        (Counting, "depends on how far the pruning is"),
    ],
)
def test_a_hazard_fails_the_check(engine, advice):
    with pytest.raises(AssertionError, match=advice):
        check_machine(engine, COMMANDS, QUERIES)


def test_an_exception_for_a_command_that_was_not_given_fails_no_check():
    check_machine(FailingForOneItem, COMMANDS, QUERIES)
