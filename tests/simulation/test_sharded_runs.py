"""Tests that simulated runs with shards hold every invariant, are deterministic, and detect a mutant."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from aegis_replication.errors import InvalidArgument, InvariantBroken
from aegis_replication.shard.catalog import Catalog, Placement
from aegis_replication.shard.map import Shard
from aegis_replication.simulation import Report, load_recording, replay, run, run_many, save_recording
from aegis_replication.simulation.checkers.catalog import CatalogChecker
from aegis_replication.simulation.run import combine

SMOKE = {1: 3, 2: 8, 4: 8}  # by seed: how many shards


@pytest.fixture(scope="module")
def played() -> dict[int, Report]:
    return {seed: run(seed, shards=shards) for seed, shards in SMOKE.items()}


def test_a_run_with_shards_violates_no_invariant() -> None:
    report = run(1, shards=3)

    assert report.is_good, "\n\n".join(map(str, report.failures))
    assert report.operations_acknowledged


@pytest.mark.long
def test_smoke_seeds_move_and_split_shards_without_violations(played: dict[int, Report]) -> None:
    report = combine(played)

    assert report.is_good, "\n\n".join(map(str, report.failures))
    assert report.moves
    assert report.splits
    assert report.faults["replica_freed"]
    assert report.operations_acknowledged > 100


@pytest.mark.long
@pytest.mark.parametrize("scenario", ["shards", "transactions", "coordination-shards"])
def test_shards_split_and_move_for_load_without_violations(scenario: str) -> None:
    missing = {"split_for_load", "leader_balanced", "replica_balanced"}

    for seed in dict.fromkeys((28, 50, 55, *range(29, 90))):  # the first three have hot spots, which saves minutes
        report = run(seed, scenario=scenario)
        assert report.is_good, "\n\n".join(map(str, report.failures))
        if not (missing := {kind for kind in missing if not report.faults[kind]}):
            break

    assert not missing


@pytest.mark.long
def test_run_continues_after_a_shard_refuses_to_prepare_an_increment_of_a_record() -> None:
    assert run(5674310, scenario="coordination-shards").is_good


@pytest.mark.long
def test_simulate_command_reproduces_run_in_another_process(played: dict[int, Report]) -> None:
    arguments = ["simulate", "--shards", "3", "--seed", "1", "-o", "json"]
    command = [sys.executable, "-m", "aegis_replication.cli.main", *arguments]

    done = subprocess.run(command, env={**os.environ, "PYTHONHASHSEED": "4242"}, capture_output=True, check=True)

    said = json.loads(done.stdout)
    assert (said["shards"], said["trace_digest"]) == (3, combine({1: played[1]}).trace_digest)


@pytest.mark.long
def test_sharding_mutant_is_detected_and_replayed(tmp_path: Path) -> None:
    report = run_many(range(20), mutant="freed_before_settled", workers=1, stop_at_first=True)
    save_recording(tmp_path / "run.json", report)

    again = replay(load_recording(tmp_path / "run.json"))

    assert again == report.failures[0]
    assert again.invariant == "a replica that counts is never freed"


@pytest.mark.parametrize(
    ("change", "promise"),
    [({"end": b"m"}, "each token is covered once"), ({"voters": ("a", "d", "e")}, "no plan takes a majority")],
)
def test_catalog_checker_detects_invalid_shard_change(change: dict[str, object], promise: str) -> None:
    checker, shard = CatalogChecker(), Shard(2, voters=("a", "b", "c"))
    checker.on_applied("a", Catalog(1, placements={2: Placement(shard, shard.voters)}))

    with pytest.raises(InvariantBroken, match=promise):
        checker.on_applied("a", Catalog(2, placements={2: Placement(replace(shard, **change), shard.voters)}))


@pytest.mark.parametrize(
    ("shards", "machine", "said"),
    [(0, None, "give 1 to 256"), (257, None, "give 1 to 256"), (8, "shop:Inventory", "can't be imported")],
)
def test_invalid_shard_arguments_are_rejected(shards: int, machine: str | None, said: str) -> None:
    with pytest.raises(InvalidArgument, match=said):
        run_many([1], shards=shards, machine=machine)


@pytest.mark.long
def test_replicated_class_with_shards_runs_instances_scenario() -> None:
    report = run_many([1], shards=2, machine="tests.support.instance_lab:Notes")

    assert (report.scenario, report.violations, report.not_live) == ("instances", (), ())


@pytest.mark.long
def test_entry_appended_without_effects_causes_no_false_violation() -> None:
    """In this seed, the last pass of a turn appends a split command. It must be checked with that turn's time."""
    assert not run(237, scenario="shards").failures
