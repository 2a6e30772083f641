"""Mutants of the shards of a program's own machine: when their files are deleted, and what a failed one may do."""

from contextlib import suppress
from typing import Any, NoReturn

import msgspec

from aegis_replication._base.ids import GroupId
from aegis_replication._core.assembly.sharded_groups import ShardedGroups
from aegis_replication._core.consensus.progress import Progress
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.events import Requested, SnapshotsDropped
from aegis_replication._core.replica.replica import Replica
from aegis_replication.shard.catalog import Placement
from aegis_replication.simulation.mutants.mutant import MutantGroup, around, instead, replaced
from aegis_replication.state_machine.commands import NO_SESSION, encode_command
from aegis_replication.state_machine.own import MachineFailed, OwnMachine

bugs = MutantGroup(scenario="own-shards")


@bugs.instead(ShardedGroups, "_on_snapshots_dropped")
def files_kept_after_move(groups: ShardedGroups, event: SnapshotsDropped) -> None:
    """A replica that has moved away leaves the files of its machine."""
    groups.freeing.on_dropped(event.group, groups.now_ms)


bugs.add(
    "leftover_files_kept",
    "a starting node keeps the files of a machine that a crash has left without a log",
    instead(ShardedGroups, "_delete_leftover_files", lambda groups: None),
)


# The files must also survive the move, or a new replica would find none.
@bugs.around(ShardedGroups, "_open", also=instead(ShardedGroups, "_on_snapshots_dropped", files_kept_after_move))
def old_files_reused(open_replica: Any, groups: ShardedGroups, placement: Placement, effects: Effects) -> None:
    """A replica that comes back to a node opens the files of the earlier one."""
    with replaced(groups._options.own, "drop", lambda shard: None):
        open_replica(groups, placement, effects)


@bugs.around(ShardedGroups, "_free")
def files_deleted_before_log(free: Any, groups: ShardedGroups, shard: GroupId, effects: Effects) -> None:
    """A machine's files are deleted before the removal of its log is durable."""
    free(groups, shard, effects)
    if groups._options.own is not None:
        groups._options.own.drop(shard)


def _forget_failure(fail: Any, machine: OwnMachine, error: Exception) -> NoReturn:
    """Raise MachineFailed, and let later calls reach the machine."""
    with suppress(MachineFailed), replaced(machine, "_failure", ""):
        fail(machine, error)
    raise MachineFailed(str(error))


# The replica and the machine's wrapper each refuse the read.
@bugs.around(Replica, "on_request", also=around(OwnMachine, "_fail", _forget_failure))
def halted_replica_serves(on_request: Any, replica: Replica, event: Requested, effects: Effects) -> None:
    """A replica whose handler has raised answers reads from its half-changed state."""
    with replaced(replica.commands.status, "halted", ""):
        on_request(replica, event, effects)


bugs.add(
    "handler_stops_node",
    "an exception in the handler of one shard stops the whole node",
    instead(OwnMachine, "contain_failures", lambda machine: None),
)


bugs.add(
    "unready_replica_promoted",
    "a leader promotes a learner that holds the log, but has no usable state",
    instead(Progress, "on_unready", lambda progress, until_ms: None),
)


@bugs.around(OwnMachine, "unwrap")
def session_lost_with_envelope(unwrap: Any, machine: OwnMachine, command: bytes) -> bytes:
    """A command loses its session when it is taken out of its envelope, so a retry is applied again."""
    logged = unwrap(machine, command)
    return command if logged == command else encode_command(NO_SESSION, 0, 0, msgspec.msgpack.decode(logged)[-1])
