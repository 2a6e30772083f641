"""Checks that the floor never costs an intact voter its vote."""

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._core.consensus.messages import Floor, VoteReply
from aegis_replication.errors import InvariantBroken
from aegis_replication.log import EntryId
from aegis_replication.simulation.checkers.durability import DurabilityChecker
from aegis_replication.simulation.host import Host

_LOSSES = ("older_copy", "rot_tail")
"""The faults after which a directory lacks entries that it has acknowledged."""


class FloorChecker:
    """Watches the floors of all groups."""

    def __init__(self, durability: DurabilityChecker) -> None:
        self._durability = durability
        self._announced: dict[GroupId, EntryId] = {}

    def on_announced(self, host: Host, group: GroupId, message: Floor) -> None:
        """Check that a new floor is durable on all voters."""
        if group in self._announced and message.entry <= self._announced[group]:
            return
        self._announced[group] = message.entry
        host.disk.faults["floor_raised"] += 1
        configuration = host.replica(group).raft.configuration
        holders = self._durability.holders(group, message.entry)
        if lacking := sorted({*configuration.voters, *configuration.outgoing}.difference(holders)):
            raise InvariantBroken(
                "every voter holds the floor",
                f"group {group}: {host.node} raises it to {message.entry}, which {', '.join(lacking)} never had",
            )

    def on_vote(self, host: Host, group: GroupId, candidate: NodeId, message: VoteReply) -> None:
        """Check that a vote is below the floor only after a fault has taken acknowledged entries."""
        if not message.is_below_floor:
            return
        host.disk.faults["vote_below_floor"] += 1
        if not any(host.disk.faults[kind] for kind in _LOSSES):
            raise InvariantBroken(
                "every voter holds the floor", f"group {group}: {host.node} is below the floor of {candidate}"
            )
