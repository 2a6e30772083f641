"""Simulated runs violate no invariant, and a seed repeats its run exactly.

`make test` runs a few seeds, and `make test-long` runs enough to cover every kind of fault.
"""

import os
import subprocess
import sys
from functools import cache

import msgspec
import pytest

from aegis_replication.simulation import Cluster, Report, run
from aegis_replication.simulation.driver import combine
from aegis_replication.simulation.replication import FAULT_COUNTERS
from tests.support import variants
from tools.find_mutants import smoke_runs

SEEDS = (4, 7, 22)
# A change to the product changes every trace, and some faults are so rare that they may then happen in no seed.
MISSING_MAX = 3

PLAY = """
import sys, msgspec
from aegis_replication.simulation import run
reports = {int(seed): run(int(seed)) for seed in sys.argv[1:]}
sys.stdout.buffer.write(msgspec.json.encode(reports))
"""

played = cache(run)


@variants.quick("4", "7")
@pytest.mark.parametrize("seed", SEEDS)
def test_seed_violates_no_invariant_and_recovers(seed: int) -> None:
    assert played(seed).is_good, "\n\n".join(map(str, played(seed).failures))


@pytest.mark.long
@pytest.mark.timeout(3000)
def test_smoke_seeds_pass_and_cover_nearly_every_kind_of_fault() -> None:
    smoke = combine(dict(smoke_runs()))

    missing = [kind for kind in FAULT_COUNTERS if not smoke.faults[kind]]
    assert len(missing) <= MISSING_MAX, f"{missing} happen in no run"


def test_smoke_runs_reach_minimum_operation_and_election_counts() -> None:
    smoke = combine({seed: played(seed) for seed in SEEDS})

    assert smoke.operations_acknowledged > 100 * smoke.seeds
    assert smoke.elections > smoke.seeds
    assert smoke.simulated_seconds > 3 * smoke.seeds
    assert smoke.events > 1000 * smoke.seeds


@pytest.mark.long
def test_a_seed_gives_the_same_run_in_every_process() -> None:
    """The run depends neither on the hash seed nor on earlier runs."""
    seeds = [str(seed) for seed in reversed(SEEDS)]
    environment = {**os.environ, "PYTHONHASHSEED": "4242"}

    done = subprocess.run([sys.executable, "-c", PLAY, *seeds], env=environment, stdout=subprocess.PIPE, check=True)

    again = msgspec.json.decode(done.stdout, type=dict[int, Report])
    assert again == {seed: played(seed) for seed in SEEDS}
    assert len({report.trace_digest for report in again.values()}) == len(SEEDS)


@pytest.mark.long
def test_identical_scripted_runs_have_equal_trace_digests() -> None:
    def told() -> str:
        cluster = Cluster(3, seed=5)
        cluster.put("k", "1")
        cluster.crash(cluster.leader())
        cluster.recover()
        return cluster.trace.digest

    assert told() == told()
