"""Scenarios in which most nodes use the disk store. The others stay in memory, so the two stores are compared."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from aegis_replication._base.ids import GroupId
from aegis_replication._core.consensus.raft import Raft
from aegis_replication.errors import CorruptRecord, InvariantBroken
from aegis_replication.simulation.driver import Options, Run
from aegis_replication.simulation.host import Host
from aegis_replication.simulation.store_engine import SimulatedEngine

FAULT_COUNTERS: Final = (
    "store_converted",
    "store_unflushed_lost",
    "store_overloaded",
    "store_damaged",
    "store_cache_evicted",
    "store_read_blocked",
)

_FAULT_GAP_MS: Final = 60.0
_LEADER_BLOCKED_MS: Final = 400.0
_RECOVERY_TIMEOUT_MS: Final = 20_000.0


class DiskStoreRun(Run):
    """A run of another scenario, with conversions and faults of the disk store on top of its own."""

    def __init__(self, make_run: Callable[[int, Options], Any], seed: int, options: Options) -> None:
        self._inner_run = make_run(seed, options)
        self.cluster, self.counted = self._inner_run.cluster, (*self._inner_run.counted, *FAULT_COUNTERS)
        self._random = self.cluster.clock.random("disk store")
        self._is_healed = False

    def start(self) -> None:
        """Restart most nodes with the disk store, then start the other scenario."""
        for host in self.cluster.hosts.values():
            if self._random.random() < 0.75:
                host.disk.store = SimulatedEngine()
                self._restart(host)
        self._inner_run.start()

    def _restart(self, host: Host) -> None:
        self.cluster.crash(host.node, losing="nothing")
        self.cluster.start(host.node)

    def inject_faults(self) -> None:
        """Inject the faults of both scenarios."""
        self._inject_store_fault()
        self._inner_run.inject_faults()

    def _inject_store_fault(self) -> None:
        """Inject one fault, and schedule the next one."""
        if self._is_healed:
            return
        cluster, random = self.cluster, self._random
        cluster.clock.after(random.expovariate(1 / _FAULT_GAP_MS), self._inject_store_fault)
        host, chance = cluster.hosts[random.choice(cluster.nodes)], random.random()
        engine = host.disk.store
        if engine is None:
            if chance < 0.05:  # takes effect at the next start
                host.disk.store = SimulatedEngine()
                cluster.faults["store_converted"] += 1
        elif chance < 0.1:
            engine.is_overloaded = True
            cluster.clock.after(random.uniform(10.0, 200.0), setattr, engine, "is_overloaded", False)
            cluster.faults["store_overloaded"] += 1
        elif chance < 0.15:
            self._corrupt_key(host, engine)
        else:
            engine.flush_after = random.randint(1, 4)
            engine.uncached = set(engine.flushed_keys())
            cluster.faults["store_cache_evicted"] += 1

    def _corrupt_key(self, host: Host, engine: SimulatedEngine) -> None:
        """Make one durable key unreadable, if the plan has bit rot and other nodes can repair the state."""
        keys = engine.flushed_keys()
        if (
            keys
            and "rot" in self._inner_run.plan.kinds
            and host.is_up
            and self._inner_run.nemesis.rot.claim_state(host)
        ):
            engine.rotten_key, engine.needs_repair = self._random.choice(keys), True
            self.cluster.faults["store_damaged"] += 1
            self.cluster.clock.after(2 * _FAULT_GAP_MS, self._watch_repair, host, engine)

    def _watch_repair(self, host: Host, engine: SimulatedEngine) -> None:
        """Let a compaction meet the damage if no read has, and note when all states are repaired."""
        if engine.rotten_key is not None:
            with suppress(CorruptRecord):
                engine.verify(engine.rotten_key)
        elif host.is_up and not any(
            each.raft.repair.lacks_state or each.loading for each in host.groups.replicas.values()
        ):
            engine.needs_repair = False
            return
        self.cluster.clock.after(_FAULT_GAP_MS, self._watch_repair, host, engine)

    def heal(self) -> None:
        """Heal the cluster, and then convert each node to the memory store, which reads back all that is durable."""
        self._is_healed = True
        self._inner_run.heal()
        self._block_leader()
        for host in self.cluster.hosts.values():
            if host.is_up and host.disk.store is not None:
                host.disk.put_back()
                host.disk.store.is_retiring = True
                self._restart(host)
                if not host.is_up:
                    raise InvariantBroken("starts after every crash", f"{host.node} can't convert: {host.damage}")
        self.cluster.recover(within_ms=_RECOVERY_TIMEOUT_MS)

    def _block_leader(self) -> None:
        """Block a leader as a slow read of its store would, and check that its followers wait for it."""
        hosts = [host for host in self.cluster.hosts.values() if host.is_up]
        leader = next((host for host in hosts if host.leads and host.disk_state is not None), None)
        if leader is None:
            return
        followers = {group: _followers(leader, group, hosts) for group in leader.groups.replicas}
        self.cluster.faults["store_read_blocked"] += 1
        self.cluster.pause(leader.node)
        self.cluster.run(_LEADER_BLOCKED_MS)
        self.cluster.resume(leader.node)
        for group, rafts in followers.items():
            is_connected = all(leader.node in raft.peer_infos for raft in rafts)
            if is_connected and any(raft.leader != leader.node for raft in rafts):
                raise InvariantBroken("a slow read costs no leadership", f"group {group} has abandoned {leader.node}")

    def check(self) -> None:
        """Check what the other scenario checks."""
        self._inner_run.check()

    def report_fields(self) -> dict[str, Any]:
        """Return the fields of the other scenario."""
        return dict(self._inner_run.report_fields())


def _followers(leader: Host, group: GroupId, hosts: list[Host]) -> list[Raft]:
    """Return the other members of a group. Returns none unless all follow `leader`, and no transfer is in progress."""
    own = leader.groups.replicas[group].raft
    members = [host for host in hosts if host is not leader and host.node in own.configuration.members]
    rafts = [host.groups.replicas[group].raft for host in members if group in host.groups.replicas]
    is_stable = all(raft.leader == leader.node and raft.term == own.term for raft in rafts)
    return rafts if is_stable and own.is_leader and own.leadership_transfer is None else []
