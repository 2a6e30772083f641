"""The command `aegis status`: roles, replication lag, disk latency and health problems."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from cyclopts import App

from aegis_replication._base.ids import CATALOG_GROUP
from aegis_replication._client.rpc.blocking import ask_overview, ask_status
from aegis_replication._client.rpc.tokens import Login
from aegis_replication._core.protocol.management import ShardOverview
from aegis_replication._server.observability.rows import home_of, node_row, summary
from aegis_replication.cli import exit_codes
from aegis_replication.cli.options import FORMAT, Format, examples
from aegis_replication.cli.output import print_bytes, print_json, print_rows, say
from aegis_replication.cli.setting_differences import setting_differences
from aegis_replication.cli.shard_output import headline, overview_record, say_notes
from aegis_replication.cli.shard_status import shard_metrics, shard_problems
from aegis_replication.cli.target import TARGET, Target
from aegis_replication.errors import AegisError, Unauthenticated, Unavailable
from aegis_replication.state_machine._user.member_programs import MIXED_PYTHON, minor_version
from aegis_replication.state_machine.misdirected import KEYS_AND_VALUES
from aegis_replication.transport.kinds import TransportKind, kind_of, with_scheme
from aegis_replication.transport.tls import Tls, load_credentials

app = App(
    name="status",
    help_epilogue=examples("aegis status", "aegis status --endpoints 10.0.0.1:7480 -o json", "aegis status || page-me"),
)

_COLUMNS = (
    "node",
    "role",
    "term",
    "committed_index",
    "applied_index",
    "lag_entries",
    "flush_p50_ms",
    "flush_p99_ms",
    "flush_mode",
    "format",
    "address",
)
_SHARDED_COLUMNS = ("node", "role", "state", "replicas", "leads", "shard_lag_entries", *_COLUMNS[6:])
_TITLES = {
    "shard_lag_entries": "lag",
    "committed_index": "commit",
    "applied_index": "applied",
    "lag_entries": "lag",
    "flush_p50_ms": "flush p50 ms",
    "flush_p99_ms": "p99 ms",
    "flush_mode": "mode",
}


@app.default
def status(*, target: Target = TARGET, format: Format = FORMAT) -> int:
    """Show each node's role, replication lag and disk latency. If the cluster is unhealthy, the exit code is 7.

    Problems include a missing leader, a node that doesn't follow the leader, diverged replicas, and under-replicated
    shards. Nodes whose settings differ are reported, but don't make the cluster unhealthy.
    """
    load_credentials(target.tls())  # bad files are the caller's mistake, not a problem of each node
    nodes = ask_all(
        target.addresses(),
        timeout=min(target.timeout, 5.0),
        cluster=target.cluster,
        tls=target.tls(),
        login=target.login(),
        kind=kind_of(target.endpoints),
    )
    refusals = [node["error"] for node in nodes if node.get("is_stranger")]
    if refusals and all("error" in node for node in nodes):
        raise Unauthenticated(refusals[0])
    leader = leader_of(nodes)
    nodes, locked_out = _by_leader(nodes, leader)
    rows = [node_row(node) for node in nodes]
    _measure_lag(rows, leader)
    problems = _problems(nodes, rows, leader, locked_out)
    is_sharded, overview = any(str(CATALOG_GROUP) in node.get("groups", ()) for node in nodes), None
    if is_sharded:
        try:
            overview = _overview(nodes, leader, target)
        except (AegisError, OSError) as error:
            problems.append(f"the shards' replicas and moves are unknown: {error}")
        rows = [row | metrics for row, metrics in zip(rows, shard_metrics(nodes, overview), strict=True)]
        problems += shard_problems(nodes, overview)
    differences = list(setting_differences(nodes, leader))
    if format.output == "json":
        shards = {"shards": overview_record(overview) if overview else None} if is_sharded else {}
        print_json(summary(leader, problems, rows) | shards | {"differences": differences})
    else:
        print_rows(rows, format.output, columns=_SHARDED_COLUMNS if is_sharded else _COLUMNS, titles=_TITLES)
        if overview and format.output == "table":
            print_bytes(f" {headline(overview)}".encode())
        if overview:
            say_notes(overview)
        for note in dict.fromkeys(each for row in rows for each in row["interventions"]):
            say(f"aegis: {note}")
        held_up = (_held_back(rows), _collection_held_up(nodes))
        for note in filter(None, (*differences, *held_up, "" if is_sharded else _mixed_python(rows))):
            say(f"aegis: {note}")
    for problem in problems:
        say(f"aegis: {problem}")
    return exit_codes.UNHEALTHY if problems else exit_codes.OK


def _overview(nodes: list[dict[str, Any]], leader: str | None, target: Target) -> ShardOverview:
    """Return the shards as the catalog's leader sees them. Raises Unavailable if there is none, or it doesn't say."""
    if leader is None:
        raise Unavailable(
            "the catalog has no leader: shards that have a leader still serve requests, but no replicas move"
        )
    address = next(node["address"] for node in nodes if node["node"] == leader)
    return ask_overview(
        target.url(address), timeout=target.timeout, cluster=target.cluster, tls=target.tls(), login=target.login()
    )


def _problems(
    nodes: list[dict[str, Any]], rows: list[dict[str, Any]], leader: str | None, locked_out: list[str]
) -> list[str]:
    """Return a sentence for each thing that is wrong with a node, one of its replicas, or the home group."""
    problems = [_unreachable_message(row) for row in rows if row["error"]]
    problems += [f"{row['node']}: {row['founding']}" for row in rows if row["founding"]]
    problems += [f"{row['node']}: {row['repair']}" for row in rows if row["repair"]]
    problems += [f"{row['node']}: {row['disk_full']}" for row in rows if row["disk_full"]]
    problems += dict.fromkeys(row["states_differ"] for row in rows if row["states_differ"])
    problems += [
        f"{node} is a voter, but its data directory doesn't record that: see aegis node list" for node in locked_out
    ]
    if leader is None:
        problems.append("there is no leader with a majority")
        problems += [
            f"{row['node']} is refused by {by}: {why}" for row in rows for by, why in row["refused_by"].items()
        ]
    else:
        problems += _follower_problems(nodes, leader, locked_out)
    return problems


def _by_leader(nodes: list[dict[str, Any]], leader: str | None) -> tuple[list[dict[str, Any]], list[str]]:
    """Leave out silent nodes that are no members. Return the rest, and the voters that don't know that they are."""
    if leader is None:
        return nodes, []
    group = next(home_of(node) for node in nodes if node["node"] == leader)
    members = _members_of(group)
    known = [node for node in nodes if "error" not in node or node["node"] in members or node["node"] == "?"]
    said = {node["node"]: home_of(node).get("membership", "voter") for node in known if "error" not in node}
    return known, [voter for voter in group["voters"] if said.get(voter, "voter") != "voter"]


def _members_of(group: dict[str, Any]) -> set[str]:
    return {member for kind in ("voters", "learners", "leaving") for member in group.get(kind, ())}


def _measure_lag(rows: list[dict[str, Any]], leader: str | None) -> None:
    """Add to each row how many entries the node's state is behind the leader's log."""
    last = next((row["last_index"] for row in rows if row["node"] == leader), None)
    for row in rows:
        if last is not None and row["applied_index"] is not None:
            row["lag_entries"] = max(0, last - row["applied_index"])


def _follower_problems(nodes: list[dict[str, Any]], leader: str, locked_out: list[str]) -> list[str]:
    """Return a sentence for each node that answers and doesn't follow the leader, or leads a cluster of its own."""
    own = next(home_of(node) for node in nodes if node["node"] == leader)
    members = _members_of(own)
    found = []
    for node in nodes:
        name, group = node["node"], home_of(node)
        if name == leader or not group:
            continue
        if group["role"] == "leader" and _has_majority(nodes, name):
            found.append(
                f"{name} leads a separate cluster ({', '.join(group['voters'])}) from that of {leader}: one of the "
                "two was bootstrapped by mistake, and they don't share writes"
            )
        elif name not in members and group.get("membership") == "voter" and group["leader"] != leader:
            found.append(
                f"{name} considers itself a voter, but {leader} doesn't: it was removed while it was down, predates a "
                "recovery, or belongs to another cluster. Stop it, and empty its directory before it joins again"
            )
        elif name in members and name not in locked_out and group["leader"] != leader:
            found.append(
                f"{name} doesn't follow {leader}: it is a {group['role']} in term {group['term']}; check its log for "
                "unreachable peers"
            )
    return found


def ask_all(
    addresses: list[str],
    *,
    timeout: float,
    cluster: str = "",
    tls: Tls | None = None,
    kind: TransportKind = "tcp",
    login: Login | None = None,
) -> list[dict[str, Any]]:
    """Return the status of the nodes at `addresses` and of all nodes discovered through them.

    A node that doesn't answer is {"node": name or "?", "address": ..., "error": why}.
    """
    answers: dict[str, dict[str, Any]] = {}  # by address asked
    names: dict[str, str] = {}
    waiting = list(addresses)
    with ThreadPoolExecutor(8) as pool:
        while waiting:
            ask = partial(_ask, timeout=timeout, cluster=cluster, tls=tls, login=login)
            for address, answer in zip(waiting, pool.map(ask, [with_scheme(kind, each) for each in waiting])):
                answers[address] = answer
                names.update({at: name for name, at in answer.get("addresses", {}).items() if at})
            # Another cluster may have taken over an advertised address.
            cluster = cluster or next((answer["cluster"] for answer in answers.values() if "cluster" in answer), "")
            known = {answer.get("client_address") for answer in answers.values()}
            waiting = [at for at in sorted(names) if at not in answers and at not in known]
    found: dict[str, dict[str, Any]] = {}  # by node, or by address where the node is unknown
    for address, answer in answers.items():
        node = answer.get("node") or names.get(address)
        found.setdefault(node or address, {"address": address, **answer, "node": node or "?"})
    _add_silent_members(found)
    return [found[key] for key in sorted(found, key=lambda key: (found[key]["node"], key))]


def _add_silent_members(found: dict[str, dict[str, Any]]) -> None:
    """Add members without a known address. One such member and one silent address belong together."""
    members = set().union(*(_members_of(home_of(answer)) for answer in found.values()))
    silent = sorted(members - set(found))
    nameless = [answer for answer in found.values() if answer["node"] == "?"]
    if len(silent) == len(nameless) == 1:
        nameless[0]["node"] = silent[0]
    elif len(silent) > len(nameless):
        for member in silent:
            found[member] = {"node": member, "address": "?", "error": "no node has a connection to it"}


def _ask(address: str, timeout: float, cluster: str, tls: Tls | None, login: Login | None) -> dict[str, Any]:
    try:
        return ask_status(address, timeout=timeout, cluster=cluster, tls=tls, login=login)
    except (AegisError, OSError, ValueError) as error:
        return {"error": str(error), "is_stranger": isinstance(error, Unauthenticated)}


def leader_of(nodes: list[dict[str, Any]]) -> str | None:
    """Return the node that leads in the highest term, if a majority of voters says so."""
    leaders = [(group["term"], node["node"]) for node in nodes if (group := home_of(node)).get("role") == "leader"]
    if not leaders:
        return None
    _, leader = max(leaders)
    return leader if _has_majority(nodes, leader) else None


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
    return (
        f"the cluster uses format {written} until all members support {written + 1}: {', '.join(behind)}"
        if behind
        else ""
    )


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
