"""The controls of the engine whose handlers change with each start, and run only on the leader."""

from typing import Any

from aegis_replication._core.sharding.recorded_pruning import RecordedShard
from aegis_replication._core.transactions.recordings import OF_PRUNING
from aegis_replication.simulation.mutants.mutant import around
from tests.lifecycle.controls.control import Control, mutants
from tests.lifecycle.plan import RECORDED_ENGINE
from tests.lifecycle.rows import EQUAL_ROWS, NO_LOST_UPDATE


def _run_own_prune(run_recording: Any, shard: RecordedShard, logged: Any) -> Any:
    return shard._prune_piece() if logged.code == OF_PRUNING else run_recording(shard, logged)


CONTROLS = {
    "recording_before_log_applied": Control(
        mutants("dry_run_before_log_applied"),
        NO_LOST_UPDATE,
        "engine_transactions",
        "set_leases restart_all " * 2,
        state_machine=RECORDED_ENGINE,
        founders=3,
    ),
    "replicas_run_their_own_prune": Control(
        [around(RecordedShard, "_run_recording", _run_own_prune)],
        EQUAL_ROWS,
        "keys",
        "split",
        state_machine=RECORDED_ENGINE,
        birth="found_with_shards",
        founders=2,
        shard_flags={"shards": 1, "strategy": "hash", "replication.replication_factor": 2},
    ),
}
