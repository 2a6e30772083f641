"""The commands of `aegis wal`: print, verify or quarantine the log of a stopped node."""

import contextlib
import time
from itertools import islice

import msgspec

from aegis_replication._server.offline.quarantine import quarantine as move_aside
from aegis_replication.cli import exit_codes
from aegis_replication.cli.options import FORMAT, Format, StoppedDirectory, Yes, make_command, subcommand
from aegis_replication.cli.output import confirm, print_done, print_json, print_rows, quantity, say
from aegis_replication.errors import CorruptRecord, InvalidArgument
from aegis_replication.storage.inspection import DAMAGE, Inspection

app = make_command("wal", "aegis wal verify ./n1", "aegis wal dump ./n1 --limit 20")

_COLUMNS = (
    "position",
    "type",
    "group",
    "term",
    "index",
    "kind",
    "count",
    "bytes",
    "flushed_before",
    "carried",
    "detail",
)


@subcommand(app, "aegis wal dump ./n1", "aegis wal dump ./n1 --first 1000 --limit 20 -o jsonl")
def dump(directory: StoppedDirectory, /, *, first: int = 0, limit: int | None = None, format: Format = FORMAT) -> None:
    """Print the records of the write-ahead log in order.

    The output stops at the first invalid record, if there is one. Use `aegis wal verify` to diagnose it.

    Parameters
    ----------
    first
        The number of records to skip.
    limit
        The maximum number of records to print. Default: no limit.
    """
    if first < 0 or (limit is not None and limit < 1):
        raise InvalidArgument("--first must be 0 or more, and --limit must be 1 or more")
    with Inspection(directory) as inspection:
        records = islice(inspection.records(), first, None if limit is None else first + limit)
        print_rows(map(msgspec.to_builtins, records), format.output, columns=_COLUMNS)


@subcommand(app, "aegis wal verify ./n1", "aegis wal verify ./n1 -o json")
def verify(directory: StoppedDirectory, /, *, format: Format = FORMAT) -> int:
    """Verify every log record and every snapshot. If any is damaged, the exit code is 1.

    A torn last write is not damage: the node truncates it at its next start.
    """
    with Inspection(directory) as inspection:
        findings = inspection.verify()
        count = 0
        with contextlib.suppress(CorruptRecord):  # it is among the findings
            for _ in inspection.records():
                count += 1
        identity = inspection.identity
    damaged = any(finding.severity == DAMAGE for finding in findings)
    rows = [msgspec.to_builtins(finding) for finding in findings]
    if format.output == "json":
        whose = {"cluster": identity.cluster, "node": identity.node}
        print_json({**whose, "records": count, "damaged": damaged, "findings": rows})
    elif rows:
        print_rows(rows, format.output, columns=("severity", "path", "offset", "message"))
    verdict = "damaged" if damaged else "whole"
    records = quantity(count, "record")
    say(f"aegis: {directory}: node {identity.node} of cluster {identity.cluster}, {records}: {verdict}")
    return exit_codes.ERROR if damaged else exit_codes.OK


@subcommand(app, "aegis wal set-aside ./n1", "aegis wal set-aside ./n1 --yes", name="set-aside")
def quarantine(directory: StoppedDirectory, /, *, yes: Yes = False, format: Format = FORMAT) -> None:
    """Quarantine a damaged data directory, so that its node can rejoin the cluster empty.

    Use this command if a node's log or identity file is damaged beyond repair, and only while the other nodes form a
    healthy majority: data that no other node holds is lost. No file is deleted. If the command is interrupted, run it
    again.
    """
    stamp = time.strftime("%Y%m%d-%H%M%S", time.gmtime())
    found = move_aside(directory, stamp, is_to_change=False)
    say(
        f"aegis: {directory}: the log, snapshots and identity of node {found.node} of cluster {found.cluster} will "
        "move to"
    )
    say(f"  {found.kept_in}. The node loses its votes and its data, so it must be removed and added again.")
    say("  Files on another volume stay on it, in a directory of the same name.")
    if found.is_sharded:
        say("  A shard without a majority on the other nodes is lost: check `aegis shard map` first.")
    node = "NODE" if found.node == "?" else found.node  # its identity is what is damaged
    confirm(found.node, yes=yes)
    done = move_aside(directory, stamp, is_to_change=True)
    message = f"done. Run `aegis node remove {node}` against the cluster, then start {node} with --join"
    print_done(f"{directory} was quarantined", msgspec.structs.asdict(done), format.output, message=message)
