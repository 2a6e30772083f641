"""Simulation of a user's state machine."""

from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest

from aegis_replication.errors import AegisError, InvalidArgument
from aegis_replication.simulation import run, run_many
from aegis_replication.simulation.subject import draw_call, find_subject
from tests.support.variants import long

MACHINES = Path(__file__).with_name("machines_of_users.py")


@pytest.mark.parametrize("seeds", [[42], *long([7, 40, 42])], ids=str)
def test_deterministic_machine_passes_simulation(seeds: list[int]) -> None:
    report = run_many(seeds, machine=f"{MACHINES}:Shop")

    assert report.is_good, "\n".join(map(str, report.failures))
    assert report.operations_acknowledged > 100
    assert report.faults["crash"] > 0


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, *long(2)])
def test_machine_with_random_commands_passes_simulation(shards: int | None) -> None:
    report = run(1, machine=f"{MACHINES}:Dice", shards=shards)

    assert report.is_good, "\n".join(map(str, report.failures))
    assert report.operations_acknowledged > 20


@pytest.mark.long
def test_query_that_depends_on_more_than_the_state_is_detected() -> None:
    report = run(1, machine=f"{MACHINES}:Oracle")

    assert [each.invariant for each in report.violations] == ["queries show a state between call and return"]


@pytest.mark.long
def test_killed_worker_process_raises_instead_of_hanging() -> None:
    with pytest.raises(AegisError, match="a worker process was killed"):
        run_many(range(2), machine=f"{MACHINES}:Vanishing")


def test_machine_can_define_its_own_workload() -> None:
    report = run(42, machine=f"{MACHINES}:OneRequest")

    assert report.is_good, "\n".join(map(str, report.failures))
    assert report.operations_acknowledged > 20


def test_duplicate_apply_mutant_is_detected_with_custom_machine() -> None:
    reports = (run(seed, mutant="retry_applied_again", machine=f"{MACHINES}:Shop") for seed in range(10))

    assert any(not report.is_good for report in reports)


@pytest.mark.parametrize(
    ("spec", "said"),
    [
        ("nonsense", "package.module:Class"),
        ("no.such.module:Shop", "can't be imported"),
        ("no/such/file.py:Shop", "there is no file"),
        (f"{MACHINES}:Missing", "no StateMachine 'Missing'"),
        (f"{MACHINES}:not_a_machine", "no StateMachine"),
        ("aegis_replication.errors:AegisError", "no StateMachine"),
    ],
)
def test_invalid_machine_spec_raises_invalid_argument(spec: str, said: str) -> None:
    with pytest.raises(InvalidArgument, match=said):
        find_subject(spec)


def test_a_workload_that_returns_no_request_is_refused() -> None:
    with pytest.raises(InvalidArgument, match=r"return call\(Unbearable"):
        run(1, machine=f"{MACHINES}:Unbearable")


class Point(msgspec.Struct):
    x: int
    y: float


class Everything(msgspec.Struct):
    number: int
    text: str | None
    raw: bytes
    flag: bool
    many: list[Point]
    pair: tuple[int, str]
    table: dict[str, frozenset[int]]


def test_arguments_are_generated_for_all_supported_types() -> None:
    drawn = [draw_call(Everything, Random(seed)) for seed in range(50)]

    assert all(msgspec.convert(msgspec.to_builtins(each), Everything) == each for each in drawn)
    assert len({each.text for each in drawn}) > 2


class Mystery(msgspec.Struct):
    it: Any


def test_error_names_argument_type_that_cannot_be_generated() -> None:
    with pytest.raises(InvalidArgument, match=r"type Any.*simulated_request"):
        draw_call(Mystery, Random(1))
