"""The controls for slow disks, slow links and overload. Each puts back a fault that the product once had."""

from typing import Any

from aegis_replication._client.rpc.shedding import Shedding
from aegis_replication._core.consensus import voting
from aegis_replication._core.consensus.candidate import PreCandidate
from aegis_replication._core.consensus.leader import Leader
from aegis_replication._core.consensus.slow_peers import SlowPeers
from aegis_replication._core.sharding.leader_returns import LeaderReturns
from aegis_replication._server.node.status_requests import StatusRequests
from aegis_replication.simulation.mutants.mutant import Patch
from aegis_replication.transport.accepted_client import AcceptedClient
from tests.lifecycle.controls.control import Control, off
from tests.lifecycle.plan import LARGE_SEGMENT_BYTES
from tests.lifecycle.procedures.slowness import CROWD_IS_SERVED, SHARDS_STAY_AWAY, UPLOAD_ARRIVES
from tests.lifecycle.progress import KEEPS_SERVING, RATE_RETURNS


def _story(patches: list[Patch], violates: str, script: str, **plan: Any) -> Control:
    """Return a control on three nodes with the default timeouts."""
    fields = {"founders": 3, "raft": {}, "segment_bytes": LARGE_SEGMENT_BYTES}
    return Control(patches, violates, "keys", script, **fields | plan)


def _shards(count: int) -> dict[str, Any]:
    flags = {"shards": count, "strategy": "hash", "replication.replication_factor": 3}
    return {"birth": "found_with_shards", "shard_flags": flags | {"sharding.replace_after": 300_000}}


_RESIGNS = [off(Leader, "_is_outpaced", True)]

CONTROLS = {
    "leader_resigns_though_nobody_is_faster": _story(_RESIGNS, KEEPS_SERVING, "endure_even_disks"),
    "leaders_of_shards_resign": _story(_RESIGNS, KEEPS_SERVING, "endure_even_disks", **_shards(16)),
    "elections_outrun_slow_votes": _story(
        [off(voting, "awaits_election", False), off(PreCandidate, "_count_late_vote")],
        KEEPS_SERVING,
        "endure_uneven_disks",
    ),
    "burst_outlasts_timeouts": _story([off(Shedding, "on_late")], RATE_RETURNS, "endure_retried_burst"),
    "sudden_burst_is_logged": _story([off(SlowPeers, "lacks_bandwidth", False)], RATE_RETURNS, "endure_sudden_burst"),
    "waiting_clients_prevent_elections": _story(
        [off(StatusRequests, "_is_busy", False)], CROWD_IS_SERVED, "restart_before_a_crowd"
    ),
    "slow_upload_is_cut_off": _story(
        [off(AcceptedClient, "_keeps_arriving", False)], UPLOAD_ARRIVES, "upload_slowly", founders=1
    ),
    "shards_return_to_a_failing_node": _story(
        [off(LeaderReturns, "_wait_ms", 0.0)], SHARDS_STAY_AWAY, "endure_flapping_link", **_shards(3)
    ),
}
