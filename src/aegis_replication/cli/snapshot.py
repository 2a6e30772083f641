"""The commands of `aegis snapshot`: list and print snapshots, and verify backups."""

from collections.abc import Iterable, Iterator
from contextlib import closing
from itertools import chain
from pathlib import Path
from typing import Any

import msgspec
from cyclopts import App

from aegis_replication._base.ids import CATALOG_GROUP, DATA_GROUP
from aegis_replication._core.consensus.configuration import decode_configuration
from aegis_replication._core.sharding.catalog_machine import shard_machine
from aegis_replication._core.transactions.commands import IGNORING_LOCKS
from aegis_replication._server.offline.backup_contents import count_backup_objects
from aegis_replication.cli.options import FORMAT, Format, StoppedDirectory, examples
from aegis_replication.cli.output import Row, print_record, print_rows, say, shell_quote, shown, text_or_base64
from aegis_replication.cli.typed_keys import shown_key
from aegis_replication.errors import InvalidArgument
from aegis_replication.log import SnapshotMeta
from aegis_replication.state_machine.commands import KEYS_PER_REPLY_MAX, Count, KeyValue, Range, encode_query
from aegis_replication.state_machine.key_value import KeyValueMachine
from aegis_replication.state_machine.sessions import SessionMachine, machine_of
from aegis_replication.storage.backup_file import BackupReader, is_backup, refuse_stream
from aegis_replication.storage.files import RealFiles
from aegis_replication.storage.inspection import Inspection, SnapshotView
from aegis_replication.storage.snapshot_format import MAGIC
from aegis_replication.storage.snapshot_reader import SnapshotReader

app = App(
    name="snapshot",
    help="Inspect snapshots and backups, or save and restore a backup.",
    help_epilogue=examples(
        "aegis snapshot inspect orders.backup",
        "aegis snapshot list ./n1",
    ),
)
app.command("aegis_replication.cli.backup:save_app", name="save", help="An alias of `aegis backup`.")
app.command("aegis_replication.cli.backup:restore_app", name="restore", help="An alias of `aegis restore`.")


@app.command(name="list", help_epilogue=examples("aegis snapshot list ./n1"))
def list_(directory: StoppedDirectory, /, *, format: Format = FORMAT) -> None:
    """List a node's snapshots with the last log index of each."""
    with Inspection(directory) as inspection:
        rows = [
            {
                "group": each.group,
                "term": each.meta.term,
                "index": each.meta.index,
                "size_bytes": each.size_bytes,
                "pieces": each.piece_count,
                "path": each.path,
            }
            for each in inspection.snapshots()
        ]
    print_rows(rows, format.output, columns=("group", "term", "index", "size_bytes", "pieces", "path"))


@app.command(
    help_epilogue=examples(
        "aegis snapshot dump ./n1 -o jsonl > state.jsonl     # `aegis import` reads it",
        "aegis snapshot dump ./n1/snapshots/1-4-1009.snap",
    )
)
def dump(path: Path, /, *, format: Format = FORMAT) -> None:
    """Verify a snapshot and print its keys and values. Later log entries are not applied.

    Parameters
    ----------
    path
        A snapshot file, or the data directory of a stopped node, in which case the newest snapshot is used.
    """
    if path.is_dir():
        with Inspection(path) as inspection:
            found = _find_single_snapshot(inspection, path)
            say(f"aegis: {found.path}: state up to entry {found.meta.index} of term {found.meta.term}")
            _print_contents(inspection.pieces(found), format.output)
    else:
        with closing(_open(path)) as reader:
            if reader.group == CATALOG_GROUP:
                raise InvalidArgument(f"{path} is the catalog and holds no keys: give the snapshot of a shard")
            _print_contents(_read_pieces(reader), format.output)


@app.command(help_epilogue=examples("aegis snapshot inspect orders.backup", "aegis snapshot inspect ./n1 -o json"))
def inspect(path: Path, /, *, format: Format = FORMAT) -> None:
    """Verify a backup or snapshot and print a summary. If it is damaged, the exit code is 1.

    Parameters
    ----------
    path
        A backup file, a snapshot file, or the data directory of a stopped node, in which case the newest snapshot is
        used.
    """
    if path.is_dir():
        with Inspection(path) as inspection:
            found = _find_single_snapshot(inspection, path)
            whose = {"cluster": inspection.identity.cluster, "node": inspection.identity.node}
            facts = _summary_fields(found.path, found.group, found.meta, inspection.pieces(found), found.piece_count)
            print_record({"type": "snapshot", **whose, "size_bytes": found.size_bytes, **facts}, format.output)
    elif is_backup(path):
        with BackupReader(str(path)) as backup:
            head = msgspec.structs.asdict(backup.head)
            facts = _summary_fields(path, backup.head.group, backup.meta, backup.pieces(), backup.piece_count)
            facts["objects"] = count_backup_objects(backup)
            if shards := backup.shards:
                parts = [
                    _summary_fields(path, shard, backup.parts[shard].meta, backup.pieces(shard), 0) for shard in shards
                ]
                facts |= {name: sum(part[name] for part in parts) for name in ("keys", "sessions")}
            print_record({"type": "backup", "size_bytes": backup.size, **head, **facts}, format.output)
    else:
        with closing(_open(path)) as reader:
            facts = _summary_fields(path, reader.group, reader.meta, _read_pieces(reader), reader.piece_count)
            print_record({"type": "snapshot", "size_bytes": reader.size, **facts}, format.output)


def _find_single_snapshot(inspection: Inspection, path: Path) -> SnapshotView:
    """Return the snapshot of the directory at `path`. Raises InvalidArgument if it has none, or is sharded."""
    if inspection.identity.is_sharded:
        raise InvalidArgument(
            f"{path} has one snapshot per shard: give one of the files listed by `aegis snapshot list "
            f"{shell_quote(path)}`, or get all keys with `aegis export`"
        )
    found = next((each for each in inspection.snapshots() if each.group == DATA_GROUP), None)
    if found is None:
        raise InvalidArgument(
            f"{path} has no snapshot yet: all data is still in the log (aegis wal dump {shell_quote(path)})"
        )
    return found


def _open(path: Path) -> SnapshotReader:
    """Open a snapshot file. Raises InvalidArgument for a file of another kind."""
    refuse_stream(path)
    with path.open("rb") as file:
        if file.read(len(MAGIC)) != MAGIC:
            raise InvalidArgument(
                f"{path} is not a backup or snapshot, or its first bytes are damaged: give another file"
            )
    return SnapshotReader(RealFiles(), str(path.resolve() if path.is_symlink() else path))


def _read_pieces(reader: SnapshotReader) -> Iterator[bytes]:
    """Yield the pieces of a snapshot file. The rows of a checkpoint are read from its data directory."""
    if not reader.is_checkpoint:
        yield from reader.pieces()
        return
    with Inspection(Path(reader.path).resolve().parents[1]) as inspection:
        view = SnapshotView(reader.group, reader.path, reader.meta, reader.size, reader.piece_count)
        inspection.snapshots()
        yield from inspection.pieces(view)


def _summary_fields(
    path: Path | str, group: int, meta: SnapshotMeta, pieces: Iterator[bytes], piece_count: int
) -> dict[str, Any]:
    """Read a whole snapshot, and return the summary fields common to snapshots and backups."""
    configuration = decode_configuration(meta.configuration)
    first = next(pieces, b"")
    machine, sessions = machine_of(first)
    keys: int | None = None
    if machine == KeyValueMachine().kind:
        restored = shard_machine()  # which reads the snapshots of unsharded clusters, too
        restored.restore(chain((first,), pieces))
        keys = restored.query(IGNORING_LOCKS + encode_query(Count()))
    else:
        for _ in pieces:
            pass
    return {
        "path": str(path),
        "group": group,
        "term": meta.term,
        "index": meta.index,
        "stamp_unix_ms": meta.stamp >> 16,
        "voters": list(configuration.voters),
        "learners": list(configuration.learners),
        "configuration_index": meta.configuration_index,
        "interventions": [f"{each.what} on {each.node}, {each.detail}" for each in configuration.interventions],
        "machine": machine,
        "sessions": sessions,
        "keys": keys,
        "pieces": piece_count,
    }


def _print_contents(pieces: Iterable[bytes], output: str) -> None:
    machine = shard_machine()
    machine.restore(pieces)

    def row_of(item: KeyValue) -> Row:
        if output == "table":
            return {"key": shown_key(item.key), "version": item.version, "value": shown(item.value)}
        return {**text_or_base64("key", item.key), **text_or_base64("value", item.value), "version": item.version}

    print_rows(map(row_of, _scan_key_values(machine)), output, columns=("key", "version", "value"))


def _scan_key_values(machine: SessionMachine) -> Iterator[KeyValue]:
    start: bytes | None = b""
    while start is not None:
        items, start = machine.query(IGNORING_LOCKS + encode_query(Range(start, None, KEYS_PER_REPLY_MAX)))
        for key, value, version in items:
            yield KeyValue(key, value, version)
