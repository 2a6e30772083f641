"""The runs of both scenarios, and the upgrades of a library that changes how recordings are replayed."""

from random import Random
from typing import Final

from msgspec.structs import replace

from aegis_replication._base.ids import NodeId
from aegis_replication.log import EntryId
from aegis_replication.simulation._differing_engines.cluster import DifferingCluster, DifferingSubject
from aegis_replication.simulation._differing_engines.engine import is_sensitive
from aegis_replication.simulation._engines import EngineKind
from aegis_replication.simulation.cluster import GROUP, Cluster
from aegis_replication.simulation.driver import Options
from aegis_replication.simulation.faults.injector import Injector
from aegis_replication.simulation.host import running
from aegis_replication.simulation.plan import Plan
from aegis_replication.simulation.replication import ReplicationRun
from aegis_replication.simulation.variants import ALTERED_STATE, Variant

_POWER_CUTS: Final = ("crash", "crash_all", "crash_in_call")
_POLLS_MAX: Final = 3_000
_PATIENCE_MS: Final = 1_500.0


class LibraryUpgrades(Injector):
    """Gives one node after another the next build, again and again. The leader comes last, at a bad moment."""

    _cluster: DifferingCluster

    def begin(self) -> None:
        """Schedule the first upgrade, and the operator's look at the cluster."""
        self._builds, self._build = self._cluster.subject.builds, 1
        self._later(self._random.uniform(300.0, 800.0), self._upgrade_next)
        self._cluster.clock.after(_PATIENCE_MS, self._roll_back_if_stuck, None)

    def _upgrade_next(self) -> None:
        cluster = self._cluster
        old = [node for node in cluster.nodes if self._builds.of_nodes.get(node, 0) != self._build]
        leader = cluster.current_leader(GROUP)
        if followers := [node for node in old if node != leader]:
            self._upgrade(self._random.choice(followers))
        elif old:
            self._upgrade_leader(old[0], self._random.random() < 0.5, _POLLS_MAX)
        else:
            self._build += 1
            self._later(self._random.uniform(300.0, 1_000.0), self._upgrade_next)

    def _upgrade_leader(self, node: NodeId, is_applied: bool, polls_left: int) -> None:
        """Wait until a follower holds an entry that only this build can replay, and perhaps until it is applied."""
        replica = self._cluster.hosts[node].replica(GROUP)
        log, others = replica.raft.log, [host for host in self._cluster.hosts.values() if host.node != node]
        is_held = any(host.is_up and host.replica(GROUP).raft.log.last == log.last for host in others)
        is_due = is_held and is_sensitive(log.last) and (replica.applied == log.last_index) == is_applied
        if polls_left and replica.raft.is_leader and not is_due:
            self._later(0.5, self._upgrade_leader, node, is_applied, polls_left - 1)
        else:
            self._upgrade(node)

    def _upgrade(self, node: NodeId) -> None:
        self._cluster.faults["library_upgraded"] += 1
        self._install(node, self._build, self._random.choice((20.0, 200.0, 1_000.0)) * self._random.random())
        self._later(self._random.uniform(50.0, 400.0), self._upgrade_next)

    def _install(self, node: NodeId, build: int, down_ms: float) -> None:
        self._cluster.crash(node, losing="nothing")
        self._builds.of_nodes[node] = build
        self._cluster.clock.after(down_ms, self._start_if_down, node)

    def _roll_back_if_stuck(self, before: EntryId | None) -> None:
        """Give a node an entry's build again, as the manual says, if the group has been stuck at it since `before`."""
        cluster, entry = self._cluster, self._find_stuck_entry()
        if entry is not None and entry == before:
            hosts = cluster.hosts.values()
            node = next(host.node for host in hosts if host.replica(GROUP).raft.repair.wanted_state == entry)
            cluster.faults["library_rolled_back"] += 1
            self._install(node, self._builds.of_terms[entry.term], 0.0)
        cluster.clock.after(_PATIENCE_MS, self._roll_back_if_stuck, None if entry == before else entry)

    def _find_stuck_entry(self) -> EntryId | None:
        """Return the entry that no member has applied, if a power cut prevents its withdrawal."""
        cluster = self._cluster
        replicas = [host.replica(GROUP) for host in running(cluster.hosts)]
        failed = [each.raft.repair.wanted_state for each in replicas if each.commands.divergence is not None]
        if not failed or len(replicas) < len(cluster.hosts) or cluster.current_leader(GROUP):
            return None
        entry, intact = max(failed), [each.raft for each in replicas if each.commands.divergence is None]
        if any(raft.log.committed >= entry.index or raft.log.has_whole(entry) for raft in intact):
            return None
        return entry if any(cluster.faults[kind] for kind in _POWER_CUTS) else None


def _upgrades_plan(plan: Plan, random: Random) -> Plan:
    """Return a plan with few other faults, so that upgrades get through. A third of them have power cuts."""
    plan = ALTERED_STATE.adjust(plan, random)
    has_power_cuts = random.random() < 0.33
    kinds = [kind for kind in plan.kinds if kind != "crash_loop" and (has_power_cuts or kind not in _POWER_CUTS)]
    return replace(plan, kinds=(*kinds, "kill"), gap_ms=random.choice((400.0, 1_500.0)), compare_every_ms=600.0)


class EngineAlteredRun(ReplicationRun):
    """A run of the variant "altered-state" on engines."""

    cluster_type, may_lose_majority = DifferingCluster, False  # an engine has no revision to lift

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, options, DifferingSubject(EngineKind.of_seed(seed), is_recorded=False), ALTERED_STATE)


class EngineUpgradeRun(ReplicationRun):
    """A run in which transactional engines can't replay some entries of leaders with another build."""

    cluster_type, may_lose_majority = DifferingCluster, False

    def __init__(self, seed: int, options: Options) -> None:
        counted = ("library_upgraded", "library_rolled_back", "replay_diverged", "state_lent", "entry_withdrawn")
        variant = Variant("engine-upgrades", "", "libraries", 0.0, _upgrades_plan, self._script, counted=counted)
        super().__init__(seed, options, DifferingSubject(EngineKind.of_seed(seed | 1), is_recorded=True), variant)

    def _script(self, cluster: Cluster) -> None:
        self._library_upgrades = LibraryUpgrades(cluster, cluster.clock.random("libraries"))
        self._library_upgrades.begin()

    def heal(self) -> None:
        """End the upgrades wherever they are, and heal the cluster."""
        self._library_upgrades.stop()
        super().heal()
