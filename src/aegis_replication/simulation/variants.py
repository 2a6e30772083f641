"""Variants of the replication scenario. Each sets up one situation that a random mix of faults would rarely reach."""

from collections.abc import Callable
from random import Random
from typing import Final, NamedTuple

from msgspec.structs import replace

from aegis_replication.simulation.cluster import Cluster
from aegis_replication.simulation.faults.last_page import LastPageFaults
from aegis_replication.simulation.faults.wrong_data import (
    COMPARE_INTERVAL_MS,
    ForeignData,
    MountFaults,
    StateCorruption,
)
from aegis_replication.simulation.network import CALM, Weather
from aegis_replication.simulation.plan import FREEING, Plan, TornWrites

_BESIDE_ALTERED_STATES: Final = (
    *("crash", "kill", "crash_all", "crash_in_call", "crash_loop", "pause", "slow_disk", "full_disk", "client_crash"),
    *("partition", "isolate", "one_way", "ring", "flap", "slow_link", "storm"),
)


class Variant(NamedTuple):
    """A change to a run's plan, optionally with a scripted fault."""

    name: str
    summary: str
    stream: str  # the name of the variant's random stream
    chance: float  # that a seed draws the variant, if the seed drew no earlier one
    adjust: Callable[[Plan, Random], Plan]
    # Starts the scripted fault. May return a function to call after the cluster has recovered.
    script: Callable[[Cluster], Callable[[], None] | None] = lambda _: None
    accepts_machine: bool = True  # False: only works on the key-value machine
    stacks: bool = False  # whether a seed may draw the variant on top of an earlier one
    counted: tuple[str, ...] = ()  # its own faults, for the report
    reads_elsewhere: float = 0.0  # the share of reads that any replica may answer


def draw_variant(seed: int, plan: Plan, *, has_user_machine: bool) -> tuple[Variant | None, Plan]:
    """Return the variant that `seed` draws, if any, and the adjusted plan."""
    drawn = None
    for variant in VARIANTS:
        random = Random(f"{seed}/{variant.stream}")
        is_eligible = (drawn is None or variant.stacks) and (variant.accepts_machine or not has_user_machine)
        if is_eligible and random.random() < variant.chance:
            drawn, plan = variant, variant.adjust(plan, random)
    return drawn, plan


def _torn_writes_plan(plan: Plan, _: Random) -> Plan:
    """Return a plan in which power failures lose the first sectors of a write.

    The remaining sectors must not become valid when the same first bytes are written again, as happens when the leader
    sends entries one by one.
    """
    return replace(
        plan,
        kinds=("crash_while_flushing",),
        duration_ms=3000.0,
        frame_commands=1,
        pause_ms=15.0,
        weather=Weather(delay_mean_ms=0.2),
        raft={**plan.raft, "append_bytes_max": 300, "max_entries_per_request": 1},
        torn_writes=TornWrites(
            pause_min=0.1, pause_spread=0.3, burst=True, sectors=(2, 3), losing="beginning", flushes=(1,)
        ),
    )


def _flush_modes(plan: Plan, random: Random) -> Plan:
    """Return a plan in which the log recycles many segments, the flush mode changes often, and only disks fail."""
    kinds = ("crash", "crash_in_call", "crash_all", "kill", "slow_disk", "failing_disk", "full_disk")
    return replace(
        plan,
        nodes=random.choice((1, 3, 3)),
        groups=2,
        kinds=(FREEING, *(kind for kind in kinds if random.random() < 0.5)),
        duration_ms=2500.0,
        gap_ms=300.0,
        clients=6,
        client_depth=3,
        pause_ms=random.choice((2.0, 2.0, 300.0)),  # long pauses let the log become quiet, and get marks
        flush_aside=True,
        flush_ms=random.choice((1.0, 4.0, 10.0)),
        flush_switch_ms=random.choice((10.0, 100.0)),
        is_uniform=False,
        segment_bytes=16 * 1024,
        weather=CALM,
    )


def _stale_acks(plan: Plan, _: Random) -> Plan:
    """Return a plan with five nodes and no other fault: a stale acknowledgement takes many steps to do harm."""
    return replace(plan, nodes=5, groups=1, gap_ms=80.0, frame_commands=1, without_session=1.0, kinds=("echo",))


def _backpressure_plan(plan: Plan, random: Random) -> Plan:
    """Return a plan in which a leader soon reaches its limits of uncommitted and unapplied bytes."""
    limits = {"max_uncommitted_bytes": random.choice((1500, 4000)), "max_unapplied_bytes": random.choice((1500, 4000))}
    return replace(
        plan,
        nodes=random.choice((3, 3, 5)),
        groups=1,
        gap_ms=200.0,
        kinds=(*(kind for kind in plan.kinds if random.random() < 0.2), *["pressure"] * 3),
        raft={**plan.raft, **limits, "check_quorum": random.random() < 0.5},
    )


def _isolated_leader(plan: Plan, random: Random) -> Plan:
    """Return a plan in which no other fault cuts links, because all links are healed together."""
    return replace(
        plan,
        nodes=random.choice((3, 4, 5)),
        groups=1,
        duration_ms=6000.0,
        gap_ms=100.0,
        kinds=("solitude",),
        raft={**plan.raft, "check_quorum": random.random() < 0.2},
    )


def _disk_rollback_plan(plan: Plan, random: Random) -> Plan:
    """Return a plan with no other fault: a node that has lost entries can't repair another node's log.

    It has no rolling upgrade either. A rollback can leave a committed entry on a minority, and a restart of the leader
    would then let the others elect a node without it.
    """
    nodes = random.choice((3, 3, 5))
    return replace(plan, nodes=nodes, groups=1, gap_ms=400.0, kinds=("older_copy",), weather=CALM, may_upgrade=False)


def _plan_without_faults(plan: Plan, random: Random) -> Plan:
    """Return a plan in which the nemesis does nothing, so that a scripted fault is undisturbed."""
    return replace(plan, nodes=random.choice((3, 3, 5)), duration_ms=5_000.0, gap_ms=1e9, kinds=("restart",))


def _unmounted_disk_plan(plan: Plan, random: Random) -> Plan:
    """Return a plan in which a bootstrapping node always gets its peers' answers."""
    return replace(_plan_without_faults(plan, random), may_upgrade=False)


def _foreign_data_plan(plan: Plan, random: Random) -> Plan:
    """Return a plan in which both clusters stay in their first terms."""
    return replace(_plan_without_faults(plan, random), groups=1, duration_ms=4_000.0)


def _state_corruption_plan(plan: Plan, random: Random) -> Plan:
    """Return a plan in which states are compared often, and no disk loses what it has flushed."""
    return replace(
        plan,
        nodes=random.choice((2, 3, 3, 3, 4, 5)),
        groups=1,
        duration_ms=4_000.0,
        gap_ms=random.choice((150.0, 400.0, 1_000.0)),
        kinds=(*(kind for kind in plan.kinds if kind in _BESIDE_ALTERED_STATES), "restart"),
        may_upgrade=False,
        compare_every_ms=COMPARE_INTERVAL_MS,
    )


def _last_page_plan(plan: Plan, random: Random) -> Plan:
    """Return a plan in which segments change often, and the log may never become quiet."""
    plan = replace(_plan_without_faults(plan, random), may_upgrade=False, segment_bytes=16 * 1024, weather=CALM)
    return replace(plan, nodes=random.choice((1, 3)), pause_ms=random.choice((15.0, 60.0, 300.0)))


ALTERED_STATE: Final = Variant(
    "altered-state",
    "the states of replicas change without a command",
    "altered",
    0.06,
    _state_corruption_plan,
    script=lambda cluster: StateCorruption(cluster, cluster.clock.random("altered state")).begin(),
    accepts_machine=False,
    counted=("copy_chosen", "wrong_state_won"),
    reads_elsewhere=0.3,
)

VARIANTS: Final = (
    Variant("torn-writes", "power failures lose the start of a write", "beginnings", 0.2, _torn_writes_plan),
    Variant("stale-acks", "a leader gets acknowledgements from an old term", "echoes", 0.08, _stale_acks, stacks=True),
    Variant("backpressure", "followers hang under heavy load", "pressed", 0.1, _backpressure_plan),
    Variant(
        "unmounted",
        "nodes start without their data volumes",
        "mounts",
        0.1,
        _unmounted_disk_plan,
        script=lambda cluster: MountFaults(cluster, cluster.clock.random("mounts")).begin(),
    ),
    Variant("isolated-leader", "members change while a leader is cut off", "alone for long", 0.2, _isolated_leader),
    Variant(
        "foreign-data",
        "a node joins with another cluster's data",
        "foreign data",
        0.08,
        _foreign_data_plan,
        script=lambda cluster: ForeignData(cluster, cluster.clock.random("foreign data")).begin(),
    ),
    Variant("older-copies", "a follower restarts from an old disk image", "older copies", 0.06, _disk_rollback_plan),
    ALTERED_STATE,
    Variant("flush-modes", "the flush mode changes while segments are recycled", "flushes", 0.15, _flush_modes),
    Variant(
        "last-page",
        "the log's last page is damaged, and flush notes are torn",
        "last page",
        0.0,
        _last_page_plan,
        script=lambda cluster: LastPageFaults(cluster, cluster.clock.random("last page")).begin(),
        counted=("last_page_damaged", "flush_note_torn"),
    ),
)
