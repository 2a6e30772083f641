"""The commands that take a node out of service and back: `aegis node drain`, `decommission` and `resume`."""

from collections.abc import Awaitable, Callable
from functools import partial

from aegis_replication._base.ids import NodeId, parse_node_id
from aegis_replication._client.client import Client
from aegis_replication._core.protocol.management import SetNodeState
from aegis_replication._server.observability.rows import named_shards
from aegis_replication.cli.members import print_members
from aegis_replication.cli.options import NodeName, make_command
from aegis_replication.cli.output import reporting_result, say
from aegis_replication.cli.shard_orders import WAIT_OPTIONS, ShardOperation, WaitOptions, execute
from aegis_replication.cli.shard_output import print_steps
from aegis_replication.cli.target import CLIENT_OPTIONS, ClientOptions
from aegis_replication.cluster import Cluster
from aegis_replication.errors import UnknownMember

drain_app = make_command("drain", "aegis node drain n2", "aegis node resume n2")
decommission_app = make_command(
    "decommission",
    "aegis node decommission n2 --dry-run",
    "aegis node decommission n2",
    "aegis node resume n2",
)
resume_app = make_command("resume", "aegis node resume n2")


@drain_app.default
def drain(node: NodeName, /, *, waiting: WaitOptions = WAIT_OPTIONS, options: ClientOptions = CLIENT_OPTIONS) -> None:
    """Transfer all leadership away from NODE before maintenance. The node keeps its data.

    In a sharded cluster, the node stays drained until `aegis node resume`, even across restarts. In a cluster without
    shards, leadership is transferred once, and the node may be elected again.
    """
    order = ShardOperation(
        SetNodeState(parse_node_id(node), "draining"),
        partial(Cluster.drain, node=node),
        steps_left=lambda overview: sum(row.leader == node for row in overview.shards),
        doing=f"draining {node}",
        done=f"{node} is drained. To undo:  aegis node resume {node}",
    )

    async def with_shards(db: Client) -> None:
        held = [row for row in (await execute(db, order, waiting, options.output)).shards if node in row.copies]
        if needed := [row.id for row in held if 2 * (len(row.copies) - 1) <= len(row.voters)]:
            say(f"aegis: if {node} is stopped now, {named_shards(needed)} will have no majority: see aegis shard map")

    async def without_shards(db: Client) -> str:
        if waiting.dry_run:
            return f"{node} would transfer leadership if it leads; nothing was changed (--dry-run)"
        return (
            f"{await Cluster(db).drain(node)} is the leader. In a cluster without shards, {node} may be elected again"
        )

    _by_kind(node, with_shards, without_shards, options)


@decommission_app.default
def decommission(
    node: NodeName, /, *, waiting: WaitOptions = WAIT_OPTIONS, options: ClientOptions = CLIENT_OPTIONS
) -> None:
    """Move all replicas of NODE to other nodes, then remove NODE from the cluster. NODE may be down.

    Until the node is removed, `aegis node resume` cancels the operation. In a cluster without shards, this command is
    equivalent to `aegis node remove`.
    """
    order = ShardOperation(
        SetNodeState(parse_node_id(node), "leaving"),
        partial(Cluster.decommission, node=node),
        steps_left=lambda overview: sum(row.replicas + 1 for row in overview.nodes if row.node == node),
        doing=f"decommissioning {node}",
        done=f"{node} is no longer a member: stop it. To undo: start it with an empty directory and --join",
        undo=f"aegis node resume {node}",
    )

    async def without_shards(db: Client) -> str:
        if waiting.dry_run:
            return f"{node} would be removed, provided that a majority remains; nothing was changed (--dry-run)"
        await db.remove_node(node)
        return order.done

    _by_kind(node, lambda db: execute(db, order, waiting, options.output), without_shards, options)


@resume_app.default
def resume(node: NodeName, /, *, options: ClientOptions = CLIENT_OPTIONS) -> None:
    """Let a drained node lead again, or cancel its decommissioning.

    If auto_rebalance is on, replicas and leaders move back to the node automatically. Otherwise run `aegis shard
    rebalance`.
    """

    async def with_shards(db: Client) -> None:
        overview, outcome = await Cluster(db).resume(node), f"{node} can hold and lead shards again"
        with reporting_result(outcome):
            print_steps(overview, options.output)
        say(f"aegis: {outcome}")
        if not overview.sharding.auto_rebalance:
            say(f"aegis: auto_rebalance is off: to move shards back to {node}, run  aegis shard rebalance")

    async def without_shards(_: Client) -> str:
        return f"nothing was changed: in a cluster without shards {node} doesn't stay drained"

    _by_kind(node, with_shards, without_shards, options)


def _by_kind(
    node: NodeId,
    with_shards: Callable[[Client], Awaitable[object]],
    without_shards: Callable[[Client], Awaitable[str]],
    options: ClientOptions,
) -> None:
    """Call the function for this kind of cluster. After `without_shards`, say what it returns and print the members."""

    async def main(db: Client) -> None:
        if await db.shard_map() is not None:
            await with_shards(db)
            return
        names = [row.node for row in (await db.members()).members]
        if node not in names:
            raise UnknownMember(f"{node} is not a node of this cluster: choose one of {', '.join(names)}")
        outcome = await without_shards(db)
        say(f"aegis: {outcome}")
        members = await db.members()
        with reporting_result(outcome):
            print_members(members, options)

    options.call(main)
