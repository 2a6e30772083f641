"""Times a feature and its baseline in turns, by the clock and in the CPU time of all processes."""

import resource
import time
from pathlib import Path
from random import Random
from statistics import median
from typing import Any, NamedTuple

from helpers.survey.rows import Row, Served, Side, require_equal
from helpers.usage import cpu_seconds

SAMPLE_SECONDS = 0.1  # a quicker call is repeated for about so long
WARM_SECONDS = 0.5  # the first round of a quicker call only warms it up
HEARTBEAT_SECONDS = 0.06  # within which followers learn of the last commit
QUIET_SECONDS, QUIET_SHARE, QUIET_ATTEMPTS = 0.02, 0.25, 100  # servers that use less of a core have finished


class Cost(NamedTuple):
    """The seconds that one operation takes."""

    clock: float
    cpu: float


class Comparison(NamedTuple):
    """The medians of a feature's time, and of its ratios to the baseline in each round."""

    seconds: float
    clock_ratio: float
    cpu_ratio: float


def compare(row: Row, setup: Any, size: int, random: Random, rounds: int) -> Comparison:
    """Measure a row at one size. Raises WrongResult."""
    turns = []
    if row.is_repeatable:
        with row.prepare(setup, size, random) as sides:
            last = _take_turns(sides, calls=1)
            turns += [last] if _longer_call(sides, last) > WARM_SECONDS else []
            while len(turns) < rounds:
                calls = max(int(SAMPLE_SECONDS / _longer_call(sides, last)), 1)
                turns.append(last := _take_turns(sides, calls, is_reversed=len(turns) % 2 == 1))
    while len(turns) < rounds:
        with row.prepare(setup, size, random) as sides:
            turns.append(_take_turns(sides, calls=1, is_reversed=len(turns) % 2 == 1))
    return Comparison(
        median(feature.clock for feature, _ in turns),
        median(feature.clock / baseline.clock for feature, baseline in turns),
        median(feature.cpu / baseline.cpu for feature, baseline in turns),
    )


def _take_turns(sides: tuple[Side, Side], calls: int, *, is_reversed: bool = False) -> tuple[Cost, Cost]:
    """Return the costs of a feature and its baseline, once their last results have proved equal."""
    order = -1 if is_reversed else 1
    (feature, found), (baseline, expected) = [_sample(side, calls) for side in sides[::order]][::order]
    require_equal(found, expected)
    return feature, baseline


def _sample(side: Side, calls: int) -> tuple[Cost, object]:
    """Call one side several times. Return its cost and its last result."""
    call, servers = (side.call, side.servers) if isinstance(side, Served) else (side, None)
    pids = _with_children(servers.pids) if servers else []
    _wait_until_quiet(pids)  # the preparation may have left work
    servers_began, own_began, began = _used_by(pids), _used_here(), time.perf_counter()
    for _ in range(calls):
        result = call()
    clock, own = time.perf_counter() - began, _used_here() - own_began
    time.sleep(HEARTBEAT_SECONDS if pids else 0)
    _wait_until_quiet(pids)
    operations = calls * _operations(side)
    return Cost(clock / operations, (own + _used_by(pids) - servers_began) / operations), result


def _longer_call(sides: tuple[Side, Side], costs: tuple[Cost, Cost]) -> float:
    """Return the seconds that a call of the slower side has taken."""
    return max(cost.clock * _operations(side) for side, cost in zip(sides, costs))


def _operations(side: Side) -> int:
    """Return the number of operations in one call."""
    return side.operations if isinstance(side, Served) else 1


def _wait_until_quiet(pids: list[int]) -> None:
    """Wait until some servers have finished their work."""
    for _ in range(QUIET_ATTEMPTS if pids else 0):
        began = _used_by(pids)
        time.sleep(QUIET_SECONDS)
        if _used_by(pids) - began < QUIET_SHARE * QUIET_SECONDS:
            return


def _with_children(pids: list[int]) -> list[int]:
    """Return some processes and their children, which flush the logs."""
    lists = (Path(f"/proc/{pid}/task/{pid}/children").read_text() for pid in pids)
    return [*pids, *(int(child) for each in lists for child in each.split())]


def _used_by(pids: list[int]) -> float:
    """Return the CPU time of some processes."""
    return sum(map(cpu_seconds, pids))


def _used_here() -> float:
    """Return the CPU time of this process, and of the programs that it has run to their end."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime
