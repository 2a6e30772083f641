"""The JSON that the status page draws. Its layout is private to the page, and may change in any release."""

from collections.abc import Sequence
from typing import Any, Final

from aegis_replication._core.protocol.management import ShardOverview
from aegis_replication._core.protocol.status import StatusReport
from aegis_replication._server.observability.activity import SLOT_SECONDS, ActivityPoint
from aegis_replication._server.observability.diagnosis import Diagnosis
from aegis_replication._server.observability.shard_map import move_steps, replica_state

SHARDS_MAX: Final = 256
STEPS_MAX: Final = 12
_KEY_BYTES_MAX: Final = 80


def page_state(own: StatusReport, diagnosis: Diagnosis, points: Sequence[ActivityPoint | None]) -> dict[str, Any]:
    """Return the state of the cluster for the page of the node whose status is `own`."""
    return {
        "cluster": own.cluster,
        "node": own.node,
        "leader": diagnosis.leader,
        "problems": diagnosis.problems,
        "notes": diagnosis.notes,
        "nodes": diagnosis.rows,
        "is_sharded": diagnosis.is_sharded,
        "shards": diagnosis.overview and _shard_map(diagnosis.overview),
        "slot_seconds": SLOT_SECONDS,
        "activity": points,
    }


def _shard_map(overview: ShardOverview) -> dict[str, Any]:
    """Return the shard map. Of more than SHARDS_MAX shards, those that are unhealthy or changing are listed first."""
    moving = {row.shard: row for row in overview.moving}
    notable = {*moving, *overview.splitting, *overview.merging, *overview.under_replicated}
    shown = sorted(overview.shards, key=lambda row: row.leader is not None and row.id not in notable)[:SHARDS_MAX]
    is_range = overview.sharding.strategy == "range"
    steps = move_steps(overview)
    return {
        "strategy": overview.sharding.strategy,
        "replication_factor": overview.sharding.replication_factor,
        "count": len(overview.shards),
        "keys": sum(row.keys for row in overview.shards),
        "size_bytes": sum(row.size_bytes for row in overview.shards),
        "nodes": [row.node for row in overview.nodes],
        "rows": [
            {
                "id": row.id,
                "keys": row.keys,
                "size_bytes": row.size_bytes,
                "load": row.load,
                "why": row.why,
                "start": row.start[:_KEY_BYTES_MAX].decode(errors="backslashreplace") if is_range else None,
                "marks": [replica_state(node.node, row, moving.get(row.id)) for node in overview.nodes],
            }
            for row in sorted(shown, key=lambda row: row.start if is_range else row.id)
        ],
        "steps": steps[:STEPS_MAX],
        "step_count": len(steps),
        "remaining_s": overview.remaining_s,
        "splitting": overview.splitting,
        "merging": [*overview.merging],
        "moves": overview.moves,
        "splits": overview.splits,
        "merges": overview.merges,
    }
