"""Takes the files of an SQLiteEngine's shards out of a backup, without a node."""

import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import closing
from fractions import Fraction
from pathlib import Path
from typing import NamedTuple

from aegis_replication._base.sqlite_files import APPLICATION_ID, ENGINE_FILE, OnStep
from aegis_replication._core.engines.shards.machine import Range
from aegis_replication._core.engines.shards.own_replica import RECOVERY_GENERATIONS
from aegis_replication._core.transactions.engine_steps import split_intents, take_range
from aegis_replication._core.transactions.intents import Intents
from aegis_replication.errors import InvalidArgument
from aegis_replication.state_machine._sql_query import NO_SQLITE
from aegis_replication.state_machine.sessions import pieces_after_sessions
from aegis_replication.storage.backup_file import BackupReader
from aegis_replication.storage.packing import read_listing, unpack


class Unsettled(Exception):
    """The shards' rows don't fit together without the engine's code. A later backup may do."""


class Unpacked(NamedTuple):
    """The files of a backup's shards."""

    files: dict[int, Path]
    families: list[list[int]]  # see `families_of`


def unpack_shards(backup: BackupReader, directory: Path, only: int | None, on_step: OnStep) -> Unpacked:
    """Write the file of each shard, or of `only` one. Raises Unsettled or InvalidArgument."""
    groups = backup.shards or [backup.head.group]
    if only is not None and only not in groups:
        raise InvalidArgument(f"shard {only!r} doesn't exist: give one of {', '.join(map(str, groups))}")
    ranges, intents = dict[int, Range | None](), dict[int, Intents]()
    for group in groups:
        ranges[group], intents[group], _ = _open_part(backup, group)
    # A prepared part isn't in the tables. That is right until its primary shard has committed.
    committed = {each for found in intents.values() for each in found.records}
    for group in (chosen := groups if only is None else [only]):
        if committed.intersection(intents[group].prepared):
            raise Unsettled(f"shard {group} had yet to apply a committed transaction: pause those across shards")
    files, done, total = {}, 0, sum(backup.parts[group].size_bytes for group in chosen)
    for group in chosen:
        pieces = _open_part(backup, group)[2]
        listing = read_listing(next(pieces, b""))
        (folder := directory / str(group)).mkdir()
        files[group] = file = folder / ENGINE_FILE
        if [*listing.sizes] == [ENGINE_FILE]:
            for _ in unpack(listing, pieces, folder):
                on_step("unpacking, bytes", done + file.stat().st_size, total)
        _require_sqlite_engine(file)
        done += backup.parts[group].size_bytes
    on_step("unpacking, bytes", total, total)
    return Unpacked(files, families_of({group: each for group, each in ranges.items() if each}))


def families_of(ranges: Mapping[int, Range]) -> list[list[int]]:
    """Return the shards into which each founding shard has split, given the ranges of all that have been in a split.

    No parent is stored. But an engine's shards never merge, and a split puts both halves in the next generation. So a
    shard of generation 3 counts as a quarter of its founder, and a family is a run of neighbours that adds up to one.
    """
    families, missing = list[list[int]](), Fraction()
    for shard, each in sorted(ranges.items(), key=lambda item: item[1].start):
        if missing <= 0:
            families.append([])
            missing = Fraction(1)
        families[-1].append(shard)
        missing -= Fraction(2, 2 ** (each.generation % RECOVERY_GENERATIONS))
    return [each for each in families if len(each) > 1]  # a shard whose split a recovery has cancelled is alone


def _open_part(backup: BackupReader, group: int) -> tuple[Range | None, Intents, Iterator[bytes]]:
    """Return a shard's stored range, its transactions, and its files' pieces. Raises Unsettled during its split."""
    dumped, pieces = take_range(pieces_after_sessions(backup.pieces(group)))
    if (stored := None if dumped is None else Range.load(dumped)) and not stored.is_clean:
        raise Unsettled(f"shard {group} was splitting: wait until `aegis shard map` shows no split")
    return stored, *split_intents(pieces)


def _require_sqlite_engine(file: Path) -> None:
    """Raise InvalidArgument unless SQLiteEngine has written the file."""
    with closing(sqlite3.connect(file)) as db:
        if db.execute("pragma application_id").fetchone() != (APPLICATION_ID,):
            raise InvalidArgument(f"export: {NO_SQLITE}: use `aegis backup`")
