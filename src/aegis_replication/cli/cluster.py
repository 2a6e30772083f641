"""The commands of `aegis cluster`: settings, leadership transfer, lease reads, and recovery from a lost majority."""

from contextlib import nullcontext
from typing import Literal

from aegis_replication._client.client import Client
from aegis_replication._core.consensus.cluster_settings import SETTING_NAMES, DefaultLevel, checked_settings
from aegis_replication._core.protocol.status import parse_status
from aegis_replication.cli.options import make_command, parse_size, subcommand
from aegis_replication.cli.output import print_done, print_record, reporting_result, say
from aegis_replication.cli.target import CLIENT_OPTIONS, ClientOptions
from aegis_replication.errors import InvalidArgument

app = make_command(
    "cluster", "aegis cluster transfer-leader n2", "aegis cluster lease on", "aegis cluster recover ./n1 ./n2"
)
app.command("aegis_replication.cli.recover:app", name="recover", help="Recover from a lost majority (--unsafe).")


@subcommand(app, "aegis cluster transfer-leader", "aegis cluster transfer-leader n2")
def transfer_leader(node: str | None = None, /, *, options: ClientOptions = CLIENT_OPTIONS) -> None:
    """Transfer leadership to NODE, or to the best candidate. Writes pause briefly, and none is lost.

    If NODE is already the leader, nothing changes. NODE must be a reachable voter.

    Parameters
    ----------
    node
        The name of the new leader. Default: the best candidate.
    """
    leader = options.call(lambda db: db.transfer_leader(node))
    print_done(f"{leader} leads", {"leader": leader}, options.output, message=f"{leader} is the leader")


@subcommand(app, "aegis cluster choose-copy n2", "aegis cluster choose-copy n2 --shard 3")
def choose_copy(node: str, /, *, shard: int | None = None, options: ClientOptions = CLIENT_OPTIONS) -> None:
    """Declare the state of NODE to be the right one, if replicas differ and no majority agrees.

    NODE becomes the leader. Each replica that differs from it keeps a copy of its own state, and takes the leader's.

    Parameters
    ----------
    node
        The name of a voter that has the right state.
    shard
        The shard whose replicas differ.
    """
    options.call(lambda db: db.choose_copy(node, shard=shard))
    message = f"{node} is the leader, and the replicas that differ will take its state: watch `aegis status`"
    print_done(f"{node} leads", {"leader": node}, options.output, message=message)


@subcommand(app, "aegis cluster lease", "aegis cluster lease on", "aegis cluster lease off -o json")
def lease(switch: Literal["on", "off"] | None = None, /, *, options: ClientOptions = CLIENT_OPTIONS) -> None:
    """Show whether lease reads are enabled, or turn them on or off.

    While a leader holds a lease, it serves reads without contacting a majority. Lease reads are faster but depend on
    clocks: if a node's clock runs more than 10% fast or slow, a read may be stale. Failover also takes longer.

    Parameters
    ----------
    switch
        The new setting. Default: show the current setting.
    """
    lease_ms = options.call(lambda db: db.members() if switch is None else db.set_lease(switch == "on")).lease_ms
    state = "on" if lease_ms else "off"
    message = f"leases are on: {lease_ms} ms" if lease_ms else "leases are off"
    print_done(f"leases are {state}", {"lease": state, "lease_ms": lease_ms}, options.output, message=message)


@subcommand(app, "aegis cluster settings", "aegis cluster settings --consistency-level all --value-bytes 4MiB")
def settings(
    *,
    consistency_level: DefaultLevel | None = None,
    value_bytes: str | None = None,
    options: ClientOptions = CLIENT_OPTIONS,
) -> None:
    """Show or change the cluster-wide settings. Nodes and connected clients apply changes without a restart.

    A node that was started with an explicit value for a setting keeps that value. `aegis status` lists such nodes.

    Parameters
    ----------
    consistency_level
        The default consistency level of reads and writes.
    value_bytes
        The maximum size of new values, from 1KiB to 8MiB. The request size limit is derived from it.
    """
    size = None
    if value_bytes is not None and (size := parse_size(value_bytes)) is None:
        raise InvalidArgument(f"--value-bytes {value_bytes}: give a size such as 4MiB")
    changes = checked_settings(consistency_level, size)

    async def main(database: Client) -> None:
        current = await database.cluster_settings(consistency_level=consistency_level, value_bytes=size)
        with reporting_result("the settings were changed") if changes else nullcontext():
            print_record({name: getattr(current, name) for name in SETTING_NAMES}, options.output)
        for status in await database.status():
            for name, value in parse_status(status.report).explicit_settings.items():
                if value != getattr(current, name, value):
                    say(
                        f"aegis: {status.node} overrides the setting with {name} = {value}: restart the node without it"
                    )

    options.writing(bool(changes)).call(main)
