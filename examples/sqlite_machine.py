"""An earlier example, kept for the directories that it has written. For a new database, follow sql_engine.py.

A replicated machine that keeps its state in SQLite: accounts, and transfers that happen once, whatever crashes.

Each entry of the log is one transaction of the database, together with the log's position and the clients' sessions.
So a node that starts again takes from the log only what its database doesn't hold yet.

python examples/sqlite_machine.py
"""

import asyncio
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

from aegis_replication import (
    CommandFailed,
    IncompatibleVersion,
    InvalidCommand,
    LocalCluster,
    PerReplica,
    ReplicaInfo,
    StorageError,
)
from aegis_replication.log import Entry
from aegis_replication.state_machine.base import FAILED, INVALID, DurableCommandMachine, Failure


class Deposit(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=1):
    """Add to an account. Result: what is in it now."""

    account: str
    amount: int


class Transfer(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=2):
    """From one account to another. Result: what is left in the first."""

    source: str
    target: str
    amount: int


class Balance(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=1):
    """Ask what is in an account."""

    account: str


VERSION = 1  # of the tables and of the pieces of a snapshot: raise it when you change either
BALANCE_MAX = 2**63 - 1  # SQLite's largest integer

_QUERY = msgspec.msgpack.Decoder(Balance)
_PIECE = msgspec.msgpack.Decoder(int | tuple[str, int])  # the version, or an account

_SCHEMA = """
create table if not exists accounts (name text primary key, amount integer not null) without rowid;
create table if not exists sessions (name blob primary key, row blob not null) without rowid;
create table if not exists position (only integer primary key check (only = 1), term integer, log_index integer);
insert or ignore into position values (1, 0, 0);
"""


class Accounts(DurableCommandMachine):
    """Accounts in one SQLite file."""

    kind = "accounts"
    comparable_format = VERSION - 1  # nodes compare their states only if this is equal, because `freeze` depends on it

    def __init__(self, path: Path) -> None:
        self.handlers: Mapping[type, Callable[[Any], Any]] = {Deposit: self._deposit, Transfer: self._transfer}
        self._path = path
        self._db: sqlite3.Connection

    # --- the disk ---

    def open(self) -> tuple[int, int]:
        try:
            self._db = self._connect()
            self._require_known(self._db.execute("pragma user_version").fetchone()[0], str(self._path))
            self._db.executescript(f"begin; {_SCHEMA} pragma user_version = {VERSION}; commit;")
            term, index = self._db.execute("select term, log_index from position").fetchone()
        except sqlite3.Error as error:
            raise StorageError(f"{self._path}: {error}: move it away, and this node loads a snapshot") from None
        return term, index

    def _require_known(self, version: int, what: str) -> None:
        if version > VERSION:
            raise IncompatibleVersion(f"{what} has version {version}, and this code {VERSION}: run the newer code")

    def _connect(self) -> sqlite3.Connection:
        db = sqlite3.connect(self._path, isolation_level=None, check_same_thread=False)
        db.execute("pragma fullfsync = on")  # otherwise a flush on macOS stops at the drive's cache
        # With a write-ahead log a crash takes away the last transactions, whole ones; `sync` flushes it.
        db.execute("pragma journal_mode = wal")
        db.execute("pragma synchronous = normal")
        return db

    def sessions(self) -> Iterable[tuple[bytes, bytes]]:
        return self._db.execute("select name, row from sessions").fetchall()

    def begin(self, entry: Entry) -> None:
        self._db.execute("begin immediate")

    def commit(self, term: int, index: int, rows: Mapping[bytes, bytes | None]) -> None:
        self._keep(term, index, rows)
        self._db.execute("commit")

    def _keep(self, term: int, index: int, rows: Mapping[bytes, bytes | None]) -> None:
        kept = [(name, row) for name, row in rows.items() if row is not None]
        self._db.executemany("delete from sessions where name = ?", [(name,) for name in rows])
        self._db.executemany("insert into sessions values (?, ?)", kept)
        self._db.execute("update position set term = ?, log_index = ?", (term, index))

    def sync(self, term: int, index: int) -> None:
        self._db.execute("pragma synchronous = full")  # the next commit flushes the whole write-ahead log
        self._db.execute("begin immediate")
        # The position may be stored already, and SQLite doesn't flush a transaction that has changed nothing.
        self._db.execute("update position set log_index = -1")
        self.commit(term, index, {})
        self._db.execute("pragma synchronous = normal")

    def close(self) -> None:
        self._db.close()  # what has no commit is undone

    # --- copies of the state ---

    def freeze(self) -> Iterator[bytes]:
        reader = self._connect()  # a transaction of its own: it goes on seeing this moment
        reader.execute("begin")
        lines = reader.execute("select name, amount from accounts order by name")
        first = lines.fetchone()

        def pieces() -> Iterator[bytes]:
            try:
                yield b""
                if VERSION > 1:  # a snapshot that names no version has version 1
                    yield msgspec.msgpack.encode(VERSION)
                if first is not None:
                    yield msgspec.msgpack.encode(first)
                for line in lines:
                    yield msgspec.msgpack.encode(line)
            finally:
                reader.close()

        next(started := pieces())  # so that the reader is closed even if no piece is ever read
        return started

    def restore_at(self, pieces: Iterable[bytes], term: int, index: int, rows: Mapping[bytes, bytes | None]) -> None:
        self._db.execute("pragma synchronous = full")
        self._db.execute("begin immediate")
        try:
            self._db.execute("delete from accounts")
            self._db.execute("delete from sessions")
            self._db.executemany("insert into accounts values (?, ?)", self._accounts_in(pieces))
            self._keep(term, index, rows)
            self._db.execute("commit")
        except BaseException:
            self._db.execute("rollback")
            raise
        finally:
            self._db.execute("pragma synchronous = normal")

    def _accounts_in(self, pieces: Iterable[bytes]) -> Iterator[tuple[str, int]]:
        for piece in map(_PIECE.decode, pieces):
            if isinstance(piece, int):
                self._require_known(piece, "a snapshot")
            else:
                yield piece

    # --- what it does ---

    def check(self, command: Any) -> None:
        if not 0 < command.amount < 2**40:
            raise InvalidCommand(f"amount = {command.amount}: give 1 to {2**40 - 1}")

    def _amount(self, account: str) -> int:
        found = self._db.execute("select amount from accounts where name = ?", (account,)).fetchone()
        return 0 if found is None else int(found[0])

    def _set(self, account: str, amount: int) -> int:
        self._db.execute("insert or replace into accounts values (?, ?)", (account, amount))
        return amount

    def _deposit(self, command: Deposit) -> int | Failure:
        total = self._amount(command.account) + command.amount
        if total > BALANCE_MAX:  # SQLite would raise, which stops every node
            return Failure(FAILED, ("TooMuch", f"{command.account} is full"))
        return self._set(command.account, total)

    def _transfer(self, command: Transfer) -> int | Failure:
        left = self._amount(command.source) - command.amount
        if left < 0:  # before anything was changed
            return Failure(FAILED, ("TooLittle", f"{command.source} lacks {-left}"))
        if command.target != command.source and self._amount(command.target) + command.amount > BALANCE_MAX:
            return Failure(FAILED, ("TooMuch", f"{command.target} is full"))
        self._set(command.source, left)
        self._set(command.target, self._amount(command.target) + command.amount)
        return self._amount(command.source)

    def query(self, query: bytes) -> Any:
        try:
            return self._amount(_QUERY.decode(query).account)
        except msgspec.MsgspecError as error:
            return Failure(INVALID, f"not a query of accounts: {error}")


def accounts(replica: ReplicaInfo) -> Accounts:
    """Make the machine of one node, as in `aegis node start --state-machine sqlite_machine:accounts`."""
    return Accounts(replica.directory / "accounts.db")


async def main() -> None:
    async with LocalCluster(3, state_machine=PerReplica(accounts)) as cluster:
        db = cluster.client()
        print("ada has", await db.call(Deposit("ada", 100)))
        print("ada has", await db.call(Transfer("ada", "bob", 30)))
        try:
            await db.call(Transfer("ada", "bob", 300))
        except CommandFailed as error:
            print("refused:", error)

        for name in ("n1", "n2", "n3"):
            await cluster.kill(name)
        for name in ("n1", "n2", "n3"):
            await cluster.start(name)
        print("after a restart bob has", await db.query(Balance("bob")))


if __name__ == "__main__":
    asyncio.run(main())
