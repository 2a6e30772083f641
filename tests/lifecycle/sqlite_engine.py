"""The storage engine of `engines`, built on `SQLiteEngine`, with and without its declaration. It also has invoices."""

import sqlite3
from pathlib import Path

from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import Command, Query, ShardKey, handles
from tests.lifecycle.engines import AMOUNT_MAX, Book, Get, Put, Show, Statement
from tests.lifecycle.processes import CURRENT, now

INVOICE_TABLES = """
    create table prices (version integer primary key);
    create table invoices (id integer primary key autoincrement, tenant text, number int);
    create index by_tenant on invoices (tenant);
"""
SHARD_BY = {"registers": "key", "entries": "key", "invoices": "tenant", "prices": None}


class AddPrice(Command[None], frozen=True, tag=5):
    version: int


class Prices(Query[list[int]], frozen=True, tag=6):
    pass


class Bill(Command[int], frozen=True, tag=7):
    """Stores an invoice, and returns its generated id. One for an `other` tenant breaks a rule."""

    tenant: ShardKey[str]
    number: int
    other: str = ""


class Invoices(Query[list[tuple[int, int]]], frozen=True, tag=8):
    """Returns the id and the number of each of a tenant's invoices."""

    tenant: ShardKey[str]


class AllInvoices(Query[list[tuple[int, int]]], frozen=True, tag=9):
    pass


class KeepStrayRow(Command[None], frozen=True, tag=10):
    """Stores or deletes a row without a key, which breaks a rule."""

    is_kept: bool


class UndeclaredRegisters(SQLiteEngine):
    """An engine that reports its flushes to the disk, which can't observe those of SQLite's native code."""

    kind = "registers"
    schema = f"""
        create table registers (key text primary key, value);
        create table entries (key text, transfer int, amount int check (amount <= {AMOUNT_MAX}));
        {INVOICE_TABLES}
    """

    @handles(Put)
    def put(self, command: Put) -> None:
        upsert = "insert into registers values (?, ?) on conflict do update set value = excluded.value"
        self.db.execute(upsert, [command.key, command.value])

    @handles(Get)
    def get(self, query: Get) -> bytes | None:
        return self.db.execute("select max(value) from registers where key = ?", [query.key]).fetchone()[0]

    @handles(Book)
    def book(self, command: Book) -> None:
        add = "insert into registers values (?, ?) on conflict do update set value = value + excluded.value"
        self.db.execute(add, [command.account, command.amount])
        self.db.execute("insert into entries values (?, ?, ?)", [command.account, command.transfer, command.amount])

    @handles(Show)
    def show(self, command: Show) -> Statement:
        [(balance,)] = self.db.execute("select max(value) from registers where key = ?", [command.account])
        counts = self.db.execute("select transfer, count(*) from entries where key = ? group by 1", [command.account])
        return Statement(balance or 0, dict(counts))

    @handles(AddPrice)
    def add_price(self, command: AddPrice) -> None:
        self.db.execute("insert into prices values (?)", [command.version])

    @handles(Prices)
    def prices(self, _: Prices) -> list[int]:
        return [version for (version,) in self.db.execute("select version from prices order by 1")]

    @handles(Bill)
    def bill(self, command: Bill) -> int:
        add = "insert into invoices (tenant, number) values (?, ?) returning id"
        return self.db.execute(add, [command.other or command.tenant, command.number]).fetchone()[0]

    @handles(Invoices)
    def invoices(self, query: Invoices) -> list[tuple[int, int]]:
        return self.db.execute("select id, number from invoices where tenant = ?", [query.tenant]).fetchall()

    @handles(AllInvoices)
    def all_invoices(self, _: AllInvoices) -> list[tuple[int, int]]:
        return self.db.execute("select id, number from invoices").fetchall()

    @handles(KeepStrayRow)
    def keep_stray_row(self, command: KeepStrayRow) -> None:
        self.db.execute("delete from registers where key is null")
        if command.is_kept:
            self.db.execute("insert into registers (key) values (null)")

    def open(self, directory: Path) -> None:
        self._directory = directory
        super().open(directory)
        self._report_flush()

    def commit(self) -> None:
        if any(now() < disk.full_until for disk in CURRENT.get().disks):
            (error := sqlite3.OperationalError("database or disk is full")).sqlite_errorcode = sqlite3.SQLITE_FULL
            raise error
        super().commit()

    def flush(self) -> None:
        CURRENT.get().tell("flush")
        super().flush()
        self._report_flush()

    def close(self) -> None:
        super().close()
        self._report_flush()

    def _report_flush(self) -> None:
        process = CURRENT.get()
        for disk in () if process.is_dead else process.disks:
            for path in [*self._directory.iterdir(), self._directory]:
                disk.on_flushed(path.stat().st_ino)


class SQLiteRegisters(UndeclaredRegisters):
    shard_by = SHARD_BY
