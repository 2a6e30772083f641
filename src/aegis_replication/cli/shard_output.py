"""Print the shards of a cluster and their moves, as tables and sentences for people or as JSON."""

from typing import Any

import msgspec

from aegis_replication._core.protocol.management import NodeRow, ShardOverview, ShardRow
from aegis_replication._server.observability.rows import Step, move_steps, named_shards, replica_state
from aegis_replication.cli.output import print_bytes, print_json, print_rows, quantity, say, text_or_base64
from aegis_replication.cli.typed_keys import shown_key

_GRID_NODES_MAX = 12  # with more, a column for each node is wider than a terminal
_LEGEND = "L leader, o follower, + being added, - being removed, ! missing"


def overview_record(overview: ShardOverview) -> dict[str, Any]:
    """Return the overview as `-o json` prints it."""
    added = {"is_at_rest": overview.is_at_rest, "steps": move_steps(overview)}
    return {**msgspec.structs.asdict(overview), "shards": [*map(_shard_record, overview.shards)], **added}


def _shard_record(row: ShardRow) -> dict[str, Any]:
    """Return a shard as JSON holds it: its first token as text, or else as base64."""
    record = msgspec.structs.asdict(row)
    start = text_or_base64("start", record.pop("start"))
    return record | start


# --- tables ---------------------------------------------------------------------------------------------------------


def print_map(overview: ShardOverview, output: str) -> None:
    """Print the shards by node, the nodes, and the moves. "jsonl" prints one shard a line."""
    if output == "json":
        print_json(overview_record(overview))
    elif output == "jsonl":
        print_rows(map(_shard_record, overview.shards), output)
    else:
        _print_shards(overview)
        print_bytes(b"")
        print_rows([_node_cells(row) for row in overview.nodes], "table")
        if steps := move_steps(overview):
            print_bytes(b"")
            print_rows([_step_cells(step) | {"copied": _copied_percent(step)} for step in steps], "table")
        print_bytes(f"\n {summary_line(overview)}".encode())
        print_manager_notes(overview)


def print_steps(overview: ShardOverview, output: str) -> None:
    """Print what still has to move, and why. "json" prints the whole overview, and "jsonl" one step a line."""
    if output == "json":
        print_json(overview_record(overview))
    elif output == "jsonl":
        print_rows(map(msgspec.structs.asdict, move_steps(overview)), output)
    elif steps := move_steps(overview):
        print_rows([_step_cells(step) for step in steps], "table")


def _print_shards(overview: ShardOverview) -> None:
    """Print a row for each shard, with a column for each node if they fit."""
    moving = {row.shard: row for row in overview.moving}
    titles = {f"on {row.node}": row.node for row in overview.nodes}  # a node may be called "keys"
    rows, is_range = [], overview.sharding.strategy == "range"
    for row in sorted(overview.shards, key=lambda row: row.start) if is_range else overview.shards:
        marks = {column: replica_state(node, row, moving.get(row.id)) for column, node in titles.items()}
        if len(marks) > _GRID_NODES_MAX:
            marks = {"nodes": ", ".join(f"{titles[column]} {mark}" for column, mark in marks.items() if mark != ".")}
        start = {"from key": shown_key(row.start) or None} if is_range else {}
        facts = {"keys": row.keys, "size": format_size(row.size_bytes), **start}
        rows.append({"shard": row.id, **marks, **facts, "requests/s": row.load, "last change": row.why or None})
    print_rows(rows, "table", titles=titles)
    print_bytes(f" {_LEGEND}".encode())


def _node_cells(row: NodeRow) -> dict[str, Any]:
    """Return the table's row for a node."""
    state = [row.state, *([] if row.is_answering else [f"unreachable for {format_duration(row.silent_ms / 1000.0)}"])]
    return {
        "node": row.node,
        "state": state,
        "host": row.host or None,
        "zone": row.zone or None,
        "replicas": row.replicas,
        "leads": row.leaders,
        "size": format_size(row.size_bytes) if row.is_answering else None,
        "requests/s": row.load if row.is_answering else None,
    }


def _step_cells(step: Step) -> dict[str, Any]:
    """Return the table's row for a step."""
    size = format_size(step.size_bytes) if step.what == "replica" else None
    return {
        "shard": step.shard,
        "moves": step.what,
        "from": step.sources,
        "to": step.targets,
        "size": size,
        "why": step.why,
    }


def _copied_percent(step: Step) -> str | None:
    """Return how much of a step is copied, in percent; None if it hasn't begun."""
    return None if step.copied_bytes is None else f"{100 * step.copied_bytes // max(step.size_bytes, 1)} %"


# --- sentences ------------------------------------------------------------------------------------------------------


def summary_line(overview: ShardOverview) -> str:
    """Return one line with the number of shards, what they hold, and what moves."""
    keys = "" if overview.keys is None else f", {quantity(overview.keys, 'key')}"
    size_bytes = sum(row.size_bytes for row in overview.shards)
    short = f" ({len(overview.under_replicated)} under-replicated)" if overview.under_replicated else ""
    moves = "no moves in progress" if overview.is_at_rest else "some shards aren't led by their preferred leader"
    if overview.splitting:
        moves = f"splitting {named_shards(overview.splitting)}"
    elif overview.merging:
        moves = "merging " + ", ".join(f"shard {donor} into {into}" for donor, into in overview.merging.items())
    elif overview.moving or overview.planned:
        moves = (
            f"{quantity(len(overview.moving), 'move')} in progress, {len(overview.planned)} planned, about "
            f"{format_duration(overview.remaining_s)} left"
        )
    return (
        f"{quantity(len(overview.shards), 'shard')} of {quantity(overview.sharding.replication_factor, 'replica')}"
        f"{short}{keys}, {format_size(size_bytes)}; {moves}"
    )


def print_manager_notes(overview: ShardOverview) -> None:
    """Say what the manager waits for, and what it can't reach."""
    say(*(f"aegis: {note}" for note in overview.notes))


def format_size(size_bytes: int) -> str:
    """Return a size such as "1.5 MB"."""
    for unit, scale in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if size_bytes >= scale:
            return f"{size_bytes / scale:,.1f} {unit}"
    return f"{size_bytes} B"


def format_duration(seconds: float) -> str:
    """Return a rough time such as "40 s" or "3 min"; at least "1 s"."""
    return f"{max(seconds, 1.0):.0f} s" if seconds < 120 else f"{seconds / 60:,.0f} min"
