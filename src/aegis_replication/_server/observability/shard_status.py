"""The diagnosis of a sharded cluster: each node's replicas, and the problems of shards."""

from collections.abc import Iterator, Sequence
from typing import Any

from aegis_replication._base.ids import FIRST_SHARD, GroupId
from aegis_replication._core.protocol.management import NodeRow, ShardOverview
from aegis_replication._core.protocol.status import GroupStatus
from aegis_replication._server.observability.problems import SHOW_SHARDS, START_NODES, Problem, silent_member_remedies
from aegis_replication._server.observability.shard_map import named_shards
from aegis_replication._server.observability.survey import SurveyedNode


def shard_metrics(nodes: Sequence[SurveyedNode], overview: ShardOverview | None) -> Iterator[dict[str, Any]]:
    """Yield for each node its state, how many shards it holds and leads, and how many entries they lag in all."""
    leaders = _leader_statuses(nodes)
    states = {row.node: _node_state(row) for row in overview.nodes} if overview else {}
    for node in nodes:
        replicas = _replica_statuses(node)
        lags = (leaders.get(shard, each).last_index - each.applied_index for shard, each in replicas.items())
        metrics = {
            "replicas": len(replicas),
            "leads": sum(each.is_leader for each in replicas.values()),
            "shard_lag_entries": sum(max(lag, 0) for lag in lags),
        }
        yield {"state": states.get(node.name), **(dict.fromkeys(metrics) if node.error else metrics)}


def shard_problems(nodes: Sequence[SurveyedNode], overview: ShardOverview | None) -> Iterator[Problem]:
    """Yield each kind of shard problem. Without `overview`, only the nodes' reports are used."""
    leaders, rows = _leader_statuses(nodes), overview.shards if overview else ()
    known = {row.id for row in rows}.union(*map(_replica_statuses, nodes))
    # Leadership may be transferred between two requests, so a shard is leaderless only if both sources agree.
    if leaderless := known - leaders.keys() - {row.id for row in rows if row.leader}:
        text = f"no leader for {named_shards(leaderless)}: requests for their keys are blocked"
        yield Problem(f"{text}; start the nodes that are down", (START_NODES,))
    if overview is None:
        return
    short = {row.id: len(row.copies) for row in rows if row.id in overview.under_replicated}
    for count in sorted(set(short.values())):
        named = named_shards(shard for shard in short if short[shard] == count)
        text = f"under-replicated, {count} of {overview.sharding.replication_factor} replicas: {named}"
        yield Problem(f"{text}; see aegis shard map", (SHOW_SHARDS,))
    for row in overview.nodes:
        if row.state == "lost" and not row.replicas:
            yield Problem(
                f"{row.node} is lost, and its replicas were rebuilt on other nodes: start it, or run  aegis node "
                f"decommission {row.node}",
                silent_member_remedies(row.node, is_sharded=True),
            )
    for node in nodes if overview.is_at_rest else ():
        apart = [
            shard
            for shard, replica in _replica_statuses(node).items()
            if replica.leader is None and shard in leaders and node.name in leaders[shard].voters
        ]
        if apart:
            text = f"{node.name} follows no leader in {named_shards(apart)}: check its log for unreachable peers"
            yield Problem(text)


def _node_state(row: NodeRow) -> str:
    """Return a node's state in the catalog; "silent" for one that should be up and doesn't answer."""
    return "silent" if row.state == "up" and not row.is_answering else row.state


def _replica_statuses(node: SurveyedNode) -> dict[GroupId, GroupStatus]:
    """Return a node's status for each of its shards."""
    return {group: replica for group, replica in node.report.replicas.items() if group >= FIRST_SHARD}


def _leader_statuses(nodes: Sequence[SurveyedNode]) -> dict[GroupId, GroupStatus]:
    """Return each shard's status as reported by its leader with the highest term."""
    claims = [(shard, each) for node in nodes for shard, each in _replica_statuses(node).items() if each.is_leader]
    return dict(sorted(claims, key=lambda claim: claim[1].term))
