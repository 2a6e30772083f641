"""Takes the files of an SQLiteEngine's shards out of a backup, without a node."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from aegis_replication._base.sqlite_files import APPLICATION_ID, ENGINE_FILE, OnStep
from aegis_replication._core.engines.shards.machine import Range
from aegis_replication._core.transactions.engine_steps import split_intents, take_range
from aegis_replication._core.transactions.intents import Intents
from aegis_replication.errors import InvalidArgument
from aegis_replication.state_machine._sql_query import NO_SQLITE
from aegis_replication.state_machine.sessions import pieces_after_sessions
from aegis_replication.storage.backup_file import BackupReader
from aegis_replication.storage.packing import read_listing, unpack


class Unsettled(Exception):
    """The shards' rows don't fit together without the engine's code. A later backup may do."""


def unpack_shards(backup: BackupReader, directory: Path, only: int | None, on_step: OnStep) -> dict[int, Path]:
    """Write the file of each shard, or of `only` one, and return their paths. Raises Unsettled or InvalidArgument."""
    groups = backup.shards or [backup.head.group]
    if only is not None and only not in groups:
        raise InvalidArgument(f"shard {only!r} doesn't exist: give one of {', '.join(map(str, groups))}")
    intents = {group: _open_part(backup, group)[0] for group in groups}
    # A prepared part isn't in the tables. That is right until its primary shard has committed.
    committed = {each for found in intents.values() for each in found.records}
    for group in (chosen := groups if only is None else [only]):
        if committed.intersection(intents[group].prepared):
            raise Unsettled(f"shard {group} had yet to apply a committed transaction: pause those across shards")
    files, done, total = {}, 0, sum(backup.parts[group].size_bytes for group in chosen)
    for group in chosen:
        pieces = _open_part(backup, group)[1]
        listing = read_listing(next(pieces, b""))
        (folder := directory / str(group)).mkdir()
        files[group] = file = folder / ENGINE_FILE
        if [*listing.sizes] == [ENGINE_FILE]:
            for _ in unpack(listing, pieces, folder):
                on_step("unpacking, bytes", done + file.stat().st_size, total)
        _require_sqlite_engine(file)
        done += backup.parts[group].size_bytes
    on_step("unpacking, bytes", total, total)
    return files


def _open_part(backup: BackupReader, group: int) -> tuple[Intents, Iterator[bytes]]:
    """Return a shard's transactions, and the pieces of its files. Raises Unsettled if it holds another's rows."""
    stored_range, pieces = take_range(pieces_after_sessions(backup.pieces(group)))
    if stored_range is not None and not Range.load(stored_range).is_clean:
        raise Unsettled(f"shard {group} was splitting: wait until `aegis shard map` shows no split")
    return split_intents(pieces)


def _require_sqlite_engine(file: Path) -> None:
    """Raise InvalidArgument unless SQLiteEngine has written the file."""
    with closing(sqlite3.connect(file)) as db:
        if db.execute("pragma application_id").fetchone() != (APPLICATION_ID,):
            raise InvalidArgument(f"export: {NO_SQLITE}: use `aegis backup`")
