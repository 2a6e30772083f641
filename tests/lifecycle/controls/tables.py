"""The controls of the guarantees of `shard_by`."""

from dataclasses import replace
from typing import Any

from aegis_replication._core.engines.recordings import RecordedParticipant
from aegis_replication.config.per_replica import ReplicaInfo
from aegis_replication.simulation.mutants.mutant import Patch, around
from aegis_replication.sqlite._shards import write_check
from aegis_replication.sqlite._shards.adoption import Adoption
from aegis_replication.sqlite._shards.faults import StrayRows
from aegis_replication.sqlite._shards.halves import Halves
from aegis_replication.sqlite._shards.written_rows import WrittenRows
from tests.lifecycle.controls.control import Control, off
from tests.lifecycle.plan import ENGINES
from tests.lifecycle.procedures.shards import FAULT_FOUND, REPAIR_NOTICED
from tests.lifecycle.workloads.tables import IDS_UNIQUE, OWN_ROWS_ONLY, ROWS_KEPT, SHARED_EQUAL


def _prune_everything(prune: Any, halves: Halves, db: Any, replica: ReplicaInfo, after: Any) -> Any:
    return prune(halves, db, replace(replica, tokens=(b"", b"")), after)


def _growing(patch: Patch, violates: str) -> Control:
    """Return the control of a database that begins without a declaration, and ends with several shards."""
    script = "wait adopt enable_shards split split wait wait"
    return Control([patch], violates, "tables", script, state_machine=ENGINES[2])


def _upgrading(patch: Patch, violates: str) -> Control:
    """Return the control of a shard without a declaration, whose data breaks a rule."""
    return Control(
        [patch],
        violates,
        "tables",
        "wait adopt_faulty_data split wait",
        state_machine=ENGINES[2],
        birth="found_with_shards",
        founders=2,
        shard_flags={"shards": 1, "strategy": "hash", "replication.replication_factor": 2},
    )


CONTROLS = {
    "scan_finds_no_stray_row": _upgrading(off(StrayRows, "count"), FAULT_FOUND),
    "repair_causes_no_scan": _upgrading(around(Adoption, "repair", lambda _, __, handle: handle()), REPAIR_NOTICED),
    "pruning_deletes_own_rows": _growing(around(Halves, "prune", _prune_everything), ROWS_KEPT),
    "shards_count_the_same_ids": _growing(off(write_check, "turn_of", 0), IDS_UNIQUE),
    "committed_parts_are_dropped": _growing(off(RecordedParticipant, "_apply"), SHARED_EQUAL),
    "written_rows_unchecked": _growing(off(WrittenRows, "require_allowed"), OWN_ROWS_ONLY),
}
