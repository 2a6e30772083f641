"""Bugs of the Raft core that only the explorer is asked to find. The simulator's mutants are available too."""

from math import inf

from msgspec.structs import replace

from aegis_replication._core.consensus.contact import HeartbeatRounds
from aegis_replication._core.consensus.leader import Leader
from aegis_replication._core.consensus.leader_lease import LeaderLease
from aegis_replication._core.consensus.messages import AppendReply
from aegis_replication._core.consensus.view import ReplicaView
from aegis_replication.simulation import mutants
from aegis_replication.simulation.mutants.mutant import Mutant, MutantGroup

bugs = MutantGroup()


@bugs.around(ReplicaView, "snapshot_meta")
def snapshot_has_newest_members(snapshot_meta, view):
    """A snapshot stores the newest configuration, which may never be committed."""
    return replace(snapshot_meta(view), configuration=view._state.configurations.current.encode())


@bugs.around(LeaderLease, "until_ms")
def read_lease_never_ends(until_ms, lease, lease_ms):
    """A read lease never expires."""
    return inf if until_ms(lease, lease_ms) > 0 else -inf


@bugs.around(Leader.handlers, AppendReply)
def old_reply_confirms_read(on_append_reply, leader, source, message):
    """A reply to an earlier round of heartbeats counts for the current one."""
    return on_append_reply(leader, source, replace(message, round=message.round and leader.heartbeat_rounds.round))


@bugs.around(HeartbeatRounds, "confirm_reads")
def learner_confirms_read(confirm_reads, contact):
    """A learner's reply to a round of heartbeats counts as that of a voter."""
    configuration, rounds = contact._state.configurations.current, contact.rounds
    for learner, voter in zip(configuration.learners, reversed(configuration.voters), strict=False):
        rounds[voter] = max(rounds.get(voter, 0), rounds.get(learner, 0))
    confirm_reads(contact)


def find(name: str) -> Mutant:
    """Return the mutant of this module or of the simulator that has this name. Raises InvalidArgument."""
    return next((each for each in bugs.mutants if each.name == name), None) or mutants.find(name)
