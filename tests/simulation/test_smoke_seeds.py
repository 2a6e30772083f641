"""Whole simulated runs keep every promise, and a seed repeats its run exactly.

`make test` plays the seeds that find mutants, which the right code must pass. `make test-long` adds those that show
every kind of fault, and those that broke something. `make sim-many` plays many more.
"""

import json
import os
import subprocess
import sys
from functools import cache
from pathlib import Path

import msgspec
import pytest

from aegis_replication.simulation import Cluster, Report, run
from aegis_replication.simulation.replication import COUNTED
from aegis_replication.simulation.report import combine
from tests.support.variants import long

# One process plays them all in one test: the guard against hangs is not to strike on a busy machine.
pytestmark = pytest.mark.timeout(3000)

# `make mutants` chooses both.
SMOKE: list[int] = json.loads(Path(__file__).with_name("smoke_seeds.json").read_text(encoding="utf-8"))
MUTANTS: dict[str, int | str] = json.loads(Path(__file__).with_name("found_by.json").read_text(encoding="utf-8"))
# Seeds that broke something once, and what it was. A seed means another run as soon as anything draws another number:
# it stands for the kind of run that found it.
REGRESSIONS = {
    20: "an append acknowledged while a snapshot was on its way left the guess of what to send next behind",
    52: "the same, with acknowledgements that had waited for the disk",
    280: "a node that was removed, emptied and added during one comparison was blamed for its former state",
    1454: "the simulator compared a survivor's state while a command that its client gave up was still on its way",
    2102: "the simulator spoiled a snapshot amid an upgrade, where the leader's old program could send no other",
    3708: "the simulator wiped a voter while the only other disk with what was acknowledged was damaged",
    4048: "an acknowledgement from a disk that was gone came late, and the simulator took it for the new one's",
    4183: "the simulator spoiled the last entry, which nothing covered: an older write had reached over its place",
    4828: "a voter that had been refused once, and alone held the entry that removes it, never stood for election",
}

# Seeds that a process plays again which hashes text differently.
PLAYED_TWICE = SMOKE[:3]
# A change of the product makes every seed another run, in which a rare fault may not happen. With more missing than
# these, the simulator does less than it should.
MISSING_MAX = 8

PLAY = """
import sys, msgspec
from aegis_replication.simulation import run
reports = {int(seed): run(int(seed)) for seed in sys.argv[1:]}
sys.stdout.buffer.write(msgspec.json.encode(reports))
"""

OF_MUTANTS = {found for found in MUTANTS.values() if isinstance(found, int)}
SEEDS = {"of mutants": OF_MUTANTS, "all": {*OF_MUTANTS, *SMOKE, *REGRESSIONS}}

played = cache(run)


@pytest.fixture(params=["of mutants", *long("all")])
def smoke(request: pytest.FixtureRequest) -> Report:
    """The reports of a set of seeds, added up."""
    return combine({seed: played(seed) for seed in sorted(SEEDS[request.param])})


def test_smoke_seeds_break_no_promise(smoke: Report) -> None:
    assert not smoke.violations, "\n\n".join(map(str, smoke.violations))


def test_every_cluster_comes_back_once_the_faults_are_over(smoke: Report) -> None:
    assert not smoke.not_live, "\n\n".join(map(str, smoke.not_live))
    assert not smoke.undecided


@pytest.mark.parametrize("smoke", long("all"), indirect=True)
def test_nearly_every_kind_of_fault_happens(smoke: Report) -> None:
    missing = [kind for kind in COUNTED if not smoke.faults[kind]]

    assert len(missing) <= MISSING_MAX, f"{missing} happen in no run: `make mutants` chooses other seeds"
    assert smoke.seeds >= len(SMOKE)


def test_the_runs_are_not_hollow(smoke: Report) -> None:
    assert smoke.operations_acknowledged > 100 * smoke.seeds
    assert smoke.elections > 2 * smoke.seeds
    assert smoke.simulated_seconds > 3 * smoke.seeds
    assert smoke.events > 1000 * smoke.seeds


def test_a_seed_gives_the_same_run_in_every_process() -> None:
    """Whatever the hash seed is, and whatever was played before."""
    seeds = [str(seed) for seed in reversed(PLAYED_TWICE)]
    environment = {**os.environ, "PYTHONHASHSEED": "4242"}

    done = subprocess.run([sys.executable, "-c", PLAY, *seeds], env=environment, stdout=subprocess.PIPE, check=True)

    again = msgspec.json.decode(done.stdout, type=dict[int, Report])
    assert again == {seed: played(seed) for seed in PLAYED_TWICE}
    assert len({report.trace_digest for report in again.values()}) == len(PLAYED_TWICE)


def test_equal_stories_give_equal_digests() -> None:
    def told() -> str:
        cluster = Cluster(3, seed=5)
        cluster.put("k", "1")
        cluster.crash(cluster.leader())
        cluster.recover()
        return cluster.trace.digest

    assert told() == told()
