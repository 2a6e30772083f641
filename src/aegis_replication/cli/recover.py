"""The command `aegis cluster recover`: compare the survivors of a lost majority, and recover from them."""

import time
from pathlib import Path
from random import SystemRandom

import msgspec
from cyclopts import App

from aegis_replication._server.offline.recovering import Survivor, best_survivor, read_survivor, recover_as_sole_voter
from aegis_replication.cli import shard_recovery
from aegis_replication.cli.confirming import confirm
from aegis_replication.cli.options import FORMAT, Flag, Format, Yes, examples
from aegis_replication.cli.output import print_done, print_rows, say, shell_quote
from aegis_replication.errors import InvalidArgument
from aegis_replication.storage.inspection import Inspection

app = App(
    name="recover",
    help_epilogue=examples(
        "aegis cluster recover ./n1 ./n2               # compare the logs of the survivors",
        "aegis cluster recover ./n2 --unsafe",
        "aegis cluster recover ./n1 ./n2 --unsafe      # with shards: all survivors together",
        "aegis node start --name n2 --data ./n2 --listen 127.0.0.1:7490 --peer-listen 127.0.0.1:7491",
        "aegis node start --name n4 --data ./n4 --listen 127.0.0.1:7500 --peer-listen 127.0.0.1:7501 "
        "--join 127.0.0.1:7490",
    ),
)


@app.default
def recover(
    *directories: Path, unsafe: Flag = False, abandon: str = "", yes: Yes = False, format: Format = FORMAT
) -> None:
    """Recover a cluster that has permanently lost its majority. Acknowledged writes may be lost.

    The surviving nodes must be stopped. Without --unsafe, the command changes nothing and shows the log position of
    each directory. Choose the directory with the highest last term, then the highest last index. With --unsafe, that
    node becomes the only voter.

    For a sharded cluster, list all surviving directories, also with --unsafe. The survivors become the only nodes, and
    each shard continues from its most up-to-date replica among them.

    Parameters
    ----------
    directories
        The data directories of stopped nodes of one cluster. For a cluster without shards, --unsafe takes exactly one.
    unsafe
        Perform the recovery.
    abandon
        The shards that have no surviving replica and are recreated empty, such as 5,7.
    """
    if sharded := [directory for directory in directories if _is_sharded(directory)]:
        if older := [directory for directory in directories if directory not in sharded]:
            raise InvalidArgument(
                f"{older[0]} has no shards, unlike {sharded[0]}: it predates `aegis shard enable`, or belongs to "
                "another cluster. Nothing was changed. If the survivors are a majority, start them. Otherwise use the "
                f"newer data: `aegis cluster recover {' '.join(map(shell_quote, sharded))}`. Recover from a directory "
                "without shards only if that reports shard 2 as missing, or no record of any shard"
            )
        if unsafe:
            shard_recovery.recover(directories, abandon, yes=yes, output=format.output)
        else:
            shard_recovery.print_recovery_plan(directories, format.output)
        return
    if abandon:
        raise InvalidArgument("--abandon applies only to a sharded cluster: omit it")
    if not directories or (unsafe and len(directories) != 1):
        raise InvalidArgument("give the data directories to compare or, with --unsafe, the one to recover from")
    survivors = [read_survivor(directory) for directory in directories]
    if len({each.cluster for each in survivors}) > 1:
        raise InvalidArgument(
            f"the directories belong to different clusters: {', '.join(sorted({e.cluster for e in survivors}))}"
        )
    best = best_survivor(survivors)
    if not unsafe:
        rows = [{**msgspec.structs.asdict(each), "is_best": each.last == best.last} for each in survivors]
        columns = ("directory", "node", "last_term", "last_index", "snapshot_index", "voters", "is_best")
        print_rows(rows, format.output, columns=columns, titles={"is_best": "best"})
        again = f"aegis cluster recover {shell_quote(best.directory)} --unsafe"
        say(f"aegis: nothing was changed; to recover from {best.node}: {again}")
        return
    _warn_of_data_loss(best)
    confirm(best.node, yes=yes)
    done = recover_as_sole_voter(directories[0], now_ms=time.time_ns() // 1_000_000, random=SystemRandom())
    message = (
        f"{done.node} is the only voter as of entry {done.index} of term {done.term}; `aegis status` will report this "
        "recovery. Start the node, then add nodes with empty directories (--join)"
    )
    print_done(f"{done.node} is the only voter", msgspec.structs.asdict(done), format.output, message=message)


def _is_sharded(directory: Path) -> bool:
    """Whether `directory` is of a sharded cluster. Raises StorageError if it is no stopped node's."""
    with Inspection(directory) as inspection:
        return inspection.identity.is_sharded


def _warn_of_data_loss(survivor: Survivor) -> None:
    lost = ", ".join(survivor.lost_voters)
    known = f"{survivor.node} of cluster {survivor.cluster} has entries up to {survivor.last_index} of term"
    if not lost:
        say(
            f"aegis: {known} {survivor.last_term}, and is already the only voter: repeating the recovery loses nothing."
        )
        return
    say(f"aegis: {known} {survivor.last_term}.")
    say(f"  Later entries that only {lost} had are lost, even if they were acknowledged.")
    say("  Entries that were never acknowledged may become part of the state.")
    say(
        f"  Only the CRDT objects of {survivor.node} are kept: first save those of other nodes with `aegis crdt "
        "export`."
    )
    say("  Never start the directories of the lost nodes again: move them away.")
