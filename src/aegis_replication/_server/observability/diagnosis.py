"""The diagnosis of a cluster from the statuses of its nodes, for `aegis status` and the status page."""

from collections.abc import Iterator
from typing import Any, Final

import msgspec

from aegis_replication._base.ids import CATALOG_GROUP
from aegis_replication._core.protocol.management import ShardOverview
from aegis_replication._server.observability.problems import (
    FREE_SPACE,
    LIST_MEMBERS,
    RECOVER,
    START_NODES,
    Problem,
    rejoin,
    restart_or_remove,
)
from aegis_replication._server.observability.rows import home_of, members_of, node_row, own_summary
from aegis_replication._server.observability.setting_differences import setting_differences
from aegis_replication._server.observability.shard_status import shard_metrics, shard_problems
from aegis_replication.state_machine._user.member_programs import MIXED_PYTHON, minor_version
from aegis_replication.state_machine.misdirected import KEYS_AND_VALUES

_NO_CATALOG_LEADER: Final = (
    "the catalog has no leader: shards that have a leader still serve requests, but no replicas move"
)


class Diagnosis(msgspec.Struct, frozen=True):
    """The state of a cluster. The cluster is healthy if it has no `problems`."""

    leader: str | None  # of the only group, or of the catalog
    rows: list[dict[str, Any]]  # one for each node
    is_sharded: bool
    overview: ShardOverview | None
    problems: list[Problem]
    differences: list[str]  # between the nodes' settings
    notes: list[str]  # the `differences`, and other warnings that don't make the cluster unhealthy


def diagnose(nodes: list[dict[str, Any]], shards: ShardOverview | Exception | None) -> Diagnosis:
    """Return the diagnosis for the statuses from `Survey.nodes`.

    `shards` is the overview from the node at `catalog_address`, the error of that request, or None without an address.
    """
    leader, is_sharded = leader_of(nodes), _is_sharded(nodes)
    overview = shards if isinstance(shards, ShardOverview) else None
    nodes, locked_out = _by_leader(nodes, leader)
    rows = [node_row(node) for node in nodes]
    _measure_lag(rows, leader)
    problems = [*_node_problems(rows, is_sharded, leader), *_group_problems(nodes, rows, leader, locked_out)]
    if is_sharded:
        if overview is None:
            problems.append(Problem(f"the shards' replicas and moves are unknown: {shards or _NO_CATALOG_LEADER}"))
        rows = [row | metrics for row, metrics in zip(rows, shard_metrics(nodes, overview), strict=True)]
        problems += shard_problems(nodes, overview)
    differences = list(setting_differences(nodes, leader))
    notes = (
        *(overview.notes if overview else ()),
        *dict.fromkeys(each for row in rows for each in row["interventions"]),
        *differences,
        _held_back(rows),
        _collection_held_up(nodes),
        "" if is_sharded else _mixed_python(rows),
    )
    return Diagnosis(leader, rows, is_sharded, overview, problems, differences, [note for note in notes if note])


def diagnose_alone(status: dict[str, Any], overview: ShardOverview | None, why: str) -> Diagnosis:
    """Return the diagnosis from one node's status. `why` explains that the other nodes can't be asked."""
    own = own_summary(status, overview)
    problems = [Problem(text) for text in own["troubles"]]
    absent = members_of(home_of(status)) - {status["node"], *status["connected_peers"]}
    problems += [Problem(f"{status['node']} has no connection to {node}") for node in sorted(absent)]
    rows, is_sharded = own["nodes"], _is_sharded([status])
    if is_sharded:
        rows = [row | metrics for row, metrics in zip(rows, shard_metrics([status], overview), strict=True)]
    return Diagnosis(own["leader"], rows, is_sharded, overview, problems, [], [why])


def catalog_address(nodes: list[dict[str, Any]]) -> str | None:
    """Return the address of the catalog's leader; None if the cluster has no shards or no leader."""
    leader = leader_of(nodes) if _is_sharded(nodes) else None
    return next((node["address"] for node in nodes if node["node"] == leader), None)


def leader_of(nodes: list[dict[str, Any]]) -> str | None:
    """Return the node that leads in the highest term, if a majority of voters says so."""
    leaders = [(group["term"], node["node"]) for node in nodes if (group := home_of(node)).get("role") == "leader"]
    if not leaders:
        return None
    _, leader = max(leaders)
    return leader if _has_majority(nodes, leader) else None


def _is_sharded(nodes: list[dict[str, Any]]) -> bool:
    """Return whether any node reports a catalog."""
    return any(str(CATALOG_GROUP) in node.get("groups", ()) for node in nodes)


def _node_problems(rows: list[dict[str, Any]], is_sharded: bool, leader: str | None) -> Iterator[Problem]:
    """Yield the problems of single nodes and their replicas."""
    for row in rows:
        if row["error"]:
            remedies = restart_or_remove(row["node"], is_sharded=is_sharded, has_leader=leader is not None)
            yield Problem(_unreachable_message(row), () if row["node"] == "?" else remedies)
    yield from (Problem(f"{row['node']}: {row['founding']}", rejoin(row["node"])) for row in rows if row["founding"])
    yield from (Problem(f"{row['node']}: {row['repair']}") for row in rows if row["repair"])
    yield from (Problem(f"{row['node']}: {row['disk_full']}", (FREE_SPACE,)) for row in rows if row["disk_full"])
    for text in dict.fromkeys(row["states_differ"] for row in rows if row["states_differ"]):
        yield Problem(text, rejoin())


def _group_problems(
    nodes: list[dict[str, Any]], rows: list[dict[str, Any]], leader: str | None, locked_out: list[str]
) -> Iterator[Problem]:
    """Yield the problems of the home group's membership and leadership."""
    for node in locked_out:
        text = f"{node} is a voter, but its data directory doesn't record that: see aegis node list"
        yield Problem(text, (LIST_MEMBERS,))
    if leader is not None:
        yield from _follower_problems(nodes, leader, locked_out)
        return
    yield Problem("there is no leader with a majority", (START_NODES, RECOVER))
    for row in rows:
        yield from (Problem(f"{row['node']} is refused by {by}: {why}") for by, why in row["refused_by"].items())


def _by_leader(nodes: list[dict[str, Any]], leader: str | None) -> tuple[list[dict[str, Any]], list[str]]:
    """Leave out silent nodes that are no members. Return the rest, and the voters that don't know that they are."""
    if leader is None:
        return nodes, []
    group = next(home_of(node) for node in nodes if node["node"] == leader)
    members = members_of(group)
    known = [node for node in nodes if "error" not in node or node["node"] in members or node["node"] == "?"]
    said = {node["node"]: home_of(node).get("membership", "voter") for node in known if "error" not in node}
    return known, [voter for voter in group["voters"] if said.get(voter, "voter") != "voter"]


def _measure_lag(rows: list[dict[str, Any]], leader: str | None) -> None:
    """Add to each row how many entries the node's state is behind the leader's log."""
    last = next((row["last_index"] for row in rows if row["node"] == leader), None)
    for row in rows:
        if last is not None and row["applied_index"] is not None:
            row["lag_entries"] = max(0, last - row["applied_index"])


def _follower_problems(nodes: list[dict[str, Any]], leader: str, locked_out: list[str]) -> list[Problem]:
    """Return a problem for each node that answers and doesn't follow the leader, or leads a separate cluster."""
    own = next(home_of(node) for node in nodes if node["node"] == leader)
    members = members_of(own)
    found = []
    for node in nodes:
        name, group = node["node"], home_of(node)
        if name == leader or not group:
            continue
        if group["role"] == "leader" and _has_majority(nodes, name):
            text = (
                f"{name} leads a separate cluster ({', '.join(group['voters'])}) from that of {leader}: one of the "
                "two was bootstrapped by mistake, and they don't share writes"
            )
            found.append(Problem(text, (LIST_MEMBERS,)))
        elif name not in members and group.get("membership") == "voter" and group["leader"] != leader:
            text = (
                f"{name} considers itself a voter, but {leader} doesn't: it was removed while it was down, predates a "
                "recovery, or belongs to another cluster. Stop it, and empty its directory before it joins again"
            )
            found.append(Problem(text, rejoin(name)[1:]))
        elif name in members and name not in locked_out and group["leader"] != leader:
            text = (
                f"{name} doesn't follow {leader}: it is a {group['role']} in term {group['term']}; check its log for "
                "unreachable peers"
            )
            found.append(Problem(text))
    return found


def _has_majority(nodes: list[dict[str, Any]], leader: str) -> bool:
    """Return whether a majority of the voters that `leader` knows says, in its term, that it leads."""
    own = next(home_of(node) for node in nodes if node["node"] == leader)
    said = [(node["node"], home_of(node).get("term"), home_of(node).get("leader")) for node in nodes]
    return 2 * sum((voter, own["term"], leader) in said for voter in own["voters"]) > len(own["voters"])


def _held_back(rows: list[dict[str, Any]]) -> str:
    """Return a sentence with the members that hold back a newer format; "" if there are none."""
    known = [row for row in rows if row["format"] is not None and row["format_highest"] is not None]
    highest = max((row["format_highest"] for row in known), default=0)
    written = max((row["format"] for row in known), default=0)
    if highest <= written:
        return ""
    behind = [
        f"{row['node']} supports up to {row['format_highest']}" for row in known if row["format_highest"] <= written
    ]
    behind += [f"{_named(row)} is unreachable" for row in rows if row not in known]
    if not behind:
        return ""
    return f"the cluster uses format {written} until all members support {written + 1}: {', '.join(behind)}"


def _collection_held_up(nodes: list[dict[str, Any]]) -> str:
    """Return a sentence with the members that hold up the garbage collection of objects; "" if there are none."""
    absent = {member for node in nodes for member in node.get("objects", {}).get("collection_waits_for", ())}
    if not absent:
        return ""
    return f"garbage collection of objects waits for {', '.join(sorted(absent))}: reconnect or remove absent members"


def _mixed_python(rows: list[dict[str, Any]]) -> str:
    """Return a warning if a replicated class runs on several minor versions of Python; else ""."""
    running = {row["node"]: row["python"] for row in rows if row["python"] and row["machine"] != KEYS_AND_VALUES}
    if len({minor_version(version) for version in running.values()}) < 2:
        return ""
    named = ", ".join(f"{node} on {version}" for node, version in running.items())
    return f"a replicated class runs on several versions of Python ({named}): {MIXED_PYTHON}"


def _unreachable_message(row: dict[str, Any]) -> str:
    """Return why a node gave no answer, with its address once."""
    address, error = row["address"], row["error"]
    return f"{_named(row)}: {error}" if address == "?" or address in error else f"{_named(row)} at {address}: {error}"


def _named(row: dict[str, Any]) -> str:
    return "a node with an unknown name" if row["node"] == "?" else row["node"]
