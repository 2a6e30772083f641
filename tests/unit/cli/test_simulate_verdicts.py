"""Tests of the summary that `aegis simulate` prints, with fabricated runs."""

from collections.abc import Callable, Iterable
from typing import Any

import pytest

from aegis_replication.cli import exit_codes, simulate
from aegis_replication.simulation.run import Report, Violation

BROKEN = Violation(3, "leaders are unique", "n1 and n2 lead in term 2", 70, 12.5, ())


def playing(violations: tuple[Violation, ...]) -> Callable[..., Report]:
    """Return a stand-in for run_many, in which every seed ends with `violations`."""

    def run_many(seeds: Iterable[int], *, on_report: Callable[[int, Report], None], **_: object) -> Report:
        report = Report(
            seeds=1,
            events=9,
            simulated_seconds=1.0,
            operations_acknowledged=5,
            operations_unknown=0,
            faults={"crash": 2, "disk_full": 0},
            elections=1,
            violations=violations,
        )
        for seed in (*seeds, *(each.seed for each in violations)):  # a failure may come after a good first run
            on_report(seed, report)
        return report

    return run_many


def test_passing_runs_print_the_verdict_and_injected_faults(
    aegis: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(simulate, "run_many", playing(()))

    ran = aegis("simulate", "--seeds", "20")

    assert ran.code == exit_codes.OK
    assert ran.err.endswith("passed: no invariant was violated in 20 runs\n")
    assert "crash 2" in ran.out
    assert "disk_full" not in ran.out


def test_violation_is_printed_with_the_command_to_reproduce_it(
    aegis: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(simulate, "run_many", playing((BROKEN,)))

    ran = aegis("simulate", "--seed", "3")

    assert ran.code == exit_codes.ERROR
    assert "leaders are unique: n1 and n2 lead in term 2" in ran.err
    assert "1 of 1 runs failed; to reproduce: aegis simulate --seed 3" in ran.err
    assert "passed" not in ran.err
