"""The plan of a run, drawn from its seed: cluster size, settings, clients and kinds of faults."""

from random import Random
from typing import Any, Final

import msgspec

from aegis_replication._base.ids import NodeId
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.replica.spec import ReplicaLimits
from aegis_replication.simulation.disk import DiskSpeed, Losing
from aegis_replication.simulation.network import Weather

KINDS: Final = (
    "crash",
    "kill",
    "crash_all",
    "crash_in_call",
    "crash_loop",
    "restart",
    "pause",
    "partition",
    "isolate",
    "lonely_leader",
    "one_way",
    "ring",
    "flap",
    "slow_link",
    "storm",
    "stranger",
    "slow_disk",
    "crash_while_flushing",
    "failing_disk",
    "full_disk",
    "damage",
    "rot",
    "garbage",
    "clock_jump",
    "client_crash",
)
"""The faults that the nemesis injects. Reports count their effects, such as the packets that a partition dropped."""

FREEING: Final = "crash_while_freeing"
"""A fault that only plans with much recycling have: the power fails right after a log segment was freed."""

HEAVY: Final = frozenset(("lonely_leader", "crash_while_flushing", "rot", FREEING))
"""The faults that exercise the most rules, and are injected more often."""

FAULT_COUNTERS: Final = (
    "message_dropped",
    "message_duplicated",
    "message_delayed",
    "message_slowed",
    "partition",
    "partition_one_way",
    "partition_ring",
    "link_flapping",
    "lonely_leader",
    "stranger",
    "crash",
    "crash_all",
    "crash_in_call",
    "crash_loop",
    "crash_while_flushing",
    "kill",
    "restart",
    "pause",
    "unsynced_lost",
    "flush_slow",
    "flush_failed",
    "flush_mode_switched",
    "flush_helper_killed",
    "disk_full",
    "disk_regained",
    "bit_flip",
    "rot_one",
    "rot_two",
    "rot_tail",
    "rot_snapshot",
    "rot_sent_snapshot",
    "entry_repaired",
    "state_repaired",
    "damage_refused",
    "garbage_behind_tail",
    "clock_jump",
    "client_crash",
    "states_compared",
)
"""Every kind of fault that a report counts; each must happen in a hundred seeds."""


class TornWrites(msgspec.Struct, frozen=True):
    """Parameters of the faults that cut a node's power during writes."""

    pause_min: float = 0.2  # how long the follower is paused beforehand, in election timeouts
    pause_spread: float = 2.0  # the most that is added to `pause_min`
    burst: bool = False  # whether clients send a burst of writes during the pause
    sectors: tuple[int, ...] = (0, 1, 3)  # choices for the number of unflushed sectors at the power failure
    losing: Losing = "some"
    flushes: tuple[int, ...] = (0, 1, 1, 2, 3)  # choices for the number of flushes between crashes of a crash loop


class Plan(msgspec.Struct, frozen=True):
    """The parameters of one run. Each seed enables only some faults, so that the others do not mask their effects."""

    nodes: int
    groups: int
    clients: int
    client_depth: int
    pause_ms: float  # between a client's requests
    duration_ms: float  # of the part with faults
    gap_ms: float  # mean, between faults
    kinds: tuple[str, ...]  # which faults this run has
    flush_aside: bool
    sessions_max: int
    idle_ms: int
    weather: Weather
    flush_ms: float
    segment_bytes: int
    is_uniform: bool  # all writes have the same length
    frame_commands: int  # how many commands go into one entry at the most
    skew: float  # part of the requests that all go to one group
    without_session: float  # part of the commands that clients send outside of any session
    raft: dict[str, Any]  # arguments of RaftConfig
    priorities: dict[NodeId, int] = {}
    torn_writes: TornWrites = TornWrites()
    may_upgrade: bool = True  # whether the run may include a rolling upgrade
    compare_every_ms: float | None = None  # between comparisons of the replicas' states; None: drawn from the seed
    flush_switch_ms: float | None = None  # mean, between changes of a flush mode; None: drawn from the seed

    def config(self) -> RaftConfig:
        """The replicas' settings."""
        return RaftConfig(**self.raft)

    def cluster_options(self) -> dict[str, Any]:
        """Return the arguments of Cluster that depend only on the plan."""
        names = ("weather", "flush_aside", "sessions_max", "idle_ms", "segment_bytes", "priorities")
        limits = ReplicaLimits(frame_bytes=self.segment_bytes // 4, frame_commands=self.frame_commands)
        return {name: getattr(self, name) for name in names} | {"speed": DiskSpeed(self.flush_ms), "limits": limits}


def draw_plan(random: Random) -> Plan:
    """Return a random plan within the conditions that a cluster must survive."""
    timeout_ms = random.choice((100, 150, 150, 250))
    raft: dict[str, Any] = {
        "election_timeout": (timeout_ms, 2 * timeout_ms),
        "heartbeat_interval": timeout_ms / 3,
        "snapshot_threshold": random.choice((12, 30, 80)),
        "trailing_entries": random.choice((0, 3, 20)),
        "append_bytes_max": random.choice((300, 2000, 65536)),
        "max_entries_per_request": random.choice((4, 100)),
        "pre_vote": random.random() < 0.85,
        "check_quorum": random.random() < 0.75,
    }
    clients = random.randint(3, 6)
    is_rough = random.random() < 0.5
    is_uniform = random.random() < 0.25
    return Plan(
        nodes=random.choice((3, 3, 3, 3, 3, 5, 5, 4, 4, 2)),
        groups=random.choice((1, 1, 2)),
        skew=random.choice((0.0, 0.95)),
        is_uniform=is_uniform,
        frame_commands=1 if is_uniform else random.choice((1, 3, 4096)),
        clients=clients,
        client_depth=random.choice((1, 2, 3)),
        pause_ms=random.choice((15.0, 30.0, 60.0)),
        duration_ms=random.uniform(3500.0, 7000.0),
        gap_ms=random.choice((80.0, 150.0, 400.0)),
        kinds=tuple(kind for kind in KINDS if random.random() < 0.6) or KINDS,
        flush_aside=random.random() < 0.5,
        sessions_max=random.choice((clients - 1, clients + 2, 10_000)),
        idle_ms=random.choice((1500, 3_600_000)),
        weather=Weather(
            delay_mean_ms=random.choice((0.5, 2.0, 10.0)),
            drop=random.choice((0.0, 0.01, 0.1)) if is_rough else 0.0,
            duplicate=random.choice((0.0, 0.05, 0.3)) if is_rough else 0.0,
            straggle=random.choice((0.0, 0.01, 0.05)) if is_rough else 0.0,
        ),
        flush_ms=random.choice((0.2, 1.0, 4.0)),
        segment_bytes=random.choice((16 * 1024, 16 * 1024, 64 * 1024)),
        without_session=random.choice((0.0, 0.2, 0.6)),
        raft=raft,
    )
