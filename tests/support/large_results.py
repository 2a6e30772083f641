"""A durable machine in memory whose results have any size, and the entries that call it."""

import msgspec

from aegis_replication.log import Kind, make_entry
from aegis_replication.state_machine.base import DurableCommandMachine
from aegis_replication.state_machine.commands import encode_command, join_commands
from aegis_replication.state_machine.durable_sessions import DurableSessionMachine

SESSION = b"results/12345678"  # it begins like the key of a result's row


class Repeat(msgspec.Struct, array_like=True, tag=1):
    text: str
    count: int


class Repeater(DurableCommandMachine):
    """It stores only the session rows, and remembers those of the last commit."""

    kind = "repeater"

    def __init__(self, rows):
        self.rows, self.changed = dict(rows), {}
        self.handlers = {Repeat: lambda command: command.text * command.count}

    def open(self):
        return 0, 0

    def sessions(self):
        return self.rows.items()

    def commit(self, term, index, rows):
        self.changed = rows
        self.rows = {key: row for key, row in (self.rows | rows).items() if row is not None}

    def freeze(self):
        return iter([])

    def restore_at(self, pieces, term, index, rows):
        self.rows = dict(rows)


def opened(rows=(), **limits):
    machine = DurableSessionMachine(Repeater(rows), **limits)
    machine.open()
    return machine


def opening(session=SESSION):
    return encode_command(session, 0, 0, None)


def repeat(sequence, text, count=2000, floor=1):
    return encode_command(SESSION, sequence, floor, Repeat(text, count))


def apply(machine, *commands, format=16, at_ms=1):
    payload = join_commands(commands)
    return machine.apply(
        make_entry(1, 1, 1, Kind.COMMANDS, payload, count=len(commands), stamp=at_ms << 16, format=format)
    )
