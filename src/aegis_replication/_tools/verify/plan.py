"""Generate the fault schedule of a verification from its seed."""

from collections.abc import Sequence
from random import Random
from typing import Final

import msgspec

from aegis_replication.errors import InvalidArgument

KINDS: Final = (
    *("kill", "pause", "absence", "few-files", "flood", "partition", "slow-link", "slow-disk", "stalled-disk"),
    *("full-disk", "unreadable-disk", "wiped-disk", "clock", "drift", "members", "bandwidth"),
)
ENABLE_SHARDS: Final = "enable-shards"
"""A fault that shards the cluster. It occurs once, and isn't among KINDS because it changes the rest of the run."""

NODES_MIN_BY_FAULT: Final = {"partition": 2, "slow-link": 2, "bandwidth": 2, "wiped-disk": 3, "members": 3}
"""The minimum cluster size for faults that need a link, or a majority without the victim."""

MEAN_FAULT_GAP_SECONDS: Final = 1.2  # mean, between the beginnings of two faults
FIRST_FAULT_DELAY_SECONDS: Final = 1.0  # before the first
PARTITION_VARIANTS: Final = ("isolated", "halves", "one-way", "one-way-to-all", "one-link", "ring", "reset", "flapping")
"""The partition variants. Only "reset" closes connections; the others silently withhold data."""


class Fault(msgspec.Struct, frozen=True):
    """One scheduled fault. If `hits_leader` is set, it targets the current leader instead of `victim`."""

    kind: str
    at_s: float  # since the clients began
    lasts_s: float
    victim: int  # number of a node, from 0
    other: int  # another node, where two are needed
    hits_leader: bool
    how: str = ""  # which variety
    amount: float = 0.0  # seconds, rate or factor, as the variety has it


def draw_faults(
    random: Random, kinds: Sequence[str], *, seconds: float, nodes: int, election_timeout_s: float
) -> tuple[Fault, ...]:
    """Return a schedule of length `seconds`. If time allows, every kind occurs. Raises InvalidArgument."""
    known = (*KINDS, ENABLE_SHARDS)
    if unknown := [kind for kind in kinds if kind not in known]:
        raise InvalidArgument(f"--faults {','.join(unknown)}: no such fault; there are {', '.join(known)}")
    faults: list[Fault] = []
    if ENABLE_SHARDS in kinds:
        kill = _draw_fault(random, "kill", seconds / 3, seconds, nodes, election_timeout_s)
        how, delay_s = kill.how if "kill" in kinds else "", 0.005 * 20.0 ** random.random()  # 5 to 100 ms
        faults.append(msgspec.structs.replace(kill, kind=ENABLE_SHARDS, lasts_s=0.0, how=how, amount=delay_s))
        kinds = [kind for kind in kinds if kind != ENABLE_SHARDS]
    bag: list[str] = []
    at_s = FIRST_FAULT_DELAY_SECONDS
    while kinds and at_s < seconds:
        if not bag:
            bag = random.sample(list(kinds), len(kinds))
        faults.append(_draw_fault(random, bag.pop(), at_s, seconds, nodes, election_timeout_s))
        at_s += 0.3 + random.expovariate(1.0 / MEAN_FAULT_GAP_SECONDS)
    return tuple(sorted(faults, key=lambda fault: fault.at_s))


def _draw_fault(random: Random, kind: str, at_s: float, seconds: float, nodes: int, election_timeout_s: float) -> Fault:
    victim = random.randrange(nodes)
    other = (victim + random.randrange(1, nodes)) % nodes if nodes > 1 else victim
    how, amount = "", 0.0
    lasts_s = random.uniform(0.3, 3.0)
    match kind:
        case "kill":
            how = random.choice(("one", "one", "one", "all"))
            lasts_s = random.uniform(0.0, 2.0)
        case "pause":
            lasts_s = election_timeout_s * 20.0 ** random.random()  # 1 to 20 election timeouts
        case "partition":
            how = random.choice(PARTITION_VARIANTS)
            amount = election_timeout_s * random.uniform(0.5, 1.5)  # of one state of a flapping link
        case "slow-link":
            how = random.choice(("delay", "throttle"))
            amount = random.choice((20.0, 100.0)) if how == "delay" else random.choice((20_000.0, 125_000.0))
        case "bandwidth":
            amount = random.choice((2, 5, 20)) * 125_000.0  # bytes per second, from Mbit/s
        case "slow-disk":
            how = random.choice(("slow", "stall"))
            amount = random.choice((0.005, 0.05)) if how == "slow" else random.uniform(0.5, 2.0)
        case "full-disk":
            how = random.choice(("growing", "writing"))
        case "clock":
            how = random.choice(("jump", "rate"))
            amount = random.uniform(-3600.0, 3600.0) if how == "jump" else random.choice((0.8, 1.2))
        case "absence":  # long enough that the log that it lacks is gone, and a snapshot must be sent
            lasts_s = seconds * random.uniform(0.2, 0.3)
        case "stalled-disk":
            amount = random.uniform(2.0, 6.0)
        case "unreadable-disk":
            how = random.choice(("running", "starting"))
        case "drift":
            amount = random.choice((0.9, 1.1))  # as far as leases allow for
        case "members":
            how = random.choice(("replaced", "added", "removed"))
    return Fault(kind, round(at_s, 3), round(lasts_s, 3), victim, other, random.random() < 0.5, how, amount)
