"""The command `aegis snapshot take`, which makes every node save a snapshot."""

import asyncio
import time

from aegis_replication._client.client import Client
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.status import parse_status
from aegis_replication.cli.options import make_command
from aegis_replication.cli.output import say
from aegis_replication.cli.progress import progress, progress_callback
from aegis_replication.cli.target import TARGET, Target
from aegis_replication.errors import Unavailable

app = make_command("take", "aegis snapshot take")


@app.default
def take(*, within: float = 600.0, target: Target = TARGET) -> None:
    """Make every node save a snapshot of all writes so far, and discard its log up to there.

    Parameters
    ----------
    within
        The timeout for all snapshots, in seconds.
    """

    async def ask_all(db: Client) -> None:
        members = {row.node for row in (await db.members()).members}
        wanted, deadline = dict[int, int](), time.monotonic() + within
        while True:
            statuses = await db.status(timeout=target.timeout)
            if absent := ", ".join(sorted(members - {each.node for each in statuses})):
                raise Unavailable(f"{absent} didn't respond: start or remove such nodes, and repeat the command")
            replicas = [(each, *pair) for each in statuses for pair in parse_status(each.report).replicas.items()]
            # The first poll sets each group's goal: the highest commit index among its replicas.
            wanted = dict(sorted((group, replica.committed_index) for _, group, replica in replicas)) | wanted
            behind = [row for row in replicas if row[2].last_index - row[2].log_entries_in_memory < wanted[row[1]]]
            told(len(replicas) - len(behind), len(replicas))
            if not behind:
                return
            if time.monotonic() >= deadline:
                raise Unavailable(f"{behind[0][0].node} isn't done after {within:g} s: see aegis status, and its log")
            lagging = {group for _, group, replica in replicas if replica.applied_index < wanted[group]}
            for status, group, _ in behind:
                if group not in lagging:  # a lagging replica still needs the log
                    index = wanted[group].to_bytes(8, "little")
                    await db._exchange.ask_node(status.address, wire.SNAPSHOT, group, index, "snapshot", target.timeout)
            await asyncio.sleep(0.2)

    with progress() as shown:
        told = progress_callback(shown, "saving snapshots")
        target.call(ask_all)
    say("aegis: every node has saved a snapshot")
