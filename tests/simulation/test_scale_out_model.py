"""Tests of the model behind benchmarks/scale_out.py, with a counter in place of the CPU clock."""

import asyncio
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from aegis_replication import Sharding

sys.path.insert(0, BENCHMARKS := str(Path(__file__).parents[2] / "benchmarks"))
try:
    from helpers.modeled_cluster import Scenario, simulate
    from helpers.virtual_time import START_SECONDS, Cost, IoCosts, Process, World
finally:
    sys.path.remove(BENCHMARKS)

FREE = IoCosts(*[Cost()] * 6)
SMALL = Scenario(costs=FREE, calls=1, ramp_seconds=0.01, seconds=0.1, is_repeatable=True)


@pytest.mark.parametrize(("shared_cores", "expected"), [(0, [3, 3, 3]), (2, [3, 3, 4]), (1, [3, 4, 5])])
def test_processes_share_cores_while_they_compute_but_not_while_they_wait(shared_cores, expected):
    world = World(FREE, shared_cores=shared_cores, meter=lambda: 0.0)

    async def work():
        process = asyncio.get_running_loop()
        process.charge(cpu_seconds=1.0, wait_seconds=2.0)
        return process.time() - START_SECONDS

    tasks = [Process(world).spawn(work()) for _ in range(3)]
    world.run(10.0)

    assert [task.result() for task in tasks] == expected


def test_lone_write_takes_two_round_trips_and_one_flush():
    scenario = replace(SMALL, costs=replace(FREE, flush_wait=Cost(0.004)), network_seconds=0.002, seconds=0.5)

    (result,) = simulate(scenario)

    assert 1.0 / result.writes_per_second == pytest.approx(4 * 0.002 + 0.004, rel=0.08)
    assert result.commands_per_entry == pytest.approx(1.0, abs=0.05)


@pytest.mark.long
def test_sharded_cluster_serves_writes_after_losing_a_node_and_repeats_its_results():
    scenario = replace(SMALL, nodes=4, sharding=Sharding(shard_count=4), calls=2, seconds=0.02, loses_node=True)

    whole, degraded = simulate(scenario)

    assert (whole.shards, whole.elections, degraded.elections) == (4, 0, 0)
    assert degraded.writes_per_second > 0
    assert simulate(scenario) == [whole, degraded]
