"""Node statuses as table rows, for `aegis status` and the status page."""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from aegis_replication._base.ids import FIRST_SHARD
from aegis_replication._core.protocol.management import ShardOverview


def summary(leader: str | None, problems: Sequence[str], rows: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the status of a cluster: who leads, what is wrong, and a row for each node."""
    return {"leader": leader, "healthy": not problems, "troubles": problems, "nodes": rows}


def own_summary(status: Mapping[str, Any], overview: ShardOverview | None = None) -> dict[str, Any]:
    """Return the status of the cluster as one node knows it, with a row for that node alone.

    A node of a sharded cluster adds "shards": the `overview`, which only the catalog's leader has.
    """
    leader = home_of(status).get("leader")
    problems = [f"{status['node']}: {status['founding']}"] if status.get("founding") else []
    if full := status.get("disk", {}).get("full"):
        problems.append(f"{status['node']}: {full}")
    problems += _complaints(status, "states_differ")
    if not leader:
        refusals = status.get("refused_by", {}).items()
        problems += [f"{status['node']} knows no leader", *(f"{by} refuses it: {why}" for by, why in refusals)]
    rows = [node_row({"address": "", **status})]
    if "0" not in status["groups"]:
        return summary(leader, problems, rows)
    problems += _shard_problems(status, overview)
    return {**summary(leader, problems, rows), "shards": msgspec.to_builtins(overview)}


def _shard_problems(status: Mapping[str, Any], overview: ShardOverview | None) -> list[str]:
    """Return the problems of all shards or, without an `overview`, of those in which the node votes."""
    if overview is None:
        own = {int(group): each for group, each in status["groups"].items() if each["membership"] == "voter"}
        found = {"no leader": sorted(group for group, each in own.items() if group and not each["leader"])}
    else:
        found = {
            "no leader": [shard.id for shard in overview.shards if shard.leader is None],
            f"fewer than {overview.sharding.replication_factor} replicas": list(overview.under_replicated),
        }
    return [f"shards with {what}: {', '.join(map(str, shards))}" for what, shards in found.items() if shards]


def node_row(node: Mapping[str, Any]) -> dict[str, Any]:
    """Return the table row for a node's status."""
    group, disk = home_of(node), node.get("disk", {})
    committed, applied = group.get("committed_index"), group.get("applied_index")
    return {
        "node": node["node"],
        "role": _role_of(group),
        "membership": group.get("membership", ""),
        "term": group.get("term"),
        "leader": group.get("leader"),
        "committed_index": committed,
        "applied_index": applied,
        "last_index": group.get("last_index"),
        "lease_ms": group.get("lease_ms"),
        "format": group.get("format"),
        "format_highest": group.get("format_highest"),
        "lag_entries": None if committed is None or applied is None else group["last_index"] - applied,
        "flush_p50_ms": disk.get("flush_p50_ms"),
        "flush_p99_ms": disk.get("flush_p99_ms"),
        "flush_mode": disk.get("flush_mode"),
        "flushes": disk.get("flushes"),
        "live_bytes": disk.get("live_bytes"),
        "allocated_bytes": disk.get("allocated_bytes"),
        "disk_full": disk.get("full", ""),
        "filesystem": disk.get("filesystem"),
        "loop": node.get("loop"),
        "settings": node.get("settings", {}),
        "uptime_s": node.get("uptime_s"),
        "version": node.get("version"),
        "python": node.get("python"),
        "machine": group.get("machine"),
        "address": node.get("client_address") or node["address"],
        "error": node.get("error"),
        "founding": node.get("founding", ""),
        "refused_by": node.get("refused_by", {}),
        "repair": "; ".join(_complaints(node, "repair")),
        "states_differ": "; ".join(_complaints(node, "states_differ")),
        "damaged_entries": group.get("damaged_entries"),
        "repaired_entries": group.get("repaired_entries"),
        "interventions": [
            f"{each['what']} on {each['node']} after entry {each['index']} of term {each['term']}, {each['detail']}"
            for each in group.get("interventions", ())
        ],
    }


def _complaints(node: Mapping[str, Any], field: str) -> list[str]:
    """Return the texts that a node's replicas have in `field`. That of a shard begins with the shard's number."""
    texts = {int(group): each[field] for group, each in node.get("groups", {}).items() if each.get(field)}
    return [f"shard {group}: {text}" if group >= FIRST_SHARD else text for group, text in texts.items()]


def _role_of(group: Mapping[str, Any]) -> str:
    """Return a replica's role; for a learner, or a node that is no member, return that instead."""
    role: str = group.get("role", "unreachable")
    membership = group.get("membership", "voter")
    return role if role == "leader" or membership == "voter" else membership


def home_of(node: Mapping[str, Any]) -> dict[str, Any]:
    """Return the status of a node's home group (the catalog or the only group); empty if the node did not answer."""
    groups: Mapping[str, dict[str, Any]] = node.get("groups", {})
    return groups.get("0") or groups.get("1", {})


def members_of(group: Mapping[str, Any]) -> set[str]:
    """Return the voters, learners and leaving voters in a replica's status."""
    return {member for kind in ("voters", "learners", "leaving") for member in group.get(kind, ())}
