"""Simulated runs with queues pass, and their invariants detect lost and repeated jobs."""

from typing import Any

import pytest

from aegis_replication.simulation import run
from aegis_replication.simulation.queues import Worker
from aegis_replication.state_machine.commands import Batch

SEED = 2


def test_a_run_with_queues_violates_no_invariant() -> None:
    report = run(SEED, scenario="queue")

    assert report.is_good, "\n".join(map(str, report.failures))
    assert report.faults["job_redelivered"]
    assert report.faults["claim_lost"]
    assert report.faults["outage_in_claim"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("alter", "invariant"),
    [
        (lambda batch: Batch(batch.operations), "an acknowledgement commits once"),
        (lambda batch: Batch(batch.operations[:1], batch.conditions), "no accepted job is lost"),
    ],
    ids=["no receipt", "no write"],
)
def test_incomplete_acknowledgement_is_detected(monkeypatch: pytest.MonkeyPatch, alter: Any, invariant: str) -> None:
    commit = Worker._commit
    monkeypatch.setattr(Worker, "_commit", lambda worker, batch: commit(worker, alter(batch)))

    assert [each.invariant for each in run(SEED, scenario="queue").failures] == [invariant]
