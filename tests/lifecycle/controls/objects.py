"""The controls of CRDT objects."""

from typing import Any

from aegis_replication._client.admin import backup_copy
from aegis_replication._client.admin.object_backup import ObjectBackup
from aegis_replication._client.objects.handle import ObjectHandle
from aegis_replication._client.objects.node_choice import NodeChoice
from aegis_replication._core.objects.service.clients import Clients
from aegis_replication._core.objects.service.collector import Collector
from aegis_replication._core.objects.service.waits import Waits
from aegis_replication._core.objects.stored import Stored
from aegis_replication._server.node.probes import Readiness
from aegis_replication.simulation.mutants.mutant import Patch, around
from tests.lifecycle.clients.object_copies import HANDED_OVER, NOT_LOST
from tests.lifecycle.clients.programs import DISCOVERS
from tests.lifecycle.controls.control import TWO_SHARDS, Control, mutants, off
from tests.lifecycle.workloads import objects


def _apply_twice(update: Any, clients: Clients, *arguments: Any) -> Any:
    yield from update(clients, *arguments)
    return (yield from update(clients, *arguments))


def _skip_removal(merge: Any, stored: Stored, delta: Any, *rest: Any, **options: Any) -> Any:
    return merge(stored, delta, *rest, **options) if delta.store else iter(())


def _keep_only_totals(abandoned_actors: Any, collector: Collector, round: Any, stored: Stored) -> set[str]:
    return abandoned_actors(collector, round, stored) if stored.replica.NAME in ("GCounter", "PNCounter") else set()


async def _lag_by_one(changes: Any, handle: ObjectHandle, **options: Any) -> Any:
    previous = None
    async for value in changes(handle, **options):
        yield previous
        previous = value


def _check_readiness_alone(check_node: Any, readiness: Readiness, engine: Any, **options: bool) -> Any:
    """Keep a copying node unready, so that only its status is wrong."""
    return check_node(readiness, engine, **options) | {
        "objects": engine.objects.catch_up.read_refusal() if engine.objects else ""
    }


def _with_slow_copies(patches: list[Patch], violates: str, script: str, **plan: Any) -> Control:
    return Control(patches, violates, "objects", script, **{"slow_pieces": 20} | plan)


CONTROLS = {
    "sole_node_skips_its_handover": _with_slow_copies(
        mutants("handover_skipped"), HANDED_OVER, "replace_before_start " * 3
    ),
    "decommissioned_nodes_skip_their_handover": _with_slow_copies(
        mutants("handover_skipped"), HANDED_OVER, "decommission_several", slow_pieces=120, founders=2, **TWO_SHARDS
    ),
    "empty_objects_served": _with_slow_copies(mutants("empty_objects_served"), objects.READS_WAIT, "join"),
    "ready_without_objects": _with_slow_copies(mutants("ready_without_objects"), objects.READINESS_WAITS, "join"),
    "healthy_without_objects": _with_slow_copies(
        [*mutants("ready_without_objects"), around(Readiness, "check_node", _check_readiness_alone)],
        objects.STATUS_WAITS,
        "replace_all_stopped",
        founders=3,
    ),
    "abandoned_total_collected": _with_slow_copies(
        mutants("abandoned_total_collected"), objects.EXACT, "wait remove_failed wait wait bring_back " * 5, founders=3
    ),
    "abandoned_tombstone_collected": Control(
        [around(Collector, "_abandoned_actors", _keep_only_totals)],
        f"{objects.EXACT}|{objects.CONVERGE}",
        "objects",
        "remove_and_bring_back " * 2,
        founders=3,
        has_late_updates=True,
    ),
    "client_of_objects_discovers_nothing": Control(
        [off(NodeChoice, "refresh")], DISCOVERS, "objects", "wait " * 3, founders=2
    ),
    "update_is_applied_twice": Control([around(Clients, "_update", _apply_twice)], objects.ONCE, "objects", "wait"),
    "removal_is_not_merged": Control(
        [around(Stored, "merge", _skip_removal)], objects.EXACT, "objects", "wait " * 4, founders=2
    ),
    "levels_wait_for_nobody": Control(
        [
            off(Waits, "_meets_goal", True),
        ],
        objects.LEVELS_HOLD,
        "objects",
        "ride_out_partition " * 6,
        founders=3,
    ),
    "node_serves_an_older_state": Control(
        mutants("behind_node_answers"), objects.NEVER_OLDER, "objects", "ride_out_partition " * 6, founders=3
    ),
    "follower_misses_the_last_change": Control(
        [around(ObjectHandle, "changes", _lag_by_one)], objects.CONVERGE, "objects", "wait"
    ),
    "backup_lacks_objects": Control(
        [off(backup_copy, "fetch_objects", ObjectBackup())], NOT_LOST, "objects", "restore"
    ),
}
