"""Reports of simulated runs, and the replay of a failed run."""

from pathlib import Path

import msgspec
import pytest

from aegis_replication.errors import IncompatibleVersion, InvalidArgument
from aegis_replication.simulation import Report, load_recording, replay, run, run_many, save_recording

MUTANT = "reply_before_commit"


@pytest.fixture(scope="module")
def good() -> Report:
    """The report of seed 1."""
    return run(1)


@pytest.mark.long
def test_run_many_reports_each_seed_and_sums_totals(good: Report) -> None:
    told: list[tuple[int, Report]] = []

    both = run_many([42, 1], workers=1, on_report=lambda seed, report: told.append((seed, report)))

    assert [(seed, report.seeds) for seed, report in told] == [(42, 1), (1, 1)]
    (_, other), (_, one) = told
    assert one == good
    assert both.seeds == 2
    assert both.events == one.events + other.events
    assert both.operations_acknowledged == one.operations_acknowledged + other.operations_acknowledged
    assert both.faults["crash"] == one.faults["crash"] + other.faults["crash"]


@pytest.mark.long
def test_json_report_has_documented_fields(good: Report) -> None:
    fields = msgspec.json.decode(msgspec.json.encode(good))

    assert fields.keys() >= {
        "seeds",
        "events",
        "simulated_seconds",
        "operations_acknowledged",
        "faults",
        "elections",
        "violations",
        "not_live",
        "trace_digest",
    }


def test_violation_includes_seed_invariant_step_and_trace() -> None:
    report = run(0, mutant=MUTANT)

    (violation,) = report.violations
    assert violation.seed == 0
    assert violation.invariant
    assert violation.step > 0
    assert "RequestVote" in "\n".join(violation.story)
    assert str(violation).startswith("seed 0 at ")


def test_stop_at_first_ends_run_after_first_failure() -> None:
    report = run_many(range(5), mutant=MUTANT, workers=1, stop_at_first=True)

    assert report.seeds == 1


def test_replay_reproduces_recorded_violation(tmp_path: Path) -> None:
    path = tmp_path / "run.json"
    report = run(0, mutant=MUTANT)
    save_recording(path, report)
    lines: list[str] = []

    found = replay(load_recording(path), on_line=lines.append)

    assert found == report.violations[0]
    assert any("RequestVote" in line for line in lines)


@pytest.mark.long
def test_replay_passes_once_bug_is_fixed(tmp_path: Path) -> None:
    path = tmp_path / "run.json"
    recording = save_recording(path, run(0, mutant=MUTANT))

    assert replay(msgspec.structs.replace(recording, mutant=None)) is None


def test_save_recording_rejects_passing_run(tmp_path: Path, good: Report) -> None:
    with pytest.raises(InvalidArgument, match="nothing failed"):
        save_recording(tmp_path / "run.json", good)


@pytest.mark.parametrize("content", [b"", b"{", b"[]", b'{"seed": 1}', b'"text"'])
def test_load_recording_rejects_invalid_file(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "run.json"
    path.write_bytes(content)

    with pytest.raises(InvalidArgument, match="aegis simulate"):
        load_recording(path)


def test_load_recording_rejects_newer_format(tmp_path: Path) -> None:
    path = tmp_path / "run.json"
    path.write_bytes(b'{"format": 2}')

    with pytest.raises(IncompatibleVersion, match="format 2"):
        load_recording(path)


def test_load_recording_names_missing_file(tmp_path: Path) -> None:
    with pytest.raises(InvalidArgument, match=r"gone\.json"):
        load_recording(tmp_path / "gone.json")


def test_run_many_rejects_empty_seed_list() -> None:
    with pytest.raises(InvalidArgument, match="at least one"):
        run_many([])


def test_unknown_mutant_error_lists_valid_names() -> None:
    with pytest.raises(InvalidArgument, match="vote_not_persisted"):
        run(1, mutant="nonsense")
