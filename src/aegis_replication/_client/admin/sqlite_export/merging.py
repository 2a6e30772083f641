"""Makes one ordinary SQLite file of the files of all shards.

A *shared* table is kept once. Of any other table, all rows are kept, and a repeated key refuses the export. Without a
stored declaration, a table is taken for shared if every shard has the same rows.

Both halves of a split keep a local table, and nothing records which rows it had then. So a row counts once if shards of
one *family*, which stem from one founding shard, have it under the same row id. Each of them could also have written it
since. If its values recur under another row id, the table does get equal rows, and so the export is refused.
"""

import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final, NamedTuple

from xxhash import xxh3_128_intdigest

from aegis_replication._base.sql_tokens import bare, lower, lower_texts
from aegis_replication._base.sqlite_files import (
    DECLARATION_TABLE,
    SCHEMA_ORDER,
    OnStep,
    error_code,
    quoted,
    reporting,
    sort_schema,
)
from aegis_replication.errors import InvalidArgument

_DEFINITIONS: Final = (
    "select type, name, sql from sqlite_schema union select 'pragma', 'user_version', * from pragma_user_version"
)
_TABLES: Final = """select name, t.type, wr, iif(t.type = 'virtual', sql, '')
    from pragma_table_list as t join sqlite_schema as s using (name)
    where schema = 'main' and s.type = 'table' and name not glob 'sqlite_*'"""
_ROWID_COLUMN: Final = """select name from pragma_table_info(?1)
    where pk and not exists (select 1 from pragma_index_list(?1) where origin = 'pk')"""
_OWN_STATISTICS: Final = """select 1 from sqlite_schema
    where name = ? and sql glob '*[''"](id INTEGER PRIMARY KEY, value BLOB)'"""
_MERGE_SEQUENCES: Final = """
    insert into main.sqlite_sequence select * from other.sqlite_sequence
        where name not in (select name from main.sqlite_sequence);
    update main.sqlite_sequence as own
        set seq = max(seq, ifnull((select seq from other.sqlite_sequence where name = own.name), 0))
"""
_FTS5_OPTIONS: Final = "content", "columnsize"  # FTS5 takes an abbreviation for the first option that begins with it
_REVISION_TABLE: Final = b"alembic_version"  # local, because each shard upgrades by itself
_CACHE_KIB: Final = 16 * 1024  # each added row may change another page of an index
_UNREADABLE: Final = sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CONSTRAINT


class _Table(NamedTuple):
    """A table whose rows are merged."""

    name: str
    columns: list[str]  # that an insert takes, quoted
    rowid: str  # the name of a row id that is no column, and that may change; "" if there is none
    id_column: str  # the one of `columns` that is the row id; "" if there is none
    is_local: bool = False

    @property
    def row(self) -> str:
        """The result columns with which two shards' rows are compared."""
        return ", ".join(f"{each} collate binary as {each}" for each in (self.rowid, *self.columns) if each)

    def rows_of(self, family: int) -> str:
        """Return the name of the temporary table with a family's rows so far. In the file, their row ids may change."""
        return f"temp.{quoted(f'aegis_{family}_{self.name}')}"


class Merged(NamedTuple):
    """The tables with rows that several shards had, and that the file has once."""

    shared: list[str]
    inherited: list[str]


def merge(files: Mapping[int, Path], families: Sequence[Sequence[int]], on_step: OnStep) -> Merged:
    """Turn the first file into the export, and delete the others. Each of `families` has the shards of one founder.

    Raises InvalidArgument if the shards can't be merged.
    """
    first, *others = files
    kinds = _declared_kinds(files[first])
    for file in files.values():
        _drop_own_tables(file)
    if not others:
        return Merged([], [])
    family_of = {shard: number for number, shards in enumerate(families) for shard in shards}
    with closing(_connect(files[first])) as db:
        db.execute(f"pragma cache_size = -{_CACHE_KIB}")
        _require_same_tables(db, files)
        tables, indexes = _find_tables(db)
        shared, divided = [], []
        for done, table in enumerate(tables):
            count, kind = None, kinds.get(lower(table.name).encode())
            if kind in (None, "shared"):
                with _refusing(f"table {table.name}"):
                    count = _count_if_shared(table, files, partial(on_step, "comparing, tables", done, len(tables)))
            if count is None and kind == "shared":
                raise _refusal(f"the shared table {table.name} differs between them")
            if count is None:
                divided.append(table._replace(is_local=kind == "local"))
            elif count:
                shared.append(table.name)
        on_step("comparing, tables", len(tables), len(tables))
        total, local = len(others) * len(divided), [each for each in divided if each.is_local]
        for table, family in product(local, range(len(families))):
            first_rows = f"select {table.row} from main.{quoted(table.name)} where {int(first in families[family])}"
            with _refusing(f"table {table.name}"), reporting(db, partial(on_step, "merging, tables", 0, total)):
                db.execute(f"create table {table.rows_of(family)} as {first_rows}")
        with _without_triggers(db):
            for place, shard in enumerate(others):
                db.execute("attach ? as other", [str(files[shard])])
                for done, table in enumerate(divided, place * len(divided)):
                    (report := partial(on_step, "merging, tables", done, total))()
                    with _refusing(f"table {table.name} of shard {shard}"), reporting(db, report):
                        _add_rows(db, table, family_of.get(shard) if table.is_local else None)
                if ("table", "sqlite_sequence") in db.execute(SCHEMA_ORDER).fetchall():
                    db.executescript(_MERGE_SEQUENCES)
                db.execute("detach other")
                files[shard].unlink()
        with reporting(db, partial(on_step, "merging, tables", total, total)):
            inherited = [each.name for each in local if _count_inherited(db, each, families)]
        for name in indexes:
            with _refusing(f"table {name}"), reporting(db, partial(on_step, "merging, tables", total, total)):
                db.execute(f"insert into {quoted(name)} ({quoted(name)}) values ('rebuild')")
        on_step("merging, tables", total, total)
    return Merged(shared, inherited)


def _connect(file: Path) -> sqlite3.Connection:
    """Open a draft. Its rows have passed their checks, which may call functions of the engine."""
    db = sqlite3.connect(file, isolation_level=None)
    for setting in "synchronous = off", "journal_mode = off", "foreign_keys = off", "ignore_check_constraints = on":
        db.execute(f"pragma {setting}").fetchall()
    return db


def _declared_kinds(file: Path) -> dict[bytes, str]:
    """Return the kind of each table in the stored declaration, by its name in lower case."""
    with closing(sqlite3.connect(file)) as db:
        if ("table", DECLARATION_TABLE) not in db.execute(SCHEMA_ORDER).fetchall():
            return {}
        kinds = dict(db.execute(f"select cast(name as blob), kind from {DECLARATION_TABLE}"))
    return kinds | {_REVISION_TABLE: "shared"} if kinds.get(_REVISION_TABLE) == "local" else kinds


def _drop_own_tables(file: Path) -> None:
    """Erase the node's tables, and give the file the application id that it had before its restore."""
    with closing(_connect(file)) as db:
        [(_, *former_id)] = db.execute("select * from aegis_schema")
        db.executescript(f"""
            pragma secure_delete = on; drop table aegis_metadata; drop table aegis_schema;
            drop table if exists {DECLARATION_TABLE};
            pragma application_id = {int(*former_id)}
        """)


def _refusal(reason: str, *, remedy: str = "Export") -> InvalidArgument:
    """Return the error for shards that can't be merged. `remedy` begins the sentence about single shards."""
    return InvalidArgument(
        f"the shards can't become one file, so nothing was written: {reason}. {remedy} each shard by itself, with "
        "--shard (shard= in Python)"
    )


@contextmanager
def _refusing(where: str) -> Iterator[None]:
    """Refuse the export if a statement of the block repeats a key, or needs a function or collation of the engine."""
    try:
        yield
    except sqlite3.Error as error:
        if error_code(error) not in _UNREADABLE:
            raise
        is_repeated = error_code(error) == sqlite3.SQLITE_CONSTRAINT
        raise _refusal(
            f"{where} {'repeats a key of another shard' if is_repeated else 'needs the engine'} ({error})"
        ) from None


def _require_same_tables(db: sqlite3.Connection, files: Mapping[int, Path]) -> None:
    """Raise InvalidArgument unless all shards have the definitions of the first, which `db` has open."""
    expected = {*db.execute(_DEFINITIONS)}
    for shard, file in files.items():
        with closing(sqlite3.connect(file)) as other:
            for kind, name, _ in sorted(expected ^ {*other.execute(_DEFINITIONS)}, key=str):
                difference = f"shards {next(iter(files))} and {shard} differ in the {kind} {name}"
                raise _refusal(difference, remedy="Finish the change of the tables with call_all, or export")


def _find_tables(db: sqlite3.Connection) -> tuple[list[_Table], list[str]]:
    """Return the tables that hold rows, and the full-text indexes on other tables. Raises InvalidArgument."""
    tables, indexes = [], []
    listed = [
        (name, kind, lacks_rowid, *_module_of(sql)) for name, kind, lacks_rowid, sql in sorted(db.execute(_TABLES))
    ]
    false_shadows = {
        lower(each) for name, *_, module, options in listed for each in _unused_shadows(db, name, module, options)
    }
    for name, kind, lacks_rowid, module, options in listed:
        if kind == "shadow" and lower(name) not in false_shadows:
            continue
        if module in ("fts5vocab", "fts4aux", "fts3tokenize", "dbstat"):
            continue  # it only shows other tables
        if module.startswith("fts") and "content" in options:
            if not options["content"]:
                raise _refusal(f"the full-text table {name} doesn't store its text")
            indexes.append(name)
            continue
        with _refusing(f"table {name}"):
            found = db.execute("select name, hidden from pragma_table_xinfo(?)", [name]).fetchall()
        columns, taken = [quoted(each) for each, hidden in found if not hidden], {lower(each) for each, _ in found}
        rowid = next((each for each in ("_rowid_", "rowid", "oid") if each not in taken), "")
        id_column = ""
        if module.startswith("fts"):  # its row ids often refer to another table, so they count as a key
            columns, id_column, rowid = [rowid, *columns], rowid, ""
            if "languageid" in options:  # a hidden column
                columns.append(quoted(options["languageid"]))
        elif module or lacks_rowid:
            rowid = ""
        elif aliases := db.execute(_ROWID_COLUMN, [name]).fetchall():
            id_column, rowid = quoted(aliases[0][0]), ""
        tables.append(_Table(name, columns, rowid, id_column))
    return tables, indexes


def _module_of(sql: str) -> tuple[str, dict[str, str]]:
    """Return the module and the options in a virtual table's definition, without their quotes; none for ""."""
    if not (words := lower_texts(sql)):
        return "", {}
    module, *arguments = words[words.index("using") + 1 :]
    module, options = bare(module), dict[str, str]()
    if module == "fts3":  # which takes options for columns
        return module, options
    for before, name, sign, value in zip(*(arguments[skipped:] for skipped in range(4)), strict=False):
        if before in ("(", ",") and sign == "=":
            spelled_out = (each for each in _FTS5_OPTIONS if module == "fts5" and each.startswith(name))
            options[next(spelled_out, name)] = "" if value in (",", ")") else bare(value)
    return module, options


def _unused_shadows(db: sqlite3.Connection, name: str, module: str, options: dict[str, str]) -> Iterator[str]:
    """Yield the names that a virtual table reserves, but doesn't use. SQLite tells a shadow table by its name alone."""
    if "content" in options:
        yield f"{name}_content"
    if module == "fts3" or options.get("matchinfo") == "fts3" or options.get("columnsize") == "0":
        yield f"{name}_docsize"
    if module == "fts3" and not db.execute(_OWN_STATISTICS, [f"{name}_stat"]).fetchall():  # `automerge` creates it
        yield f"{name}_stat"


def _count_if_shared(table: _Table, files: Mapping[int, Path], report: Callable[[], None]) -> int | None:
    """Return the number of a table's rows if every shard has the same ones, in any order; otherwise None."""

    def count(db: sqlite3.Connection) -> int:
        """Return the number of rows."""
        return int(db.execute(f"select count(*) from {quoted(table.name)}").fetchone()[0])

    def checksum(db: sqlite3.Connection) -> int:
        """Return the sum of the rows' hashes. SQL would take 1 for 1.0, and follow collations."""
        db.text_factory = bytearray
        rows = db.execute(f"select {', '.join(table.columns)} from {quoted(table.name)}")
        return sum(xxh3_128_intdigest(repr(row).encode()) for row in rows)

    results = []
    for measure in count, checksum:
        for place, file in enumerate(files.values()):
            report()
            with closing(sqlite3.connect(file)) as db, reporting(db, report):
                result = measure(db)
            if not place:
                results.append(result)
            elif result != results[-1]:
                return None
    return results[0]


@contextmanager
def _without_triggers(db: sqlite3.Connection) -> Iterator[None]:
    """Drop the triggers during the block, because the shards already hold what they have written."""
    order = db.execute(SCHEMA_ORDER).fetchall()
    triggers = db.execute("select name, sql from sqlite_schema where type = 'trigger' order by rowid").fetchall()
    for name, _ in triggers:
        db.execute(f"drop trigger {quoted(name)}")
    yield
    for _, sql in triggers:
        db.execute(sql)
    sort_schema(db, order)


def _add_rows(db: sqlite3.Connection, table: _Table, family: int | None) -> None:
    """Add the rows of the attached shard, except those that earlier shards of its `family` have.

    They keep their hidden row ids unless one of those is taken.
    """
    name, columns, rowid = quoted(table.name), table.columns, table.rowid
    source, rows = f"other.{name}", f"select {table.row} from other.{name}"
    if family is not None:
        source = f"({rows} except select {table.row} from {table.rows_of(family)})"
    taken = f"select 1 from {source} a join main.{name} b on a.{rowid} = b.{rowid} limit 1"
    if rowid and not db.execute(taken).fetchall():
        columns = [rowid, *columns]
    listed, order = ", ".join(columns), f"order by {rowid}" if rowid else ""
    # ABORT overrides a table's ON CONFLICT REPLACE or IGNORE, which would lose a row.
    db.execute(f"insert or abort into main.{name} ({listed}) select {listed} from {source} {order}")
    if family is not None:
        db.execute(f"insert into {table.rows_of(family)} {rows}")


def _count_inherited(db: sqlite3.Connection, table: _Table, families: Sequence[Sequence[int]]) -> int:
    """Return how many rows of a local table have counted once. Raises InvalidArgument if one's values recur."""
    values = ", ".join(each for each in table.columns if each != table.id_column) or "null"
    ids, total = f"count(distinct {table.rowid or table.id_column or 0})", 0
    for family, shards in enumerate(families):
        repeated = f"select {ids} as ids from {table.rows_of(family)} group by {values} having count(*) > {ids}"
        [(count, ids_max)] = db.execute(f"select count(*), ifnull(max(ids), 0) from ({repeated})")
        if ids_max > 1:
            raise _refusal(
                f"the local table {table.name} repeats rows, so those that are equal in shards "
                f"{', '.join(map(str, sorted(shards)))} may stem from before their split, or from each of them",
                remedy="Delete or tell apart its repeated rows, or export",
            )
        total += count
    return total
