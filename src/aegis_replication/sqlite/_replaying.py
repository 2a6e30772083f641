"""The half of the writer's connection that replays recordings, and verifies their checksums where that is needed.

The same build of SQLite makes the same rows from the same state. Its replay is therefore *muted*: the statements are
compiled with the triggers, so that their plans are the leader's, but without the triggers' bodies.
"""

import platform
import re
import sqlite3
from collections.abc import Callable, Iterable
from functools import cache, partial
from typing import Any, Final

from xxhash import xxh3_64_intdigest

from aegis_replication._base.divergence import Diverged
from aegis_replication.sqlite._connection import (
    ERRORS_OF_ALL_REPLICAS,
    MARK,
    GuardedConnection,
    is_in_transaction,
    read_plainly,
)
from aegis_replication.sqlite._row_triggers import TRIGGER_PREFIX, RowTriggers
from aegis_replication.sqlite._shards import declaration
from aegis_replication.sqlite._statements import has_plain_adapters, parse, without_values
from aegis_replication.sqlite._tape import ENTER, SUM_MASK, UNDO, Step, read_recording, read_steps, without_savepoints
from aegis_replication.sqlite._wal_guard import guard_wal

DEFINING_VERBS: Final = frozenset(("create", "alter"))
"""The statements after which a table may need new triggers. A dropped table takes its own along."""

EDIT_SCHEMA: Final = "update sqlite_schema set sql = ? where type = ? and name = ?"
"""The step that replaces the text of a table. As a handler's statement, SQLite refuses it."""

_MUTED: Final = f"{MARK}/* muted */ "  # so that the cache keeps such statements apart
_QUOTED: Final = re.compile(r"""["'].*["']""", re.DOTALL)
_FEATURES: Final = """select cast(compile_options as blob) from pragma_compile_options
    union select cast(printf('%s %d %d', name, narg, builtin) as blob) from pragma_function_list order by 1"""

_execute, _execute_many = sqlite3.Cursor.execute, sqlite3.Cursor.executemany


class ReplayingConnection(GuardedConnection):
    """A GuardedConnection that can replay recordings."""

    __slots__ = "_build", "_has_foreign_code", "_mark", "has_replayed", "needs_wal_guard", "triggers"

    def __init__(self, *arguments: Any) -> None:
        self.triggers = RowTriggers(self)
        self.needs_wal_guard = False  # whether the transaction is to be committed, and hasn't had `guard_wal`
        self.has_replayed = False  # in this transaction
        self._mark = MARK  # of the statements that are being replayed
        self._has_foreign_code = has_plain_adapters()  # whether any write may run code that no fingerprint covers
        super().__init__(*arguments)
        assert self._calendar, "only the writer replays"
        source = self._calendar.execute("select sqlite_source_id()").fetchall()
        self._build = xxh3_64_intdigest(repr((source, self.own(_FEATURES), _platform())).encode())

    def _replace_functions(self, clock: Any) -> None:
        """Also create the functions that the triggers call."""
        super()._replace_functions(clock)
        self.create_function("aegis_row", -1, self.triggers.on_row)
        self.create_function("aegis_placed_row", -1, self.triggers.on_placed_row)
        self.create_function("aegis_tried_row", 2, self.triggers.on_tried_row)
        self.create_function("aegis_given_id", 2, self.triggers.on_given_id)

    def create_collation(self, *arguments: Any) -> None:
        """Create a collation. All replicas then verify all recordings."""
        self._has_foreign_code = True
        super().create_collation(*arguments)

    if hasattr(sqlite3.Connection, "load_extension"):

        def enable_load_extension(self, enable: bool, /) -> None:
            """Allow extensions, without which none can be loaded. All replicas then verify all recordings."""
            self._has_foreign_code |= bool(enable)
            super().enable_load_extension(enable)

        def load_extension(self, *arguments: Any, **options: Any) -> None:
            """Load an extension."""
            self._has_foreign_code = True
            super().load_extension(*arguments, **options)

    def _authorize(self, action: int, first: Any, second: Any, schema: Any, trigger: Any) -> int:
        """Leave the triggers' bodies out of a muted statement, and let a dropped table take its triggers along."""
        if action == sqlite3.SQLITE_SELECT and self._mark is _MUTED and (trigger or "").startswith(TRIGGER_PREFIX):
            return sqlite3.SQLITE_IGNORE
        if action == sqlite3.SQLITE_DROP_TEMP_TRIGGER and self._dropped:
            return sqlite3.SQLITE_OK
        return super()._authorize(action, first, second, schema, trigger)

    def expect_undo(self) -> None:
        """Prepare for changes that a savepoint or a failing statement may undo, in a transaction that continues."""
        if self.needs_wal_guard:
            self.needs_wal_guard = False
            guard_wal(self, has_written=self.has_replayed)

    def undo(self, savepoint: str) -> None:
        """Roll back to a savepoint."""
        super().undo(savepoint)
        if savepoint != "aegis_block":  # which begins after any switch
            self.triggers.doubt(has_ended=False)

    def _define(self, run: Callable[..., Any], cursor: sqlite3.Cursor, sql: str, values: Any) -> Any:
        """Run a statement with one of DEFINING_VERBS, and keep the triggers in step with the tables."""
        if not self.triggers.are_on:
            return run(cursor, sql, values)
        creates = parse(sql).verb == "create"
        if not creates:  # the triggers would prevent dropping a column, and miss a new one
            self.has_changed_schema = True
            self.triggers.drop(sql)
        try:
            return run(cursor, sql, values)
        finally:
            if is_in_transaction(self):
                self.triggers.create_missing(counts_rows=creates and self._mark is not _MUTED)

    def _edit_schema(self, edits: Iterable[Any]) -> None:
        """Run EDIT_SCHEMA with each of these values. Other connections notice only the next change of a table."""
        self.own("pragma writable_schema = on")
        try:
            for values in edits:
                self.own(EDIT_SCHEMA, *values)
        finally:
            self.own("pragma writable_schema = reset")  # this also reloads the schema

    def _store_declaration(self, rows: list[Any]) -> None:
        """Run the step `declaration.STORE`. The triggers follow it."""
        self.has_changed_schema = True
        for table in declaration.store(partial(read_plainly, self), rows):
            self.triggers.drop(table)
        if self.triggers.are_on:
            self.triggers.create_missing()

    def _mark_declaration(self, is_unchecked: bool) -> None:
        """Run the step `declaration.SET_MARK`."""
        self.has_changed_schema = True
        declaration.set_mark(self.own, is_unchecked)

    # --- replaying ---

    def replay(self, changes: bytes) -> None:
        """Run recorded steps. Raises Diverged if they have another outcome than on the leader."""
        header, handlers = read_recording(changes)
        if not any(handlers):
            return
        triggers = self.triggers
        texts: list[str] = []
        if triggers.are_on is not (header is not None):  # spares a call
            triggers.switch(on=header is not None)
        triggers.total = 0
        verifies = header is not None and (header.must_verify or header.build != self._build or self._has_foreign_code)
        # A trigger's body can make a virtual table write its buffer.
        self._mark = MARK if verifies or header is None or triggers.has_virtual_tables else _MUTED
        try:
            for recorded in filter(None, handlers):
                steps, bare_steps = [*read_steps(recorded, texts)], None
                if header is not None and not triggers.has_virtual_tables:  # those write their buffers at savepoints
                    bare_steps = without_savepoints(steps)
                if bare_steps is None and _may_undo(steps):
                    self.expect_undo()
                self._is_bare, self.has_replayed = bare_steps is not None, True
                GuardedConnection.serve(self, self._replay_steps, steps if bare_steps is None else bare_steps)
        finally:
            self._mark, self._is_bare = MARK, False
        if header is not None and verifies and triggers.total & SUM_MASK != header.total:
            where = "; ".join(map(without_values, texts))
            raise Diverged(f"the leader's statements write other rows here: {where:.200}")

    def _replay_steps(self, steps: Iterable[Step]) -> None:
        """Run the steps of one handler."""
        cursor = sqlite3.Cursor(self)
        try:
            for step in steps:
                if type(step) is tuple:
                    self._replay_statement(cursor, *step)
                elif step == ENTER:
                    self._begin_block()
                else:
                    self._end_block(is_failed=step == UNDO)
        except BaseException as error:
            self.fault = error  # otherwise a transaction that it has ended would be blamed on a conflict
            raise
        finally:
            cursor.close()

    def _replay_statement(self, cursor: sqlite3.Cursor, sql: str, rows: list[Any], leaders_code: int) -> None:
        """Run a recorded statement, which must end as on the leader. The message omits values, which may be secret."""
        self._sql, self._dropped, code, outcome = sql, "", 0, "has failed there, but succeeds here"
        mark = self._mark
        if leaders_code:  # a trigger's body can be why SQLite undoes the rows that a statement wrote before it failed
            self._mark = MARK
            self.expect_undo()
        try:
            if self.has_changed_schema:
                self._prepare_rollback(sql)
            if sql == EDIT_SCHEMA:
                self._edit_schema(rows)
            elif sql == declaration.STORE:
                self._store_declaration(rows[0])
            elif sql == declaration.SET_MARK:
                self._mark_declaration(bool(rows[-1][0]))
            elif len(rows) > 1:
                _execute_many(cursor, self._mark + sql, rows)
            elif not self._is_bare and parse(sql).verb in DEFINING_VERBS:
                self._define(partial(_execute_marked, self._mark), cursor, sql, rows[0])
            elif _execute(cursor, self._mark + sql, rows[0]).description:  # its first step makes all changes
                if leaders_code:  # see CHECKS_KEYS_LATE
                    cursor.fetchall()
                _execute(cursor, MARK)  # unread rows of RETURNING would prevent the next savepoint
        except sqlite3.Error as error:
            self._forget_failed_change()
            code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR) & 0xFF
            if code not in ERRORS_OF_ALL_REPLICAS:
                self._report(error)
                if code != sqlite3.SQLITE_CORRUPT:  # which the leader hasn't met, so its state is the better one
                    raise
            outcome = f"fails here ({_QUOTED.sub('?', str(error))})"
        self._mark = mark
        # An empty statement can raise the error of the one before it.
        if code != leaders_code and parse(sql).verb:
            raise Diverged(f"a statement from the leader {outcome}: {without_values(sql):.200}")
        if code and not is_in_transaction(self):
            raise Diverged(f"a statement from the leader ends the transaction here: {without_values(sql):.200}")


def _may_undo(steps: list[Step]) -> bool:
    """Return whether a step may roll back changes. A session of SQLAlchemy that has only read rolls back none."""
    previous = ""
    for step in steps:
        sql, _, code = step if type(step) is tuple else ("", None, step == UNDO)
        if code or (parse(sql).verb == "rollback" and sql.replace("rollback to", "savepoint").strip(";") != previous):
            return True
        previous = sql
    return False


def _execute_marked(mark: str, cursor: sqlite3.Cursor, sql: str, values: Any) -> None:
    """Run a statement with a mark."""
    _execute(cursor, mark + sql, values)


@cache
def _platform() -> tuple[str, ...]:
    """Return the system, the processor and the C library, on which SQLite's mathematics depends."""
    return platform.system(), platform.machine(), *platform.libc_ver()
