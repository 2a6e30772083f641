"""The commands of `aegis snapshot`: take, list and print snapshots, and verify backups."""

import asyncio
import time
from collections import deque
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import chain
from pathlib import Path
from typing import Any

import msgspec

from aegis_replication._base.ids import CATALOG_GROUP, DATA_GROUP
from aegis_replication._client.client import Client
from aegis_replication._core.consensus.configuration import decode_configuration
from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.status import parse_status
from aegis_replication._keys.coordination.items import OVERDUE_EXPIRES_MS, expiry_of
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication._keys.store.memory import MemoryStore
from aegis_replication._server.offline.backup_contents import CountingStore, count_backup_objects
from aegis_replication.cli.options import FORMAT, Format, PathOrDash, StoppedDirectory, make_command, subcommand
from aegis_replication.cli.output import Row, print_record, print_rows, say, shell_quote
from aegis_replication.cli.progress import progress, progress_callback
from aegis_replication.cli.streams import piped_backup
from aegis_replication.cli.target import TARGET, Target
from aegis_replication.cli.typed_keys import key_value_row
from aegis_replication.errors import InvalidArgument, Unavailable, WrongIdentity
from aegis_replication.log import SnapshotMeta
from aegis_replication.state_machine.sessions import machine_of
from aegis_replication.storage.backup_file import BackupReader, is_backup, refuse_other_format, refuse_stream
from aegis_replication.storage.files import RealFiles
from aegis_replication.storage.inspection import Inspection, SnapshotView
from aegis_replication.storage.snapshot_format import MAGIC
from aegis_replication.storage.snapshot_reader import SnapshotReader

app = make_command("snapshot", "aegis snapshot inspect orders.backup", "aegis snapshot list ./n1")
app.command("aegis_replication.cli.backup:save_app", name="save", help="An alias of `aegis backup`.")
app.command("aegis_replication.cli.backup:snapshot_restore_app", name="restore", help="An alias of `aegis restore`.")


@subcommand(app, "aegis snapshot take")
def take(*, within: float = 600.0, target: Target = TARGET) -> None:
    """Make every node save a snapshot of all writes so far, and discard its log up to there.

    Parameters
    ----------
    within
        The timeout for all snapshots, in seconds.
    """
    if not within >= 0:
        raise InvalidArgument(f"--within {within:g} is not a time in seconds: give 0 or more")

    async def ask_all(db: Client) -> None:
        members = {row.node for row in (await db.members()).members}
        wanted, deadline = dict[int, int](), time.monotonic() + within
        while True:
            statuses = await db.status(timeout=target.request_seconds)
            if absent := ", ".join(sorted(members - {each.node for each in statuses})):
                raise Unavailable(f"{absent} didn't respond: start or remove such nodes, and repeat the command")
            replicas = [(each, *pair) for each in statuses for pair in parse_status(each.report).replicas.items()]
            # The first poll sets each group's goal: the highest commit index among its replicas.
            wanted = dict(sorted((group, replica.committed_index) for _, group, replica in replicas)) | wanted
            behind = [row for row in replicas if row[2].last_index - row[2].log_entries_in_memory < wanted[row[1]]]
            told(len(replicas) - len(behind), len(replicas))
            if not behind:
                return
            lagging = {group: each.node for each, group, replica in behind if replica.applied_index < wanted[group]}
            if time.monotonic() >= deadline:
                slowest = next(iter(lagging.values()), behind[0][0].node)
                raise Unavailable(f"{slowest} isn't done after {within:g} s: see aegis status, and its log")
            for status, group, _ in behind:
                if group not in lagging:  # a lagging replica still needs the log
                    index = wanted[group].to_bytes(8, "little")
                    await db._dispatcher.exchange.ask_node(
                        status.address, wire.SNAPSHOT, group, index, "snapshot", target.request_seconds
                    )
            await asyncio.sleep(0.2)

    with progress() as shown:
        told = progress_callback(shown, "saving snapshots")
        target.call(ask_all)
    say("aegis: every node has saved a snapshot")


@subcommand(app, "aegis snapshot list ./n1", name="list")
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


@subcommand(
    app,
    "aegis snapshot dump ./n1 -o jsonl > state.jsonl",
    "aegis snapshot dump ./n1/snapshots/1-4-1009.snap",
)
def dump(path: Path, /, *, format: Format = FORMAT) -> None:
    """Verify a snapshot and print its keys and values. Later log entries are not applied.

    In JSON, a key with a TTL has the field expires_ms. A leased key has its lease's id, and the snapshot's time as
    expires_ms, so that `aegis import` leaves it out. That command reads the output of -o jsonl.

    Parameters
    ----------
    path
        A snapshot file, or the data directory of a stopped node, in which case the newest snapshot is used.
    """
    if path.is_file() and is_backup(path):
        raise InvalidArgument(f"{path} is a backup, not a snapshot: use `aegis snapshot inspect`, or restore it first")
    with _open_snapshot(path) as (found, pieces, whose):
        if whose:
            say(f"aegis: {found.path}: state up to entry {found.meta.index} of term {found.meta.term}")
        if found.group == CATALOG_GROUP:
            raise InvalidArgument(f"{path} is the catalog and holds no keys: give the snapshot of a shard")
        first = next(pieces, b"")
        if (machine := machine_of(first)[0]) != KeyValueMachine().kind:
            raise WrongIdentity(f"{path} holds a {machine!r} machine, which has no keys: use `aegis snapshot inspect`")
        shard_machine(store=(store := MemoryStore())).restore(chain((first,), pieces))
        print_rows(_scan_rows(store, found.meta, format.output), format.output, columns=("key", "version", "value"))


@subcommand(app, "aegis snapshot inspect orders.backup", "gzip -dc orders.gz | aegis snapshot inspect -")
def inspect(path: PathOrDash, /, *, format: Format = FORMAT) -> None:
    """Verify a backup or snapshot and print a summary. If it is damaged, the exit code is 1.

    Parameters
    ----------
    path
        A backup file, - for a backup on standard input, a snapshot file, or the data directory of a stopped node, in
        which case the newest snapshot is used.
    """
    if (stream := piped_backup(path)) or (not path.is_dir() and is_backup(path)):
        with BackupReader(str(path), stream=stream) as backup:
            head = msgspec.structs.asdict(backup.head)
            facts = _summary_fields(path, backup.head.group, backup.meta, backup.pieces(), backup.piece_count)
            facts["objects"] = count_backup_objects(backup)
            if shards := backup.shards:
                parts = [
                    _summary_fields(path, shard, backup.parts[shard].meta, backup.pieces(shard), 0) for shard in shards
                ]
                keys = [part["keys"] for part in parts]  # None for a program's own machine
                facts["keys"] = None if None in keys else sum(keys)
                facts["sessions"] = sum(part["sessions"] for part in parts)
            print_record({"type": "backup", "size_bytes": backup.size, **head, **facts}, format.output)
    else:
        with _open_snapshot(path) as (found, pieces, whose):
            facts = _summary_fields(found.path, found.group, found.meta, pieces, found.piece_count)
            print_record({"type": "snapshot", **whose, "size_bytes": found.size_bytes, **facts}, format.output)


@contextmanager
def _open_snapshot(path: Path) -> Iterator[tuple[SnapshotView, Iterator[bytes], dict[str, str]]]:
    """Yield the snapshot in a file or data directory, its pieces, and for a directory its cluster and node."""
    if path.is_dir():
        with Inspection(path) as inspection:
            found, identity = _find_single_snapshot(inspection, path), inspection.identity
            yield found, inspection.pieces(found), {"cluster": identity.cluster, "node": identity.node}
        return
    refuse_stream(path)
    with path.open("rb") as file:
        first = file.read(len(MAGIC))
    if first != MAGIC:
        refuse_other_format(str(path), first)
        raise InvalidArgument(f"{path} is not a backup or snapshot, or its first bytes are damaged: give another file")
    with closing(SnapshotReader(RealFiles(), str(path.resolve() if path.is_symlink() else path))) as reader:
        found = SnapshotView(reader.group, str(path), reader.meta, reader.size, reader.piece_count)
        yield found, _read_pieces(reader), {}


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
        store = CountingStore()
        shard_machine(store=store).restore(chain((first,), pieces))  # which reads unsharded snapshots, too
        keys = store.row_count
    deque(pieces, maxlen=0)  # verifies the pieces of any other machine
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


def _scan_rows(store: MemoryStore, meta: SnapshotMeta, output: str) -> Iterator[Row]:
    """Yield the keys of a snapshot as they are printed, with their expiry."""
    for key, item in store.items():
        row, (lease, expires_ms) = key_value_row(key, item[0], item[1], output), expiry_of(item)
        if lease:
            row["lease"] = f"{lease:016x}"
        if lease or expires_ms == OVERDUE_EXPIRES_MS:
            expires_ms = meta.stamp >> 16
        yield row | {"expires_ms": expires_ms} if expires_ms else row
