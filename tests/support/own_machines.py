"""Machines with their own handlers for tests: `Journal` in memory, and the accounts of examples/sqlite_machine.py."""

from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

import msgspec

from aegis_replication.state_machine.base import CommandMachine

EXAMPLE = Path(__file__).parents[2] / "examples" / "sqlite_machine.py"

_spec = spec_from_file_location("sqlite_machine", EXAMPLE)
bank = module_from_spec(_spec)
_spec.loader.exec_module(bank)


class Add(msgspec.Struct, array_like=True, tag=1):  # the tag and the fields of a Put
    line: bytes
    note: bytes = b""


class Lines(msgspec.Struct, array_like=True, tag=33):  # the tag of a Get
    pass


class Journal(CommandMachine):
    """A list of lines. `Add` returns the list itself."""

    kind = "journal"

    def __init__(self):
        self.lines = []
        self.handlers = {Add: self.add}

    def add(self, command):
        self.lines.append(command.line)
        return self.lines

    def query(self, query):
        return self.lines

    def freeze(self):
        return map(msgspec.msgpack.encode, [*self.lines])

    def restore(self, pieces):
        self.lines = [*map(msgspec.msgpack.decode, pieces)]


def journal_with(**methods):
    """Return a subclass of Journal with other `methods`."""
    return type("Journal", (Journal,), methods)
