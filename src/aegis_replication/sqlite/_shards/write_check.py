"""Runs the handler of a command, and refuses it unless a split would leave all that it has written right."""

import sqlite3
from collections.abc import Callable, Collection, Sequence
from datetime import datetime, timedelta
from functools import lru_cache, partial
from threading import get_ident
from typing import Any, Final

from aegis_replication._core.transactions.commands import NEEDS_ALL_SHARDS
from aegis_replication.errors import CommandFailed
from aegis_replication.sqlite._connection import running
from aegis_replication.sqlite._recording import RecordingConnection
from aegis_replication.sqlite._shards.declaration import Declaration
from aegis_replication.sqlite._shards.faults import BAD_SCHEMA, MISPLACED_ROW
from aegis_replication.sqlite._shards.generated_ids import OWN_STATEMENTS, REPEATING_ID, count_own_ids, turn_of
from aegis_replication.sqlite._shards.halves import Halves
from aegis_replication.sqlite._shards.migration import Migration
from aegis_replication.sqlite._shards.own_rows import OwnRows
from aegis_replication.sqlite._shards.schema import Schema
from aegis_replication.sqlite._shards.shared_tables import checksum, redefined_tables
from aegis_replication.sqlite._shards.table_uses import uses
from aegis_replication.sqlite._shards.written_rows import WrittenRows, given_id_refusal
from aegis_replication.sqlite._statements import parse
from aegis_replication.state_machine.base import Failure
from aegis_replication.storage_engine import StorageEngine

VARYING_ROW: Final = "VaryingRow"
"""The kind of CommandFailed for a command after which the shards would have different shared tables."""

_LATER: Final = timedelta(days=400, hours=1, minutes=1, seconds=1.001)  # changes each field of a date and time
_CHANGING_VERBS: Final = "create", "alter", "drop"
_STATEMENTS_KEPT: Final = 256


class WriteCheck:
    """The check of one writer.

    `settle` checks and stores the declaration after a migration, and `rewind` calls `restart`.
    """

    # Of the running command.
    _keys: list[bytes] | None
    _wants_own_ids: bool  # whether it has met a counter of ids in another shard's block
    _rows: WrittenRows
    _migration: Migration | None

    def __init__(
        self,
        engine: StorageEngine,
        db: RecordingConnection,
        own_rows: OwnRows,
        declaration: Declaration,
        halves: Halves,
        settle: Callable[[str, Collection[str]], Schema],
        rewind: Callable[[], None],
    ) -> None:
        self._engine, self._db, self._own_rows, self._declaration = engine, db, own_rows, declaration
        self._halves, self._settle, self._rewind = halves, settle, rewind
        self._others: Sequence[bytes] | None = None  # the checksums of other shards, within `agree`
        self._checksum = b""

    def learn(self, schema: Schema) -> None:
        """Take the writer's current tables."""
        self._schema, self._version = schema, self._schema_version()
        self._fault_of = lru_cache(_STATEMENTS_KEPT)(partial(_statement_fault, schema, is_migration=False))

    def _schema_version(self) -> int:
        """Return a number that each change of the schema raises."""
        return int(self._db.own("pragma schema_version")[0][0])

    def agree(self, others: Sequence[bytes], run: Callable[[], Any]) -> tuple[Any, bytes]:
        """Call `run`, whose command runs in all shards. Return its result, and its checksum of the shared tables."""
        self._others, self._checksum = others, b""
        try:
            return run(), self._checksum
        finally:
            self._others = None

    def run(self, command: object, keys: list[bytes] | None, handle: Callable[[], Any]) -> Any:
        """Return the result of `handle`, which runs a command's handler. `keys` is None if that has no ShardKey."""
        self._keys, self._wants_own_ids = keys, False
        self._watch()
        try:
            if keys is None and self._others is not None:
                return self._run_in_all_shards(command, handle, self._others)
            result, _, shared = self._run_checked(command, handle)
        finally:
            self._db.triggers.watcher = self._db.around_statement = None
        if shared:
            raise CommandFailed(
                NEEDS_ALL_SHARDS,
                f"{type(command).__name__} changes {min(shared)}, which every shard has: send it with call_all, and "
                "make the same change in each shard. A periodic command can write only local_tables and sharded ones",
            )
        return result

    def _watch(self) -> None:
        """Begin to watch a run of the handler."""
        db, replica = self._db, self._engine.replica
        self._rows = db.triggers.watcher = WrittenRows(
            replica, self._keys, turn_of(replica.shard, self._halves.recoveries)
        )
        self._migration = None
        if self._keys is None:
            self._migration = Migration(db, self._schema, self._declaration, self._rows)
            db.around_statement = self._migration.run_statement

    def restart(self, undo: Callable[[], None]) -> None:
        """Call `undo`, and forget what the handler has written."""
        self._db.triggers.watcher = self._db.around_statement = None
        undo()
        self._watch()
        if self._wants_own_ids:
            for table in self._schema.sharded:
                if table.counts_ids:
                    count_own_ids(self._db, table, self._rows.turn)

    def _run_checked(self, command: object, handle: Callable[[], Any]) -> tuple[Any, Schema, dict[str, int | None]]:
        """Return the result of `handle`, the tables after it, and the changed shared ones as `checksum` takes them."""
        result = handle()
        if self._rows.needs_own_ids:  # as after a split
            self._wants_own_ids = True
            self._rewind()
            result = handle()
        db, rows, schema, migration = self._db, self._rows, self._schema, self._migration
        if rows.needs_own_ids:
            raise CommandFailed(REPEATING_ID, f"{type(command).__name__} generates too many ids: divide its work")
        if db.has_changed_schema and self._schema_version() != self._version:
            if migration is None:
                problem = "has a key, so only one shard would get its new tables: send it without one, by call_all"
                raise CommandFailed(BAD_SCHEMA, f"{type(command).__name__} {problem}")
            return result, *self._check_migration(command, migration)
        rows.require_allowed(command, schema)
        if any(map(self._fault_of, db.tape.texts)):
            self._check_statements(command, schema, is_migration=False)
        if not rows.shared:
            return result, schema, {}
        return result, schema, dict.fromkeys(rows.shared, None if db.tape.has_undone_steps() else rows.shared_hash)

    def _check_migration(self, command: object, migration: Migration) -> tuple[Schema, dict[str, int | None]]:
        """Check a command that has changed the schema. Return the tables after it, and the changed shared ones."""
        self._db.around_statement, rows = None, self._rows
        after = self._settle(f"after {type(command).__name__}, the database", migration.new)
        rows.undeclared = frozenset()  # those are empty now, or were scanned
        rows.require_allowed(command, after)
        for name in sorted(migration.unproven & after.tables.keys()):
            if after.tables[name].counts_ids:
                raise given_id_refusal(command, name, after)
        self._check_statements(command, after, is_migration=True)
        written = {name for name in rows.shared if name in after.tables and after.tables[name].is_shared}
        return after, dict.fromkeys(written | redefined_tables(self._schema, after, migration.new))

    def _check_statements(self, command: object, schema: Schema, *, is_migration: bool) -> None:
        """Raise CommandFailed for a recorded statement whose harm no trigger could see."""
        for sql in self._db.tape.texts:
            if fault := _statement_fault(schema, sql, is_migration=is_migration):
                raise CommandFailed(fault[0], f"{type(command).__name__} {fault[1]}")

    # --- the shared tables ---

    def _run_in_all_shards(self, command: object, handle: Callable[[], Any], others: Sequence[bytes]) -> Any:
        """Run a command that may change shared tables. Raises CommandFailed unless every shard changes them alike."""
        imagined = self._imagine_other_shard(command, handle)
        result, schema, shared = self._run_checked(command, handle)
        if type(result) is Failure:  # it waits for a pruning
            return result
        self._checksum = checksum(self._db, schema, shared)
        name, tables = type(command).__name__, ", ".join(sorted(shared)) or "a shared table"
        cure = "send times, random values and what depends on other tables in the command's fields"
        if imagined == b"" and (schema is not self._schema or not shared):  # hidden rows can fail a sound rebuild
            imagined = None
        if imagined not in (None, self._checksum):
            raise CommandFailed(VARYING_ROW, f"{name} would write other rows into {tables} in each shard: {cure}")
        if any(each != self._checksum for each in others):
            raise CommandFailed(
                VARYING_ROW,
                f"after {name}, the shards would differ in {tables}: {cure}. If they differ already, delete all rows "
                "there, and insert them again",
            )
        return result

    def _imagine_other_shard(self, command: object, handle: Callable[[], Any]) -> bytes | None:
        """Run a command later and on empty sharded tables, so that one shard refuses what several would. Undo that.

        Return its checksum, which is empty if it has failed. Return None if a constraint has seen the hidden rows.
        """
        now = self._engine.now
        self._set_clock(now + _LATER)
        try:
            hidden = partial(self._own_rows.run_on_no_rows, self._schema, handle)
            found: bytes | None = checksum(self._db, *self._run_checked(command, hidden)[1:])
        except Exception as error:  # `rewind` raises a fault of this replica
            found = None if isinstance(error.__cause__ or error, sqlite3.IntegrityError) else b""
        finally:
            self._set_clock(now)
        self._rewind()
        return found

    def _set_clock(self, now: datetime) -> None:
        """Set the engine's time, which no running handler may."""
        db = running.pop(thread := get_ident())
        self._engine.now, running[thread] = now, db


def _statement_fault(schema: Schema, sql: str, *, is_migration: bool) -> tuple[str, str] | None:
    """Return the kind and the text of the refusal for a statement, if it needs one."""
    if sql in OWN_STATEMENTS or parse(sql).verb in _CHANGING_VERBS:
        return None
    if table := schema.replaced_table(sql):
        return MISPLACED_ROW, f"could replace another key's row of {table.name}: use ON CONFLICT DO UPDATE"
    verbs = {use.verb for use in uses(sql) if use.name == "sqlite_sequence" and not use.is_read}
    # SQLite reads a table's first row, so the one that a rebuild inserts can't lower a counter.
    if verbs - ({"insert"} if is_migration else set()) and any(table.counts_ids for table in schema.sharded):
        return REPEATING_ID, "writes sqlite_sequence, so the ids of two shards could meet: leave the counters to SQLite"
    return None
