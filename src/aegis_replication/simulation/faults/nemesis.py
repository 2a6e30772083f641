"""The nemesis, which injects the faults of a plan while clients work."""

from random import Random

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._core.consensus.messages import AppendReply, Message, RequestVote, VoteReply
from aegis_replication._core.protocol import wire
from aegis_replication.log import EntryId
from aegis_replication.simulation.cluster import Cluster
from aegis_replication.simulation.disk import LOG, DiskSpeed
from aegis_replication.simulation.faults.bit_rot import BitRot
from aegis_replication.simulation.faults.churn import MembershipChurn
from aegis_replication.simulation.faults.injector import Injector
from aegis_replication.simulation.faults.leaders import IsolatedLeader, Overload, StaleAcks
from aegis_replication.simulation.faults.snapshot_transfers import TransferFaults, TransferPlan
from aegis_replication.simulation.faults.timing import ClockFaults, ClockPlan
from aegis_replication.simulation.faults.wrong_data import DiskRollbacks
from aegis_replication.simulation.host import Host, running
from aegis_replication.simulation.network import Weather
from aegis_replication.simulation.plan import HEAVY, Plan
from aegis_replication.simulation.sectors import SECTOR_BYTES


class Nemesis(Injector):
    """Injects faults at random times. Each fault ends after a random duration, or when the cluster is healed."""

    def __init__(self, cluster: Cluster, plan: Plan, clock_plan: ClockPlan, transfers: TransferPlan) -> None:
        super().__init__(cluster, cluster.clock.random("nemesis"))
        self._plan = plan
        self._election_timeout_ms = plan.config().election_timeout_max_ms  # the unit of fault durations
        random = cluster.clock.random
        self.churn = MembershipChurn(cluster, random("churn"))
        self.clock_faults = ClockFaults(cluster, clock_plan, random("clock faults"))
        self.rot = BitRot(cluster, random("rot"))
        self.transfer_faults = TransferFaults(cluster, transfers, random("transfer faults"), self.rot)
        self.stale_acks = StaleAcks(cluster, random("echoes"))
        self._parts = (
            self.churn,
            self.clock_faults,
            self.rot,
            self.transfer_faults,
            self.stale_acks,
            Overload(cluster, random("pressure")),
            DiskRollbacks(cluster, random("older copies")),
            IsolatedLeader(cluster, random("solitude"), self.churn),
        )
        self._fault_kinds = (
            clock_plan.kinds if clock_plan.is_alone and clock_plan.kinds else (*plan.kinds, *clock_plan.kinds)
        )
        self._fault_weights = [3 if kind in HEAVY else 1 for kind in self._fault_kinds]
        self._restarting_nodes: set[NodeId] = set()  # nodes whose restart is scheduled

    def begin(self) -> None:
        self._later(self._random.expovariate(1.0) * self._plan.gap_ms, self._inject)
        self._later(50.0, self._schedule_restarts)
        self.transfer_faults.begin()
        random = self._cluster.clock.random("flush modes")
        if gap_ms := self._plan.flush_switch_ms or random.choice((0.0, 30.0, 200.0)):
            self._disturb_flushes(random, gap_ms)

    def stop(self) -> None:
        """Stop injecting faults. Existing failures remain until the cluster recovers."""
        super().stop()
        for part in self._parts:
            part.stop()
        for host in self._cluster.hosts.values():
            host.disk.put_back()

    def _inject(self) -> None:
        # Another fault would disturb these multi-step faults.
        if not (self.clock_faults.is_quiet or self.clock_faults.is_overtaking or self.stale_acks.is_active):
            kind = self._random.choices(self._fault_kinds, self._fault_weights)[0]
            self._cluster.trace.note("nemesis", kind)
            (injector,) = [each for each in (self, *self._parts) if hasattr(each, f"inject_{kind}")]
            getattr(injector, f"inject_{kind}")()
        self._later(self._random.expovariate(1.0) * self._plan.gap_ms, self._inject)

    def _schedule_restarts(self) -> None:
        """Schedule a restart for each node that is down or has refused to start on a damaged disk."""
        for name, host in self._cluster.hosts.items():
            if host.state in ("down", "refused") and name not in self._restarting_nodes:
                self._restarting_nodes.add(name)
                self._later(self._random.choice((20.0, 200.0, 1000.0)) * self._random.random(), self._start, name)
        self._later(50.0, self._schedule_restarts)

    def _start(self, name: NodeId) -> None:
        self._restarting_nodes.discard(name)
        host = self._cluster.hosts[name]
        if host.state == "refused":
            self._cluster.faults["damage_refused"] += 1
            host.disk.put_back()
            self.rot.corrupted_nodes.discard(name)
        if host.state in ("down", "refused"):
            self._cluster.start(name)

    def _choose_victim(self) -> Host | None:
        """Return a running node, or None. Half of the time the choice is limited to leaders."""
        up = running(self._cluster.hosts)
        leading = [host for host in up if host.leads]
        chosen = leading if leading and self._random.random() < 0.5 else up
        return self._random.choice(chosen) if chosen else None

    def _draw_duration_ms(self) -> float:
        """Draw a fault's duration: usually about an election timeout, occasionally much longer."""
        return self._election_timeout_ms * self._random.choice((0.3, 1.0, 3.0, 8.0)) * self._random.random()

    # --- processes ---

    def inject_crash(self) -> None:
        if host := self._choose_victim():
            self._crash_when_writing(host, host.life, self._random.choice((0, 1, 1, 1, 2, 3)), 400)

    def _crash_when_writing(self, host: Host, life: int, least: int, polls_left: int) -> None:
        """Cut the power when `least` writes are in flight, or after `polls_left` polls."""
        if host.life != life or not host.is_up:
            return
        if host.writes_in_flight < least and polls_left:
            self._later(0.5 * self._random.random(), self._crash_when_writing, host, life, least, polls_left - 1)
            return
        self._cluster.faults["crash"] += 1
        self._cluster.crash(host.node, losing=self._random.choice(("some", "some", "some", "unsynced")))

    def inject_crash_while_freeing(self) -> None:
        if host := self._choose_victim():
            self._cut_when_freed(host, host.life, self._oldest_segment(host), 600)

    def _cut_when_freed(self, host: Host, life: int, segment: str, polls_left: int) -> None:
        """Cut the power as soon as `segment` is no longer the oldest one of the log."""
        if host.life != life or not polls_left:
            return
        if self._oldest_segment(host) == segment:
            self._later(0.5, self._cut_when_freed, host, life, segment, polls_left - 1)
            return
        self._cluster.faults["crash"] += 1
        self._cluster.crash(host.node, losing="unsynced")

    def _oldest_segment(self, host: Host) -> str:
        return next(name for name in host.disk.list(LOG) if name.endswith(".wal"))

    def inject_kill(self) -> None:
        if host := self._choose_victim():
            self._cluster.faults["kill"] += 1
            self._cluster.crash(host.node, losing="nothing")

    def inject_crash_all(self) -> None:
        self._cluster.faults["crash_all"] += 1
        for host in self._cluster.hosts.values():
            self._cluster.crash(host.node, losing=self._random.choice(("some", "unsynced", "nothing")))

    def inject_crash_in_call(self) -> None:
        """Cut a node's power during one of its next calls that modify files."""
        if host := self._choose_victim():
            host.disk.cut_at = host.disk.calls + self._random.choice((1, 2, 3, 5, 8, 20))

    def inject_crash_loop(self) -> None:
        """Restart a node and cut its power several times in a row."""
        if host := self._choose_victim():
            self._continue_crash_loop(host.node, self._random.randint(2, 6))

    def _continue_crash_loop(self, name: NodeId, left: int) -> None:
        """Start a node and cut its power after a few flushes, `left` times."""
        host = self._cluster.hosts[name]
        self._start_if_down(name)
        if left and host.is_up:
            flushes = self._random.choice(self._plan.torn_writes.flushes)
            self._crash_after_flushes(host, host.life, flushes, 60)
            self._later(5.0 + 60.0 * self._random.random(), self._continue_crash_loop, name, left - 1)

    def _crash_after_flushes(self, host: Host, life: int, flushes: int, polls_left: int) -> None:
        if host.life != life or not host.is_up:
            return
        if polls_left and (host.process.flushes < flushes or host.writes_in_flight):
            self._later(self._random.random(), self._crash_after_flushes, host, life, flushes, polls_left - 1)
            return
        self._cluster.faults["crash_loop"] += 1
        self._cluster.crash(host.node, losing="some")

    def inject_restart(self) -> None:
        if host := self._choose_victim():
            self._cluster.faults["restart"] += 1
            self._cluster.stop(host.node)

    def inject_pause(self) -> None:
        if host := self._choose_victim():
            self._cluster.faults["pause"] += 1
            self._cluster.pause(host.node)
            self._later(2.0 * self._draw_duration_ms(), self._cluster.resume, host.node)

    def _corrupt_tail(self, host: Host) -> None:
        if {"rot", "damage"} & {*self._fault_kinds}:
            self.rot.corrupt_uncommitted_tail(host, is_wanted="rot" in self._fault_kinds)

    # --- links and peers ---

    def inject_partition(self) -> None:
        """Partition the nodes into two sides."""
        nodes = self._cluster.nodes
        self._random.shuffle(nodes)
        cut = self._random.randint(1, max(1, len(nodes) - 1))
        self._cluster.partition(nodes[:cut], nodes[cut:])
        self._later(2.0 * self._draw_duration_ms(), self._cluster.network.heal)

    def inject_isolate(self) -> None:
        """Cut all links between one node and its peers."""
        if host := self._choose_victim():
            self._cluster.isolate(host.node)
            self._later(2.0 * self._draw_duration_ms(), self._cluster.network.heal)

    def inject_lonely_leader(self) -> None:
        """Isolate a leader under client load, so that it accumulates a long uncommitted tail."""
        up = running(self._cluster.hosts)
        leading = [host for host in up if host.leads]
        if leading and len(self._cluster.nodes) > 2:
            host = self._random.choice(leading)
            self._cluster.faults["lonely_leader"] += 1
            self._cluster.isolate(host.node)
            host.pause()  # so that all requests arrive in one turn
            self._send_request_burst(host, 12)
            self._later(20.0 * self._random.random(), self._cluster.resume, host.node)
            # Another node leads by then, and the old leader must not serve stale reads.
            self._later(self._election_timeout_ms * (2.0 + 3.0 * self._random.random()), self._send_request_burst, host)
            if self._random.random() < 0.6:  # so that it is still writing when its tail is truncated
                host.disk.speed = DiskSpeed(self._election_timeout_ms * (1.0 + 5.0 * self._random.random()))
                self._later(10.0 * self._election_timeout_ms, self._reset_disk_speed, host)
            self._later(self._election_timeout_ms * (3.0 + 2.0 * self._random.random()), self._corrupt_tail, host)
            self._later(self._election_timeout_ms * (3.0 + 5.0 * self._random.random()), self._cluster.network.heal)

    def inject_one_way(self) -> None:
        """Cut a node's incoming or outgoing links, or a single link in one direction."""
        if host := self._choose_victim():
            others = [name for name in self._cluster.nodes if name != host.node]
            if others and self._random.random() < 0.4:
                others = self._random.sample(others, 1)
            is_mute = self._random.random() < 0.5
            for other in others:
                self._cluster.cut(*((host.node, other) if is_mute else (other, host.node)))
            if not is_mute:
                self._send_request_burst(host)  # only a later leader can commit these requests
            self._later(2.0 * self._draw_duration_ms(), self._cluster.network.heal)

    def inject_ring(self) -> None:
        """Connect each node only to its two neighbours, so that no node reaches all others."""
        nodes = self._cluster.nodes
        self._random.shuffle(nodes)
        if len(nodes) > 3:
            for position, node in enumerate(nodes):
                for step in range(2, len(nodes) - 1):
                    self._cluster.network.cut(node, nodes[(position + step) % len(nodes)], kind="partition_ring")
            self._later(2.0 * self._draw_duration_ms(), self._cluster.network.heal)

    def inject_flap(self) -> None:
        """Cut and restore one link repeatedly."""
        if len(self._cluster.nodes) > 1:
            one, other = self._random.sample(self._cluster.nodes, 2)
            self._toggle_link(one, other, self._random.randint(4, 10))

    def _toggle_link(self, one: NodeId, other: NodeId, left: int) -> None:
        network = self._cluster.network
        for source, target in ((one, other), (other, one)):
            if left % 2:
                network.mend(source, target)
            else:
                network.cut(source, target, kind="link_flapping")
        if left > 1:
            self._later(self._draw_duration_ms() / 3.0, self._toggle_link, one, other, left - 1)
        else:
            self._cluster.network.heal()

    def inject_slow_link(self) -> None:
        """Add latency to one link in one direction."""
        if len(self._cluster.nodes) > 1:
            one, other = self._random.sample(self._cluster.nodes, 2)
            extra_ms = self._random.choice((20.0, 100.0, 400.0))
            self._cluster.network.slow(one, other, extra_ms)
            self._later(self._draw_duration_ms() * 2.0, self._cluster.network.slow, one, other, 0.0)

    def inject_storm(self) -> None:
        """Drop, duplicate and delay packets on all links."""
        network = self._cluster.network
        network.weather = Weather(
            delay_mean_ms=self._random.choice((2.0, 20.0, 60.0)),
            drop=self._random.choice((0.05, 0.2, 0.3)),
            duplicate=self._random.choice((0.0, 0.2, 0.5)),
            straggle=self._random.choice((0.0, 0.1, 0.3)),
        )
        self._later(self._draw_duration_ms() * 2.0, setattr, network, "weather", self._plan.weather)

    def _reset_disk_speed(self, host: Host) -> None:
        host.disk.speed = DiskSpeed(self._plan.flush_ms)

    def inject_stranger(self) -> None:
        """Send a node plausible Raft messages from a non-member."""
        if host := self._choose_victim():
            for group in host.groups.replicas:
                self._send_as_stranger(host, group, self._random.randint(0, 2), 12)

    def _send_as_stranger(self, host: Host, group: GroupId, which: int, left: int) -> None:
        if host.is_up and left:
            raft = host.replica(group).raft
            message: Message
            if which == 0:
                message = AppendReply(raft.term, 0, matched=raft.log.last_index)
            elif which == 1:
                message = VoteReply(raft.term, True)
            else:
                message = RequestVote(raft.term + 1, EntryId(raft.term + 1, raft.log.last_index + 1), force=True)
            self._cluster.faults["stranger"] += 1
            host.receive("stranger", wire.encode_message(group, message))
            self._later(3.0 * self._random.random(), self._send_as_stranger, host, group, which, left - 1)

    # --- disks ---

    def _disturb_flushes(self, random: Random, gap_ms: float) -> None:
        """Switch a node's flush mode or, rarely, kill its flush helper. Repeats beside the other faults."""
        host = random.choice([*self._cluster.hosts.values()])
        if host.is_up and host.process.helper is not None and host.writes_in_flight and random.random() < 0.1:
            self._cluster.faults["flush_helper_killed"] += 1
            host.process.helper.close()
        elif host.is_up:
            self._cluster.faults["flush_mode_switched"] += 1
            host.process.switch_flush_mode()
        self._later(random.expovariate(1.0) * gap_ms, self._disturb_flushes, random, gap_ms)

    def inject_slow_disk(self) -> None:
        if host := self._choose_victim():
            host.disk.speed = DiskSpeed(
                self._plan.flush_ms, slow=0.3, slow_max_ms=self._random.choice((50.0, 300.0, 1000.0))
            )
            self._later(3.0 * self._draw_duration_ms(), self._reset_disk_speed, host)

    def inject_crash_while_flushing(self) -> None:
        """Make a follower catch up on a slow disk, and cut its power during a write of several sectors."""
        following = [host for host in running(self._cluster.hosts) if not host.leads]
        if following:
            host = self._random.choice(following)
            host.pause()
            torn = self._plan.torn_writes
            if torn.burst:
                self._send_burst()
            pause_ms = self._election_timeout_ms * (torn.pause_min + torn.pause_spread * self._random.random())
            self._later(pause_ms, self._resume_on_slow_disk, host)

    def _send_burst(self) -> None:
        """Send the leader a burst of requests, so that a paused follower falls behind."""
        leading = [host for host in running(self._cluster.hosts) if host.leads]
        for client in self._cluster.workload_clients:
            if leading and len(client.pending) < 8:
                client.press(leading[0].node, self._random.randint(1, 12))

    def _resume_on_slow_disk(self, host: Host) -> None:
        host.disk.speed = DiskSpeed(30.0 + 100.0 * self._random.random())
        self._cluster.resume(host.node)
        sectors = self._random.choice(self._plan.torn_writes.sectors)
        self._crash_when_unsynced(host, host.life, max(1, sectors * SECTOR_BYTES), 300)

    def _crash_when_unsynced(self, host: Host, life: int, least_bytes: int, polls_left: int) -> None:
        if host.life != life or not host.is_up:
            self._reset_disk_speed(host)
        elif polls_left and host.disk.unsynced_bytes(LOG) < least_bytes:
            self._later(1.0, self._crash_when_unsynced, host, life, least_bytes, polls_left - 1)
        else:
            self._reset_disk_speed(host)
            self._cluster.faults["crash_while_flushing"] += 1
            self._cluster.crash(host.node, losing=self._plan.torn_writes.losing)
            self._continue_crash_loop(host.node, self._random.randint(2, 8))

    def inject_failing_disk(self) -> None:
        if host := self._choose_victim():
            host.disk.failing = True

    def inject_full_disk(self) -> None:
        """Fill one disk or all disks. Sometimes overwrites fail too, as on a copy-on-write file system."""
        if host := self._choose_victim():
            for full in running(self._cluster.hosts) if self._random.random() < 0.3 else [host]:
                full.disk.full = True
                full.disk.full_in_place = self._random.random() < 0.3
                self._later(5.0 * self._draw_duration_ms(), self._free_disk, full)

    def _free_disk(self, host: Host) -> None:
        host.disk.full = host.disk.full_in_place = False

    def inject_garbage(self) -> None:
        """Flip bits after the end of a node's log, in unused or recycled space. The node must still start."""
        host = self._choose_victim()
        if host is None:
            return
        self._cluster.crash(host.node, losing=self._random.choice(("nothing", "some", "unsynced")))
        ends = [write for write in host.disk.durable_writes if write.path.startswith(LOG)]
        if ends:
            path, after = ends[-1].path, ends[-1].offset + ends[-1].length
            for _ in range(self._random.randint(1, 4)):
                # Leave a gap for unflushed writes, which the next start may still find.
                if host.disk.flip(path, after + 4096 + self._random.randrange(4096), self._random.randrange(8)):
                    self._cluster.faults["garbage_behind_tail"] += 1

    # --- clocks and clients ---

    def inject_clock_jump(self) -> None:
        if host := self._choose_victim():
            self._cluster.faults["clock_jump"] += 1
            host.settings.wall_skew_ms += (
                self._random.choice((-60_000.0, -500.0, 200.0, 700.0, 60_000.0)) * self._random.random()
            )

    def inject_client_crash(self) -> None:
        self._cluster.faults["client_crash"] += 1
        self._random.choice(self._cluster.workload_clients).crash()
