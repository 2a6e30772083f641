"""Timing faults: clock drift, process stalls, and scenarios that stress leases and bounded-staleness reads."""

from collections.abc import Callable, Collection
from random import Random

import msgspec

from aegis_replication._core.consensus.leader import Leader
from aegis_replication._core.consensus.leader_lease import CLOCK_DRIFT_MAX
from aegis_replication._core.protocol.admin import AdminRequest, SetLease, Transfer
from aegis_replication.simulation.cluster import Cluster
from aegis_replication.simulation.faults import churn
from aegis_replication.simulation.faults.injector import Injector
from aegis_replication.simulation.host import Host, running
from aegis_replication.simulation.workload import Ask, Client

RequestChooser = Callable[[Client, Random], Ask]

KINDS = ("drift", "stall", "overtake", "lag", "hand_over", "forget", "switch_lease")

LEASE_RACE_FAULTS = ("overtake",)
"""The faults of a run that only isolates one leader after another, racing each lease against an election."""

REPLICA_LAG_FAULTS = ("lag",)
"""The faults of a run that delays the leader's messages to replicas which serve bounded-staleness reads."""


class ClockPlan(msgspec.Struct, frozen=True):
    """The timing faults and the read routing of one run."""

    lease: bool = False  # whether leases are enabled from the first entry
    clock_error: float = 0.0  # the largest relative drift; the protocol must tolerate CLOCK_ERROR
    reads_elsewhere: float = 0.0  # fraction of the reads sent to a random replica
    kinds: tuple[str, ...] = ()  # names of this module's faults
    is_alone: bool = False  # whether to disable other faults, which would end leases early


def draw_clock_plan(random: Random, others: Collection[str] = ()) -> ClockPlan:
    """Draw a ClockPlan. About half of the runs use no leases; most of the others enable them from the start.

    `others` are the run's other faults. With membership changes, timing faults are rarer so that they don't dominate.
    Many of the remaining runs have maximum drift and no other faults, because other faults usually end a lease before a
    bug could show.
    """
    has_churn = bool(set(others) & set(churn.KINDS))
    if random.random() < (0.75 if has_churn else 0.4):
        return ClockPlan()
    is_alone = not has_churn and random.random() < 0.6
    plan = ClockPlan(
        lease=is_alone or random.random() < 0.75,
        is_alone=is_alone,
        clock_error=CLOCK_DRIFT_MAX if is_alone else random.choice((0.0, 0.01, CLOCK_DRIFT_MAX, CLOCK_DRIFT_MAX)),
        reads_elsewhere=random.choice((0.4, 0.8) if is_alone else (0.0, 0.4, 0.8)),
        kinds=(1 if has_churn else 4) * tuple(kind for kind in KINDS if random.random() < 0.75),
    )
    if not is_alone:
        return plan
    # Some runs repeat a single fault. It takes many attempts to hit the few milliseconds of a lease's safety margin, or
    # to make a client observe a state that is older than its bound.
    chance = random.random()
    return msgspec.structs.replace(
        plan, kinds=LEASE_RACE_FAULTS if chance < 0.2 else REPLICA_LAG_FAULTS if chance < 0.4 else plan.kinds
    )


def with_follower_reads(choose: RequestChooser, part: float) -> RequestChooser:
    """Wrap `choose` to send the fraction `part` of reads to any replica, most with a staleness bound."""

    def spread(client: Client, random: Random) -> Ask:
        asked = choose(client, random)
        if not asked.is_query or random.random() >= part:
            return asked
        staleness_ms = random.choice((0, 20, 20, 150, 1000))
        return msgspec.structs.replace(asked, is_anywhere=True, staleness_ms=staleness_ms)

    return spread


class ClockFaults(Injector):
    """Injects clock drift, process stalls and lease faults."""

    def __init__(self, cluster: Cluster, plan: ClockPlan, random: Random) -> None:
        super().__init__(cluster, random)
        self._clock_error = plan.clock_error
        # Whether `inject_overtake` is the run's only fault.
        self._is_race = plan.kinds == LEASE_RACE_FAULTS
        self.is_overtaking = False
        # Whether a scenario is in progress that other faults would disturb.
        self.is_quiet = False

    def inject_drift(self) -> None:
        """Change the rate of one node's clock."""
        if host := self._draw_host():
            host.own_clock.set_rate(self._random.uniform(1.0 - self._clock_error, 1.0 + self._clock_error))
            self._cluster.faults["clock_drift"] += 1

    def inject_stall(self) -> None:
        """Stall a process in the middle of a turn, often for longer than the election timeout."""
        if host := self._draw_host():
            self._cluster.faults["process_stalled"] += 1
            host.stall_ms = host.settings.config.election_timeout_max_ms * self._random.choice((0.5, 1.5, 3.0, 8.0))

    def inject_overtake(self) -> None:
        """Isolate a leader from its peers while clients send it requests around the end of its lease.

        Often only its outgoing links are cut, and the peers' earlier replies arrive late.
        """
        host = self._draw_leader()
        if host is None or len(self._cluster.nodes) < 3:
            return
        cluster, random = self._cluster, self._random
        config = host.settings.config
        if random.random() < 0.75:
            host.own_clock.set_rate(1.0 - self._clock_error)
            for other in self._other_hosts(host):
                other.own_clock.set_rate(1.0 + self._clock_error)
        if random.random() < 0.3:
            host.stall_ms = config.election_timeout_max_ms * random.uniform(0.5, 3.0)
        cut_ms = 0.0
        if random.random() < 0.5:
            cluster.isolate(host.node)
        else:
            cut_ms = 2.0 * config.heartbeat_interval_ms
            for other in self._other_hosts(host):
                cluster.network.slow(other.node, host.node, config.election_timeout_min_ms * random.uniform(0.2, 0.8))
                self._later(cut_ms, cluster.cut, host.node, other.node)
        for _ in range(30):
            delay_ms = cut_ms + config.election_timeout_max_ms * random.uniform(0.0, 2.5)
            self._later(delay_ms, self._send_client_requests, host)
        whole = 1.2 if self._is_race else 3.0  # by then others lead, or have missed the lease's end by far
        self._later(whole * config.election_timeout_max_ms, self._end_lease_race)
        self.is_overtaking = self._is_race
        cluster.faults["leader_overtaken"] += 1

    def _end_lease_race(self) -> None:
        self._cluster.network.heal()
        self._later(100.0, setattr, self, "is_overtaking", False)

    def inject_lag(self) -> None:
        """Delay a leader's messages to one replica while clients keep sending requests to both."""
        host = self._draw_leader()
        if host is None or not (others := self._other_hosts(host)):
            return
        random, config = self._random, host.settings.config
        late = random.choice(others)
        self._cluster.network.slow(host.node, late.node, config.election_timeout_min_ms * random.uniform(0.2, 0.8))
        for _ in range(60):
            self._later(
                config.election_timeout_min_ms * random.uniform(0.0, 4.0), self._send_client_requests, host, late
            )
        self._later(4.0 * config.election_timeout_min_ms, self._cluster.network.heal)
        self._cluster.faults["replica_late"] += 1

    def inject_hand_over(self) -> None:
        """Start a leadership transfer and cut the old leader's incoming links, while clients use all nodes."""
        host = self._draw_leader()
        if host is None or len(self._cluster.nodes) < 3:
            return
        if self._is_operator_idle:
            self._request(Transfer(None))
            self._cut_after_timeout_now(host, 200)

    def _cut_after_timeout_now(self, host: Host, remaining_ms: int) -> None:
        roles = [replica.raft.current_role for replica in host.groups.replicas.values()] if host.is_up else []
        if any(
            isinstance(role, Leader) and role.leadership_transfer is not None and role.leadership_transfer.is_sent
            for role in roles
        ):
            for other in self._other_hosts(host):
                self._cluster.cut(other.node, host.node)
            timeout_ms = host.settings.config.election_timeout_min_ms
            for _ in range(30):
                self._later(self._random.uniform(0.0, timeout_ms), self._send_client_requests, host)
            self._later(2.0 * timeout_ms, self._cluster.network.heal)
            self._cluster.faults["deaf_handover"] += 1
        elif roles and remaining_ms > 0:
            self._later(1.0, self._cut_after_timeout_now, host, remaining_ms - 1)

    def inject_forget(self) -> None:
        """Leave a leader a bare majority and restart its followers, so that they forget having heard from it.

        The disconnected nodes keep requesting votes. Clients are paused, so that all logs stay up to date.
        """
        host = self._draw_leader()
        if host is None or len(others := self._other_hosts(host)) < 2 or self.is_quiet:
            return
        cluster, random = self._cluster, self._random
        timeout_ms = host.settings.config.election_timeout_max_ms
        random.shuffle(others)
        deaf = (len(others) + 1) // 2
        self._set_clients_paused(True)
        until_ms = 0.5 * timeout_ms
        self._later(until_ms, self._cut_leader_links, host, others[:deaf])
        until_ms += timeout_ms
        for _ in range(6):
            until_ms += timeout_ms * random.uniform(0.3, 0.7)
            # Another fault may have healed the links.
            self._later(until_ms, self._cut_leader_links, host, others[:deaf])
            for other in others[deaf:]:
                self._later(until_ms, self._restart_voter, host, other)
        self._later(until_ms + timeout_ms, cluster.network.heal)
        self._later(until_ms + timeout_ms, self._set_clients_paused, False)
        cluster.faults["leader_forgotten"] += 1

    def _cut_leader_links(self, leader: Host, others: list[Host]) -> None:
        for other in others:
            self._cluster.cut(leader.node, other.node)
            self._cluster.cut(other.node, leader.node)

    def _set_clients_paused(self, is_quiet: bool) -> None:
        """Pause or resume the clients."""
        self.is_quiet = is_quiet
        for client in self._cluster.workload_clients:
            client.stopped = is_quiet
            if not is_quiet:
                client.begin()

    def _restart_voter(self, leader: Host, voter: Host) -> None:
        cluster = self._cluster
        if voter.is_up and leader.is_up:
            cluster.cut(leader.node, voter.node)
            cluster.crash(voter.node, losing="nothing")
            self._later(1.0, self._start_if_down, voter.node)
            after_ms = voter.settings.config.election_timeout_max_ms * self._random.uniform(0.3, 1.0)
            self._later(after_ms, cluster.network.mend, leader.node, voter.node)

    def _send_client_requests(self, host: Host, other: Host | None = None) -> None:
        """Send one client request to `host`, and one to `other` or a random other node."""
        clients = self._cluster.workload_clients
        self._random.choice(clients).press(host.node, 1)
        self._random.choice(clients).press((other or self._random.choice(self._other_hosts(host))).node, 1)

    def _other_hosts(self, host: Host) -> list[Host]:
        return [other for other in self._cluster.hosts.values() if other is not host]

    def inject_switch_lease(self) -> None:
        """Have an operator enable or disable leases."""
        if self._is_operator_idle:
            self._request(SetLease(self._random.random() < 0.75), self._on_leases_toggled)

    def _on_leases_toggled(self, request: AdminRequest, done: bool) -> None:
        if done:
            self._cluster.faults["lease_switched"] += 1

    def stop(self) -> None:
        """Also resume the clients, and cancel the stalls."""
        if self.is_quiet:
            self._set_clients_paused(False)
        super().stop()
        for host in self._cluster.hosts.values():
            host.stall_ms = 0.0

    def _draw_host(self) -> Host | None:
        up = running(self._cluster.hosts)
        leading = self._draw_leader()
        return leading if leading is not None and self._random.random() < 0.6 else self._random.choice(up or [None])

    def _draw_leader(self) -> Host | None:
        leading = [host for host in self._cluster.hosts.values() if host.is_up and host.leads]
        return self._random.choice(leading) if leading else None


FAULT_COUNTERS: tuple[str, ...] = (
    "clock_drift",
    "process_stalled",
    "leader_overtaken",
    "replica_late",
    "deaf_handover",
    "leader_forgotten",
    "lease_switched",
)
