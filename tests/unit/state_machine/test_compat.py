"""Tests of the compatibility Command API: supported commands keep their meaning, and the others name a replacement."""

from typing import Any

import pytest

from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.errors import InvalidCommand, NotAnInteger
from aegis_replication.state_machine.commands import encode_query
from aegis_replication.state_machine.compat import Command, CommandResult, CommandType
from tests.support import variants


def do(machine: KeyValueMachine, command: Command) -> CommandResult:
    """Apply `command` as a node does, and return its CommandResult."""
    native = command.native()
    if not command.is_write:
        return CommandResult.of(command, machine.query(encode_query(native)))
    machine.check(native)
    return CommandResult.of(command, machine.handlers[type(native)](native))


@pytest.fixture
def machine() -> KeyValueMachine:
    return KeyValueMachine()


def test_set_get_and_delete_return_command_results(machine: KeyValueMachine) -> None:
    assert do(machine, Command.set("a", b"1")) == CommandResult(True)
    assert do(machine, Command.get("a")) == CommandResult(True, b"1")
    assert do(machine, Command.delete("a")) == CommandResult(True, b"1")
    assert do(machine, Command.delete("a")) == CommandResult(True)
    assert do(machine, Command.get("a")) == CommandResult(True)


def test_compare_and_swap_returns_true_or_false(machine: KeyValueMachine) -> None:
    assert do(machine, Command.compare_and_swap("a", None, b"1")).value == b"true"
    assert do(machine, Command.compare_and_swap("a", None, b"2")).value == b"false"
    assert do(machine, Command.compare_and_swap("a", "1", b"2")).value == b"true"
    assert do(machine, Command.compare_and_swap("a", "1", b"3")).value == b"false"
    assert do(machine, Command.get("a")).value == b"2"


def test_increment_starts_at_zero_and_returns_decimal_text(machine: KeyValueMachine) -> None:
    assert [do(machine, Command.increment("n")).value for _ in range(3)] == [b"1", b"2", b"3"]


def test_error_is_converted_to_failed_command_result() -> None:
    assert CommandResult.of(Command.increment("n"), NotAnInteger("n holds x")) == CommandResult(
        False, None, "n holds x"
    )


@pytest.mark.parametrize(
    "command",
    [Command.get("a"), Command.set("ä", b"\x00\xff"), Command.compare_and_swap("a", "1", b"2"), Command.increment("n")],
)
def test_command_round_trips_through_bytes(command: Command) -> None:
    assert Command.from_bytes(command.to_bytes()) == command


@pytest.mark.parametrize(
    "data",
    [b"", b"{}", b'{"command_type": "Set", "key": "a"}', b'{"command_type": "SqlExecute", "key": ""}'],
)
def test_from_bytes_rejects_malformed_data(data: bytes) -> None:
    with pytest.raises(InvalidCommand):
        Command.from_bytes(data)


@variants.quick("CommandType.GRAPH_CREATE_NODE")
@pytest.mark.parametrize("command_type", list(CommandType)[5:])
def test_unsupported_command_types_raise_invalid_command(command_type: CommandType) -> None:
    with pytest.raises(InvalidCommand, match=f"{command_type.value} is not supported: "):
        Command(command_type, "a", b"")


@variants.quick("_refuse4")
@pytest.mark.parametrize(
    "maker",
    [
        Command.sql,
        Command.document_insert,
        Command.document_update,
        Command.document_delete,
        Command.graph_create_node,
        Command.graph_create_edge,
        Command.tx_begin,
        Command.tx_commit,
        Command.tx_rollback,
    ],
)
def test_factories_of_unsupported_commands_raise_invalid_command(maker: Any) -> None:
    with pytest.raises(InvalidCommand, match="is not supported"):
        maker("anything", 1)
