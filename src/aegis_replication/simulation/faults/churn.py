"""Faults: membership changes, leadership transfers and wiped disks."""

from random import Random

import msgspec

from aegis_replication._base.ids import NodeId
from aegis_replication._core.consensus.changes import (
    AddLearner,
    Demote,
    MemberChange,
    Promote,
    Remove,
    Replace,
    SetAddress,
)
from aegis_replication._core.consensus.configuration import Configuration
from aegis_replication._core.protocol.admin import AdminRequest, Jointly, Transfer
from aegis_replication.simulation.cluster import GROUP, Cluster
from aegis_replication.simulation.faults.injector import Injector
from aegis_replication.simulation.operator import Operator, Task
from aegis_replication.simulation.plan import Plan

HOSTS_MAX = 12
MEMBERS_MAX = 7

_COUNTER_BY_CHANGE_TYPE = {
    AddLearner: "member_added",
    Promote: "member_promoted",
    Demote: "member_demoted",
    Remove: "member_removed",
    Replace: "member_replaced",
    SetAddress: "address_changed",
    Transfer: "leader_transferred",
}


class MembershipChurn(Injector):
    """An operator that requests random membership changes, and always completes the repair of a wiped node."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        super().__init__(cluster, random)
        self._operator: Operator = cluster.add_operator()
        # The member that was wiped and is not yet re-added or replaced. There is at most one.
        self.wiped_node: NodeId | None = None

    def inject_change_members(self) -> None:
        """Request a random membership change, which the leader may refuse."""
        configuration = self._configuration()
        if configuration is None or self.wiped_node is not None or not self._operator.is_idle:
            return
        if self._has_damaged_store(configuration):
            return  # with fewer voters, the intact ones might be unable to elect the leader that repairs it
        change = self._draw_member_change(configuration)
        if change is not None:
            is_joint = self._random.random() < 0.3 and not isinstance(change, AddLearner | Replace | SetAddress)
            self._submit_request(Jointly(change) if is_joint else change)

    def _draw_member_change(self, configuration: Configuration) -> MemberChange | None:
        random, voters, learners = self._random, configuration.voters, configuration.learners
        chance = random.random()
        if learners and chance > 0.7:  # preferred, because few nodes stay learners for long
            return Promote(random.choice(learners))
        if chance < 0.25 and len(configuration.members) < MEMBERS_MAX:
            new = self._new_host()
            return None if new is None else AddLearner(*new, promote=random.random() < 0.4)
        if chance < 0.45 and len(voters) > 1:
            new = self._new_host()
            return None if new is None else Replace(random.choice(voters), *new)
        if chance < 0.6 and learners:
            return Promote(random.choice(learners))
        if chance < 0.75 and len(voters) > 1:
            return Demote(random.choice(voters))
        if chance < 0.84:
            return SetAddress(random.choice(voters), f"10.0.0.{random.randint(1, 250)}:7481")
        removable = [*learners, *(voters if len(voters) > 2 else ())]
        return Remove(random.choice(removable)) if removable else None

    def inject_transfer_leader(self) -> None:
        """Request a leadership transfer to a random voter, or to the leader's choice. The voter may be killed."""
        configuration = self._configuration()
        if configuration is not None and self._operator.is_idle:
            target = self._random.choice((None, *configuration.voters))
            self._submit_request(Transfer(target))
            if target is not None and self._random.random() < 0.3:
                self._later(self._random.uniform(0.0, 5.0), self._kill_transfer_target, target)

    def _kill_transfer_target(self, node: NodeId) -> None:
        """Kill the process of `node`, just before or after the leader receives the request. The nemesis restarts it."""
        if self._cluster.hosts[node].is_up:
            self._cluster.crash(node, losing="nothing")
            self._cluster.faults["transfer_target_killed"] += 1

    def remove(self, node: NodeId) -> None:
        """Request the removal of `node`, unless another change is in progress."""
        if self.wiped_node is None and self._operator.is_idle:
            self._submit_request(Remove(node))

    def inject_wipe(self) -> None:
        """Restart a voter on an empty disk. The operator then removes it, and adds it or a new node."""
        cluster, configuration, victim = self._cluster, self._configuration(), self._choose_to_wipe()
        if configuration is None or victim is None:
            return
        self.wiped_node = victim
        leading = [node for node in configuration.voters if cluster.hosts[node].replica(GROUP).raft.is_leader]
        if len(configuration.voters) % 2 and len(leading) == 1 and victim != leading[0] and self._random.random() < 0.5:
            self._wipe_in_majority(victim, leading[0], configuration)
        else:
            self._wipe(victim)

    def wipe_without_partition(self) -> None:
        """Wipe a voter as `inject_wipe` does, but without a network partition."""
        if (victim := self._choose_to_wipe()) is not None:
            self.wiped_node = victim
            self._wipe(victim)

    def _choose_to_wipe(self) -> NodeId | None:
        """Return a voter that is safe to wipe, or None. All members must know its incarnation."""
        configuration = self._configuration()
        if configuration is None or self.wiped_node is not None or not self._operator.is_idle:
            return None
        known = [node for node in configuration.voters if self._is_incarnation_known(node, configuration)]
        if configuration.is_joint or len(configuration.voters) < 3 or not known:
            return None
        return self._random.choice(known)

    def _wipe_in_majority(self, victim: NodeId, leader: NodeId, configuration: Configuration) -> None:
        """Let a bare majority commit entries, then wipe `victim` and partition it with the other nodes.

        If the wiped node's vote counted, that side would be a majority that lacks committed entries.
        """
        cluster = self._cluster
        timeout_ms = cluster.hosts[leader].settings.config.election_timeout_max_ms
        rest = [node for node in configuration.voters if node not in (victim, leader)]
        self._random.shuffle(rest)
        half = len(rest) // 2  # the number that stay with the leader
        behind = [node for node in cluster.nodes if node not in (victim, leader, *rest[:half])]
        cluster.partition([leader, victim, *rest[:half]], behind)
        cluster.clock.after(1.5 * timeout_ms, self._wipe_and_isolate, victim, [leader, *rest[:half]], configuration)

    def _wipe_and_isolate(self, victim: NodeId, before: list[NodeId], configuration: Configuration) -> None:
        cluster = self._cluster
        cluster.network.heal()
        if self._is_stopped or not self._is_incarnation_known(victim, configuration):
            self.wiped_node = None
            return
        cluster.partition(before, [node for node in cluster.nodes if node not in before])
        timeout_ms = cluster.hosts[victim].settings.config.election_timeout_max_ms
        cluster.clock.after(6.0 * timeout_ms, cluster.network.heal)
        self._wipe(victim)

    def _wipe(self, victim: NodeId) -> None:
        """Wipe and restart `victim`, and schedule its repair."""
        cluster = self._cluster
        cluster.faults["disk_wiped"] += 1
        cluster.wipe(victim)
        cluster.start(victim)
        new = self._new_host() if self._random.random() < 0.4 else None
        if new is not None:
            # Not `Replace`: it would wait for the newcomer, and meanwhile the wiped one counts among the voters.
            requests: list[AdminRequest] = [Remove(victim), AddLearner(*new, promote=True)]
        else:
            host = cluster.hosts[victim]
            told = host.peer_info
            incarnation = told.incarnation if self._random.random() < 0.5 else 0  # operators seldom know it
            requests = [Remove(victim), AddLearner(victim, told.peer_address, incarnation, promote=True)]
        repair = Task(requests, self._on_repaired, must=True)
        cluster.clock.after(200.0 + 600.0 * self._random.random(), self._operator.do, repair)

    def _is_incarnation_known(self, node: NodeId, configuration: Configuration) -> bool:
        """Return whether all members are up and intact, and have applied the incarnation of `node`.

        If another disk were corrupt, `node` could hold the last copy of an acknowledged write.
        """
        hosts = [self._cluster.hosts[member] for member in configuration.members]
        wanted = self._cluster.hosts[node].peer_info.incarnation
        if not all(host.is_up for host in hosts):
            return False
        if self._has_damaged_store(configuration):
            return False  # its replicas may not have detected the damage yet
        rafts = [host.replica(GROUP).raft for host in hosts]
        return all(
            not raft.repair.is_needed and raft.configurations.oldest.incarnations.get(node) == wanted for raft in rafts
        )

    @property
    def is_settled(self) -> bool:
        return self._operator.is_idle and self.wiped_node is None

    # --- helpers ---

    def _configuration(self) -> Configuration | None:
        """Return the configuration of the leader with the highest term, or None without a leader."""
        leader = self._cluster.current_leader(GROUP)
        return None if leader is None else self._cluster.hosts[leader].replica(GROUP).raft.configuration

    def _has_damaged_store(self, configuration: Configuration) -> bool:
        """Return whether a member's disk store needs a repair."""
        return any(self._cluster.hosts[member].disk.is_store_damaged for member in configuration.members)

    def _new_host(self) -> tuple[NodeId, str, int] | None:
        """Start an empty node and return its name, address and incarnation; None if there are too many hosts."""
        cluster = self._cluster
        if len(cluster.hosts) >= HOSTS_MAX:
            return None
        host = cluster.add_node()
        return host.node, host.peer_info.peer_address, host.peer_info.incarnation

    def _submit_request(self, request: AdminRequest) -> None:
        self._cluster.trace.note("operator", "asks for", request)
        self._request(request, self._on_done)

    def _on_done(self, request: AdminRequest, done: bool) -> None:
        if done:
            what = request.change if isinstance(request, Jointly) else request
            self._cluster.faults[_COUNTER_BY_CHANGE_TYPE[type(what)]] += 1
            if isinstance(request, Jointly):
                self._cluster.faults["change_joint"] += 1

    def _on_repaired(self, request: AdminRequest, done: bool) -> None:
        """Handle a completed step in the repair of a wiped node."""
        self._on_done(request, done)
        if isinstance(request, AddLearner) and self.wiped_node is not None:
            if request.node != self.wiped_node:
                # The node was replaced. If left running, wiped initial voters could bootstrap a second cluster.
                self._cluster.retire(self.wiped_node)
            self.wiped_node = None


KINDS = ("change_members", "transfer_leader", "wipe")

FAULT_COUNTERS: tuple[str, ...] = (
    *_COUNTER_BY_CHANGE_TYPE.values(),
    "change_joint",
    "transfer_target_killed",
    "disk_wiped",
    "wiped_refused",
    "stranger_refused",
)


def add_churn_to_plan(plan: Plan, random: Random) -> Plan:
    """Return `plan`, sometimes with election priorities, or with membership changes and fewer other faults."""
    chance = random.random()
    names = [chr(ord("a") + number) for number in range(plan.nodes)]
    if chance > 0.4:
        # Use different priorities, one of them 0. In a cluster of two, that node often has to lead anyway, because it
        # may hold entries that the other has lost.
        if chance > (0.6 if plan.nodes == 2 else 0.9):
            priorities = {name: random.choice((1, 1, 2, 3)) for name in names}
            priorities[random.choice(names)] = 0
            return msgspec.structs.replace(plan, priorities=priorities)
        return plan
    kinds = tuple(kind for kind in plan.kinds if random.random() < 0.5)
    churn = tuple(kind for kind in KINDS if random.random() < 0.7) or KINDS
    # Repeat the kinds so that changes often overlap.
    return msgspec.structs.replace(plan, groups=1, kinds=(*kinds, *churn, *churn, "change_members", *churn))
