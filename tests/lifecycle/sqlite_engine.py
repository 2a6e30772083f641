"""The storage engine of `engines`, built on `SQLiteEngine`."""

from pathlib import Path

from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import Splittable, handles
from tests.lifecycle.engines import AMOUNT_MAX, Book, Get, Put, Show, Statement
from tests.lifecycle.processes import CURRENT


class SQLiteRegisters(SQLiteEngine, Splittable):
    """An engine that reports its flushes to the disk, which can't observe those of SQLite's native code."""

    kind = "registers"
    schema = f"""
        create table registers (key text primary key, value);
        create table entries (key text, transfer int, amount int check (amount <= {AMOUNT_MAX}));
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

    def prune(self, after: str | None) -> str | None:
        """Visit one key in each call, so that the pruning takes several entries."""
        [(key,)] = self.db.execute("select min(key) from registers where key > ?", [after or ""])
        if key and not self.replica.owns(key):
            self.db.execute("delete from registers where key = ?", [key])
            self.db.execute("delete from entries where key = ?", [key])
        return key

    def sizes(self) -> list[tuple[str, int]]:
        return self.db.execute("select key, 10 from registers").fetchall()

    def open(self, directory: Path) -> None:
        self._directory = directory
        super().open(directory)
        self._report_flush()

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
