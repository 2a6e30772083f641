"""The commands that write a backup of a cluster, and bootstrap a new cluster from it."""

import os
import sys
import time
from contextlib import ExitStack, redirect_stdout
from functools import partial
from pathlib import Path
from random import SystemRandom
from typing import BinaryIO, Final, Literal

import msgspec

from aegis_replication._base.system.terminal import is_terminal
from aegis_replication._client.admin.backup import BACKUP_SECONDS, report_backup
from aegis_replication._client.admin.backup_copy import BackupCopy
from aegis_replication._client.admin.file_work import in_thread
from aegis_replication._client.client import Client
from aegis_replication._server.offline.restoring import restore as restore_backup
from aegis_replication._server.sqlite_source import converter_for
from aegis_replication.cli.backup_directory import locked_draft, rotate
from aegis_replication.cli.new_file import warn_of_misleading_name
from aegis_replication.cli.options import FORMAT, Flag, Format, PathOrDash, make_command
from aegis_replication.cli.output import print_done, say
from aegis_replication.cli.progress import progress, progress_callback, step_callback
from aegis_replication.cli.streams import CHUNK_BYTES, piped_backup, write_all
from aegis_replication.cli.target import CLIENT_OPTIONS, ClientOptions
from aegis_replication.config.classes import import_state_machine
from aegis_replication.config.sharding import ShardCount
from aegis_replication.errors import InvalidArgument, StorageError
from aegis_replication.storage.backup_file import BackupHead, BackupWriter, spool_file

backup_app = make_command(
    "backup", "aegis backup orders.backup", "aegis backup DIR --keep 7", "aegis backup - | gzip > orders.gz"
)
save_app = make_command("save", "aegis snapshot save orders.backup")
restore_app = make_command(
    "restore",
    "aegis restore orders.backup --data ./r1 --name r1 --cluster orders-restored",
    "aegis node start --name r1 --data ./r1 --cluster orders-restored --peer-listen 127.0.0.1:7481",
    "aegis node start --name r2 --data ./r2 --cluster orders-restored --listen 127.0.0.1:7490 \\",
    "    --peer-listen 127.0.0.1:7491 --join 127.0.0.1:7480",
    "aegis restore shards.backup --data ./r1 --name r1 --cluster orders-restored --nodes r1,r2,r3,r4",
    "aegis restore orders.backup --data ./r1 --name r1 --cluster orders-sharded --shards auto",
    "aegis restore app.db --state-machine shop:Shop --data ./n1 --name n1 --cluster shop",
)
# An alias needs its own app, because registering it sets the app's help text.
snapshot_restore_app = make_command(
    "restore", "aegis snapshot restore orders.backup --data ./r1 --name r1 --cluster orders-restored"
)

_SPOOL_NAME: Final = "the temporary file for standard output"


@save_app.default
@backup_app.default
def backup(
    file: PathOrDash,
    /,
    *,
    keep: int | None = None,
    force: Flag = False,
    within: float = BACKUP_SECONDS,
    options: ClientOptions = CLIENT_OPTIONS,
) -> None:
    """Write a consistent, checksummed backup of a running cluster to FILE, with all writes acknowledged so far.

    The nodes write nothing for it, so they need no free space, and the cluster keeps running. FILE is created only when
    the backup is complete and verified. In a sharded cluster, writes pause for about one commit so that all shards are
    captured at the same moment. A backup contains keys, replicated classes, CRDT objects, leases and users.

    Parameters
    ----------
    file
        The output file, a directory with --keep, or - for standard output, which needs space for the backup in TMPDIR.
    keep
        Add a backup to the directory FILE, then delete all but this many of the cluster's intact backups in it,
        oldest first.
    force
        Overwrite an existing file.
    within
        The timeout for copying the backup from the cluster, in seconds.
    """
    if not within > 0:
        raise InvalidArgument(f"--within {within:g} is not a time in seconds: give a number above 0")
    is_piped = str(file) == "-"
    if keep is not None and (keep < 1 or is_piped or not file.is_dir()):
        raise InvalidArgument(f"{file} --keep {keep}: give an existing directory, and keep at least 1 backup")
    if is_piped and is_terminal(sys.stdout):
        raise InvalidArgument("standard output is a terminal: pipe the backup to a program, or name a file")

    async def back_up(db: Client) -> tuple[BackupHead, int, Path]:
        """Write and deliver the backup, and only then report it to the nodes. Return its head, size and path."""
        on_progress = progress_callback(shown, "backing up, bytes")
        if spool is None:
            head = await BackupCopy(db._dispatcher).save(str(draft), force or bool(keep), on_progress, within)
        else:
            head = await BackupCopy(db._dispatcher).write(
                BackupWriter(_SPOOL_NAME, spool.fileno()), on_progress, within
            )
        shown.update(size_bytes := os.stat(draft if spool is None else spool.fileno()).st_size)
        shown.end()
        if spool is not None:
            await _send(spool)
        path = await in_thread(rotate, draft, head, keep) if keep else file
        await report_backup(db._dispatcher)
        return head, size_bytes, path

    with ExitStack() as stack:
        draft = locked_draft(file, stack) if keep else file
        try:  # a backup isn't written in order, and may start over
            spool = stack.enter_context(spool_file()) if is_piped else None
        except OSError as error:
            raise StorageError(f"{_SPOOL_NAME} can't be created: {error.strerror}: check TMPDIR") from None
        shown = stack.enter_context(progress())
        head, size_bytes, file = options.call(back_up)
    warn_of_misleading_name(file, "aegis restore")
    held = f" up to entry {head.index} of term {head.term}, by {head.node}"
    if head.shards:
        held = f", the catalog and all shards ({head.shards}) at one point in time"
    record = {"path": str(file), "size_bytes": size_bytes, **msgspec.structs.asdict(head)}
    with redirect_stdout(sys.stderr if is_piped else sys.stdout):
        print_done(f"{file} was written", record, options.output, message=f"{file}: cluster {head.cluster}{held}")
    if missing := ", ".join(head.objects_missing):
        say(f"aegis: {missing} didn't respond: the backup lacks any CRDT updates that no other node has received")
    elif options.output == "table":
        say("  The backup contains every write that was acknowledged before it started.")


async def _send(spool: BinaryIO) -> None:
    """Copy the file `spool` to standard output."""
    try:
        spool.seek(0)
        while chunk := spool.read(CHUNK_BYTES):
            await write_all(sys.stdout.buffer, chunk)
    except OSError as error:
        raise StorageError(f"standard output: {error.strerror}: the backup is incomplete, so discard it") from None


@restore_app.default
@snapshot_restore_app.default
def restore(
    file: PathOrDash,
    /,
    *,
    data: Path,
    name: str,
    cluster: str,
    state_machine: str | None = None,
    nodes: str = "",
    shards: ShardCount | None = None,
    strategy: Literal["hash", "range"] | None = None,
    same_cluster: Flag = False,
    ignore_clock: Flag = False,
    format: Format = FORMAT,
) -> None:
    """Bootstrap a new cluster from a backup or an SQLite file by creating its first node's data directory.

    Other nodes then join. Existing data is never overwritten. Data, users and client sessions are restored, but the
    membership is not. An SQLite file is only read, with its WAL, and needs room for two copies in TMPDIR.

    Parameters
    ----------
    file
        A backup file written by `aegis backup`, an SQLite file, or - for standard input. A backup from there or from
        another pipe is first copied to TMPDIR.
    data
        The data directory of the first node. It must be empty or not exist.
    name
        The name of the first node.
    cluster
        The name of the new cluster.
    state_machine
        The SQLiteEngine that takes an SQLite file, as for `aegis node start`. A backup needs none.
    nodes
        Distribute the shards of the backup over these initial voters, such as r1,r2,r3,r4. Run the same command for
        each voter, with its own --name and --data. Default: the first node holds all shards until other nodes join.
    shards
        Turn a backup without shards into a sharded cluster: auto, or a minimum number of shards. An SQLite file
        for an engine with shard_by gets auto by default.
    strategy
        Shard a backup without shards by hash or by key range. --shards then defaults to auto.
    same_cluster
        Allow --cluster to be the name of the backed-up cluster. All nodes of that cluster must be permanently gone.
    ignore_clock
        Accept a backup whose time is in the future, because the machine that took it had a wrong clock.
    """
    if not (stream := piped_backup(file)) and file.is_dir():
        raise InvalidArgument(f"{file} is a directory: give a backup file written by `aegis backup`")
    initial_voters = [each.strip() for each in nodes.split(",") if each.strip()]
    if stream and state_machine is not None:
        raise InvalidArgument("a pipe would lack the WAL of an SQLite file: name the file")
    machine = None if state_machine is None else import_state_machine(state_machine)
    with progress() as shown:
        on_step = step_callback(shown)
        convert = converter_for(file, machine, on_step, needs_splits=shards is not None or strategy is not None)
        restored = restore_backup(
            file,
            data,
            cluster=cluster,
            node=name,
            now_ms=time.time_ns() // 1_000_000,
            random=SystemRandom(),
            nodes=initial_voters,
            shards=shards,
            strategy=strategy,
            same_cluster=same_cluster,
            ignore_clock=ignore_clock,
            stream=stream,
            convert=convert,
            on_progress=partial(on_step, "restoring, pieces"),
        )
        shown.end()
    if format.output == "table":
        head, others = restored.backup, ", ".join(each for each in initial_voters if each != name)
        held = f"{len(restored.shards)} of {head.shards} shards" if head.shards else f"entry {head.index}"
        advice = "Start it without --peers, then start the other nodes with --join"
        if others:
            advice = f"Restore the same file on {others}, and start all of them with --peers"
        source = f"the tables of {file} ({head.cluster})" if convert else f"{held} of {head.cluster}"
        say(f"aegis: {data}: node {name} of the new cluster {cluster}, with {source}. {advice}")
        say(f"  Restored from the {'file' if convert else 'backup'}: {restored.contents}.")
        if restored.contents.machine:
            say("  Give each node that machine, with --state-machine or state_machine=.")
        if restored.shards and not head.shards:
            say("  All keys begin in one shard, which the running cluster splits: see aegis shard map.")
    else:
        record = {**msgspec.structs.asdict(restored), "incarnation": f"{restored.incarnation:016x}"}
        print_done(f"{data} was restored", record, format.output)
