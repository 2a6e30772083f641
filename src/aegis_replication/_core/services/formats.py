"""The refusal of a command that needs a later entry format than its group has."""

from aegis_replication._core.consensus.raft import Raft
from aegis_replication._core.protocol import wire
from aegis_replication._core.transactions.recordings import NeedsRecordings
from aegis_replication._keys.instances.messages import InstanceCommand
from aegis_replication.log import ENTRY_FORMATS, FORMAT_COORDINATION, FORMAT_UPDATES
from aegis_replication.state_machine.base import Failure
from aegis_replication.state_machine.coordination import Track
from aegis_replication.state_machine.message import Message


def format_refusal(raft: Raft, command: Message) -> Failure | None:
    """Return None if the group has the format that `command` needs, or else a refusal that names who lacks it.

    This check keeps a command out of the log until all members can read its entry format. It also makes a new group
    stop waiting for members that have never connected, so that the client's retry succeeds.
    """
    if raft.configuration.format >= (format_lowest := command.format_lowest):
        return None
    members, infos = sorted(raft.configuration.members), raft.peer_infos
    what = f"{_features_of(command)} need entry format {format_lowest} on all members"
    is_limited = raft.format_limit < format_lowest  # a shard waits for all nodes of its cluster
    awaited = sorted(infos) if is_limited else members
    if old := [node for node in awaited if node in infos and infos[node].format_highest < format_lowest]:
        return Failure(wire.INVALID, f"{what}: upgrade {', '.join(old)}, or raise format_highest there")
    # Clients have another way to do what FORMAT_UPDATES adds, so they must not wait for a node that is down.
    status = wire.INVALID if format_lowest == FORMAT_UPDATES else wire.REFUSED
    if absent := [node for node in members if node not in infos]:
        raft.switch_format_early()
        return Failure(status, f"{what}: start {', '.join(absent)}, or remove it from the members")
    if is_limited:
        return Failure(status, f"{what} of the cluster: start or remove the nodes that are down (aegis status)")
    return Failure(wire.REFUSED, f"{what}, and the group is about to switch to it: try again")


def _features_of(command: Message) -> str:
    """Name the features that `command` uses. Some formats have added several unrelated ones."""
    if isinstance(command, NeedsRecordings):
        return "the commands of RecordedSQLiteEngine"
    if command.format_lowest != FORMAT_COORDINATION:
        return ENTRY_FORMATS[command.format_lowest]
    if command.needs_tracking or isinstance(command, Track):
        return "watches, leases, expiring keys and snapshots"
    return "instances of classes" if isinstance(command, InstanceCommand) else "ranges in transactions"
