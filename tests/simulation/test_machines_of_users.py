"""Simulation of a user's state machine, including the detection of nondeterminism."""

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


@pytest.mark.parametrize("seeds", [[7, 42], *long([7, 35, 40, 42])], ids=str)
def test_a_good_machine_passes_in_both_processes(seeds: list[int]) -> None:
    report = run_many(seeds, machine=f"{MACHINES}:Shop")

    assert report.is_good, "\n".join(map(str, report.failures))
    assert report.operations_acknowledged > 100
    assert report.faults["crash"] > 0


def test_a_machine_that_throws_dice_is_found_out() -> None:
    report = run(1, machine=f"{MACHINES}:Dice")

    (violation,) = report.violations
    assert violation.invariant.startswith("machines agree")


@pytest.mark.long
def test_a_machine_that_takes_the_first_of_a_set_is_found_out() -> None:
    report = run_many([35, 42], machine=f"{MACHINES}:SetOrder")

    assert {violation.invariant for violation in report.violations} == {"equal in every process"}
    assert "SetOrder depends on the order of a set" in report.violations[0].detail


@pytest.mark.long
def test_a_state_that_differs_is_found_out_though_no_result_shows_it() -> None:
    report = run_many([42], machine=f"{MACHINES}:SilentSetOrder")

    assert [violation.invariant for violation in report.violations] == ["equal in every process"]


@pytest.mark.long
def test_a_machine_that_asks_for_the_local_date_is_found_out() -> None:
    report = run_many([42], machine=f"{MACHINES}:LocalDate")

    (violation,) = report.violations
    assert "on the machine's time zone" in violation.detail


@pytest.mark.long
def test_a_worker_that_is_gone_is_not_waited_for() -> None:
    with pytest.raises(AegisError, match="a worker process was killed"):
        run_many(range(2), machine=f"{MACHINES}:Vanishing")


def test_a_machine_can_bring_its_own_requests() -> None:
    report = run(42, machine=f"{MACHINES}:OneRequest")

    assert report.is_good, "\n".join(map(str, report.failures))
    assert report.operations_acknowledged > 20


def test_sessions_protect_a_users_machine_too() -> None:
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
def test_what_is_no_machine_is_refused_by_name(spec: str, said: str) -> None:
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


def test_arguments_are_drawn_for_all_types_that_a_command_may_have() -> None:
    drawn = [draw_call(Everything, Random(seed)) for seed in range(50)]

    assert all(msgspec.convert(msgspec.to_builtins(each), Everything) == each for each in drawn)
    assert len({each.text for each in drawn}) > 2


class Mystery(msgspec.Struct):
    it: Any


def test_a_type_that_nothing_is_known_about_is_named() -> None:
    with pytest.raises(InvalidArgument, match=r"type Any.*simulated_request"):
        draw_call(Mystery, Random(1))
