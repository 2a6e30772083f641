"""The state of a simulated cluster: which nodes run, whether all have caught up, and a description for people."""

from collections.abc import Iterable, Mapping

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._core.consensus.raft import Raft
from aegis_replication.log import EntryId
from aegis_replication.simulation.host import Host

Hosts = Mapping[NodeId, Host]


def running(hosts: Hosts) -> list[Host]:
    """Return the hosts whose processes run."""
    return [host for host in hosts.values() if host.is_up]


def holding(hosts: Iterable[Host], group: GroupId) -> list[Host]:
    """Return those of `hosts` that have a replica of `group`."""
    return [host for host in hosts if group in host.engine.replicas]


def hold_the_same(hosts: Hosts, group: GroupId) -> bool:
    """Return whether all members of `group` have applied the same entry, and none has a later one in its log."""
    rafts = [host.replica(group).raft for host in holding(running(hosts), group)]
    members = max(rafts, key=lambda raft: raft.log.committed).configuration.members
    replicas = [hosts[name].replica(group) for name in sorted(members)]
    if len({(replica.applied, replica.raft.log.last) for replica in replicas}) > 1:
        return False
    return bool(replicas) and replicas[0].applied == replicas[0].raft.log.last_index


def has_caught_up(hosts: Hosts, group: GroupId, goals: dict[GroupId, EntryId]) -> bool:
    """Return whether every member has applied what was the leader's last entry when the leader was first seen here.

    That entry is kept in `goals`, which the caller passes again. No change of members may be under way either. Clients
    may go on meanwhile, so there need be no moment at which all members have applied the same entry.
    """
    if not all(host.is_up or host.is_retired for host in hosts.values()):
        return False
    leading = [raft for host in running(hosts) if (raft := host.replica(group).raft).is_leader]
    if not leading:
        return False
    leader = max(leading, key=lambda raft: raft.term)
    log, members = leader.log, leader.configuration
    if any(raft is not leader and (raft.node in members.members or _is_refused(hosts, raft)) for raft in leading):
        return False
    if members.is_joint or members.promotions:
        return False
    replicas = [hosts[name].replica(group) for name in members.members]
    goal = goals.get(group)
    if goal is None or log.term_at(goal.index) not in (goal.term, None):
        goals[group] = log.last
        return False
    return log.committed >= goal.index and all(replica.applied >= goal.index for replica in replicas)


def _is_refused(hosts: Hosts, leader: Raft) -> bool:
    """Return whether any peer refuses a leader that was removed, so that the leader hears of its removal.

    None does if all peers that it knows were removed too, or are down.
    """
    return any(hosts[peer].judge_peer(hosts[leader.node]) for peer in leader.peer_addresses)


def describe_hosts(hosts: Hosts, within_ms: float) -> str:
    """Say where each node stands after it has had `within_ms` to catch up."""
    lines = [f"healed for {within_ms:.0f} ms of virtual time, but:"]
    for name, host in hosts.items():
        if not host.is_up:
            lines.append(f"{name} is {host.state} ({host.damage})")
            continue
        for group, replica in host.engine.replicas.items():
            raft = replica.raft
            lines.append(
                f"{name} group {group}: {raft.role} of term {raft.term}, leader {raft.leader}, last {raft.log.last}, "
                f"committed {raft.log.committed}, applied {replica.applied}, {raft.configuration}"
            )
    return "\n  ".join(lines)
