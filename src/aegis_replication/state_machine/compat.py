"""The original crate's `Command` and `CommandResult`, for the key-value machine.

They are for code that comes from there. New code uses the classes of `commands`, which have versions, ranges and
batches.
"""

from enum import Enum
from typing import Any, NoReturn

import msgspec

from aegis_replication.errors import AegisError, InvalidCommand
from aegis_replication.state_machine import commands

EXPECTED = "expected"
"""The key of `metadata` that holds what a compare-and-swap expects. Without it, the key must have no value."""


class CommandType(Enum):
    """The original's kinds of commands. Only the first five are applied here. The others are refused."""

    GET = "Get"
    SET = "Set"
    DELETE = "Delete"
    COMPARE_AND_SWAP = "CompareAndSwap"
    INCREMENT = "Increment"
    SQL_EXECUTE = "SqlExecute"
    DOCUMENT_INSERT = "DocumentInsert"
    DOCUMENT_UPDATE = "DocumentUpdate"
    DOCUMENT_DELETE = "DocumentDelete"
    GRAPH_CREATE_NODE = "GraphCreateNode"
    GRAPH_DELETE_NODE = "GraphDeleteNode"
    GRAPH_CREATE_EDGE = "GraphCreateEdge"
    GRAPH_DELETE_EDGE = "GraphDeleteEdge"
    TRANSACTION_BEGIN = "TransactionBegin"
    TRANSACTION_COMMIT = "TransactionCommit"
    TRANSACTION_ROLLBACK = "TransactionRollback"
    CUSTOM = "Custom"


_SUPPORTED_COMMAND_TYPES = frozenset(list(CommandType)[:5])
_REPLACEMENT_ADVICE = {
    "Sql": "SQL is not supported: derive a StateMachine whose @command methods replace the statements",
    "Doc": "documents are not supported: store them as values under their ids (Command.set)",
    "Gra": "graphs are not supported: derive a StateMachine that keeps nodes and edges",
    "Tra": "a log command can't begin a transaction: use commands.Batch, which is atomic",
    "Cus": "derive a StateMachine: each @command method is a command of your own, with typed arguments",
}


def _refusing_constructor(command_type: CommandType, feature: str) -> staticmethod[..., NoReturn]:
    """Return the constructor of a kind of command that isn't offered. Its docstring names the missing `feature`."""

    def _refuse(*_: Any, **__: Any) -> NoReturn:
        _refuse_command_type(command_type)

    _refuse.__doc__ = f"Raise InvalidCommand: {feature} is not offered."
    return staticmethod(_refuse)


class Command(msgspec.Struct, frozen=True):
    """One command in the original's form. A kind that isn't offered raises InvalidCommand, which says what to use."""

    command_type: CommandType
    key: str
    value: bytes | None = None
    metadata: dict[str, str] = {}

    def __post_init__(self) -> None:
        if self.command_type not in _SUPPORTED_COMMAND_TYPES:
            _refuse_command_type(self.command_type)
        if self.command_type in (CommandType.SET, CommandType.COMPARE_AND_SWAP) and self.value is None:
            raise InvalidCommand(f"{self.command_type.value} of {self.key!r} needs a value")

    # --- constructors ---

    @classmethod
    def get(cls, key: str) -> Command:
        """Read `key`."""
        return cls(CommandType.GET, key)

    @classmethod
    def set(cls, key: str, value: bytes) -> Command:
        """Set `key` to `value`."""
        return cls(CommandType.SET, key, value)

    @classmethod
    def delete(cls, key: str) -> Command:
        """Remove `key`."""
        return cls(CommandType.DELETE, key)

    @classmethod
    def compare_and_swap(cls, key: str, expected: str | None, value: bytes) -> Command:
        """Set `key` if it holds `expected` (None: if it is absent)."""
        return cls(CommandType.COMPARE_AND_SWAP, key, value, {} if expected is None else {EXPECTED: expected})

    @classmethod
    def increment(cls, key: str) -> Command:
        """Add 1 to the decimal number in `key` (absent: 0)."""
        return cls(CommandType.INCREMENT, key)

    sql = _refusing_constructor(CommandType.SQL_EXECUTE, "SQL")
    document_insert = _refusing_constructor(CommandType.DOCUMENT_INSERT, "a document store")
    document_update = _refusing_constructor(CommandType.DOCUMENT_UPDATE, "a document store")
    document_delete = _refusing_constructor(CommandType.DOCUMENT_DELETE, "a document store")
    graph_create_node = _refusing_constructor(CommandType.GRAPH_CREATE_NODE, "a graph")
    graph_create_edge = _refusing_constructor(CommandType.GRAPH_CREATE_EDGE, "a graph")
    tx_begin = _refusing_constructor(CommandType.TRANSACTION_BEGIN, "a transaction over several commands")
    tx_commit = _refusing_constructor(CommandType.TRANSACTION_COMMIT, "a transaction over several commands")
    tx_rollback = _refusing_constructor(CommandType.TRANSACTION_ROLLBACK, "a transaction over several commands")

    # --- for the key-value machine ---

    @property
    def is_write(self) -> bool:
        """Whether the command is anything but a get."""
        return self.command_type is not CommandType.GET

    def native(self) -> Any:
        """Return the command of the key-value machine that does this, or the query for a get."""
        key = self.key.encode()
        match self.command_type:
            case CommandType.GET:
                return commands.Get(key)
            case CommandType.SET:
                return commands.Put(key, self.value or b"")
            case CommandType.DELETE:
                return commands.Take(key)
            case CommandType.INCREMENT:
                return commands.Increment(key)
        if EXPECTED in self.metadata:
            return commands.CompareAndSet(key, self.value, expect=self.metadata[EXPECTED].encode())
        return commands.CompareAndSet(key, self.value, expect_version=0)

    def to_bytes(self) -> bytes:
        """Return the command as JSON. The value is base64, not an array of numbers as in the original."""
        return msgspec.json.encode(self)

    @classmethod
    def from_bytes(cls, data: bytes) -> Command:
        """Return the command that `to_bytes` wrote. Raises InvalidCommand for other bytes."""
        try:
            return msgspec.json.decode(data, type=cls)
        except (msgspec.MsgspecError, ValueError) as error:
            raise InvalidCommand(f"not a command: {error}") from None


class CommandResult(msgspec.Struct, frozen=True):
    """A command's outcome in the original's form. It lacks `applied_index`: replies hold no positions in the log."""

    success: bool
    value: bytes | None = None
    error: str | None = None

    @classmethod
    def of(cls, command: Command, result: Any) -> CommandResult:
        """Build a result from the machine's answer to `command.native()`, or from its error."""
        if isinstance(result, AegisError):
            return cls(False, error=str(result))
        match command.command_type:
            case CommandType.GET | CommandType.DELETE:
                return cls(True, result[0] if isinstance(result, tuple) else getattr(result, "value", None))
            case CommandType.COMPARE_AND_SWAP:
                return cls(True, b"true" if result.succeeded else b"false")
            case CommandType.INCREMENT:
                return cls(True, b"%d" % result)
        return cls(True)


def _refuse_command_type(command_type: CommandType) -> NoReturn:
    """Raise InvalidCommand, which says what to use in place of this kind of command."""
    raise InvalidCommand(f"{command_type.value} is not supported: {_REPLACEMENT_ADVICE[command_type.value[:3]]}")
