"""The storage engine of the runs that have one, in a plain and a transactional form. It has values and accounts.

A run without an engine may have the replicated class `Register`.
"""

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

import aegis_replication as aegis
from aegis_replication.errors import CommandFailed
from aegis_replication.storage_engine import (
    Command,
    Query,
    ShardKey,
    Splittable,
    StorageEngine,
    TransactionalEngine,
    handles,
)

AMOUNT_MAX = 90  # a handler refuses a larger credit
TYPO = "this version has a typo"  # the message of the error that some handlers of `recorded_engine` raise


class Statement(NamedTuple):
    """The state of an account."""

    balance: int
    counts: dict[int, int]  # how often each transfer was booked


class Put(Command[None], frozen=True, tag=1):
    key: ShardKey[str]
    value: bytes


class Get(Query[bytes | None], frozen=True, tag=2):
    key: ShardKey[str]


class Book(Command[None], frozen=True, tag=3):
    account: ShardKey[str]
    transfer: int
    amount: int


class Show(Command[Statement], frozen=True, tag=4):
    """Reads an account. It is a command, because a transaction takes no queries."""

    account: ShardKey[str]


class Registers(StorageEngine, Splittable):
    kind = "registers"

    def open(self, directory: Path) -> None:
        self.path = directory / "state"
        self.values, self.metadata = msgspec.msgpack.decode(self.path.read_bytes()) if self.path.exists() else ({}, {})

    @handles(Put)
    def put(self, command: Put) -> None:
        self.values[command.key] = command.value

    @handles(Get)
    def get(self, query: Get) -> bytes | None:
        return self.values.get(query.key)

    @handles(Book)
    def book(self, command: Book) -> None:
        if command.amount > AMOUNT_MAX:
            raise CommandFailed("TooMuch", "the amount is too large")
        balance, counts = self.show(Show(command.account))
        counts[command.transfer] = counts.get(command.transfer, 0) + 1
        self.values[command.account] = msgspec.msgpack.encode((balance + command.amount, counts))

    @handles(Show)
    def show(self, command: Show) -> Statement:
        stored = self.values.get(command.account)
        return msgspec.msgpack.decode(stored, type=Statement) if stored else Statement(0, {})

    @contextmanager
    def trial(self) -> Iterator[None]:
        values = dict(self.values)
        try:
            yield
        finally:
            self.values = values

    def encode(self) -> bytes:
        return msgspec.msgpack.encode((self.values, self.metadata))

    def checkpoint(self, directory: Path) -> Callable[[], object]:
        state = self.encode()
        return lambda: (directory / "state").write_bytes(state)

    def close(self) -> None:
        pass

    def digest(self) -> bytes:
        return msgspec.msgpack.encode(sorted(self.values.items()))

    def prune(self, after: Any) -> None:
        self.values = {key: value for key, value in self.values.items() if self.replica.owns(key)}

    def sizes(self) -> list[tuple[str, int]]:
        return [(key, len(value)) for key, value in self.values.items()]


class DurableRegisters(Registers, TransactionalEngine):
    """A crash undoes all its transactions since the last flush, which is the most that the contract allows."""

    def begin(self) -> None:
        pass

    def commit(self) -> None:
        pass

    def save_metadata(self, changes: Mapping[bytes, bytes | None]) -> None:
        self.metadata = {key: value for key, value in {**self.metadata, **changes}.items() if value is not None}

    def load_metadata(self) -> Mapping[bytes, bytes]:
        return self.metadata

    def flush(self) -> None:
        (temporary := self.path.with_suffix(".new")).write_bytes(self.encode())
        _sync(temporary)
        temporary.replace(self.path)
        _sync(self.path.parent)


class Register(aegis.StateMachine):
    number: int = 0

    @aegis.command
    def store(self, number: int) -> None:
        self.number = number

    @aegis.query
    def load(self) -> int:
        return self.number


def value_at(position: int) -> bytes:
    """Return the unique value that is written at a position of the record."""
    return b"value %06d" % position


def can_meet_typo(transfer: int) -> bool:
    """Return whether some versions of `recorded_engine` raise for the transfer with this number."""
    return transfer % 8 == 7


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)
