"""The checker of the workload "queue" accepts correct histories and names what is wrong with others."""

import pytest

from aegis_replication._tools.verify.queues import JobEvent, find_violations

PUTS = {1: "accepted", 2: "accepted", 3: "unknown", 4: "unknown", 5: "failed"}
EVENTS = [
    JobEvent("started"),
    JobEvent("delivered", 1, 3),
    JobEvent("committed", 1, 3),
    JobEvent("delivered", 1, 1),
    JobEvent("refused", 1, 1),
    JobEvent("delivered", 2, 1),  # the outcome of its acknowledgement is unknown
    JobEvent("delivered", 3, 1),
    JobEvent("committed", 3, 1),
]
WRITES = {(1, 3): 1, (2, 1): 1, (3, 1): 1}


def violation_kinds(events, writes):
    return [each.split(":")[0] for each in find_violations(PUTS, events, writes)]


def test_history_with_redeliveries_and_unknown_outcomes_is_accepted():
    assert violation_kinds(EVENTS, WRITES) == []


@pytest.mark.parametrize(
    ("event", "expected"),
    [
        (JobEvent("delivered", 5, 1), "invented job"),
        (JobEvent("delivered", 6, 1), "invented job"),
        (JobEvent("delivered", 1, 1), "duplicate delivery"),
        (JobEvent("delivered", 2, 2), "stale acknowledgement"),
        (JobEvent("refused", 2, 1), "wrong outcome"),
    ],
)
def test_impossible_event_is_reported(event, expected):
    assert violation_kinds([*EVENTS, event], WRITES) == [expected]


@pytest.mark.parametrize(
    ("writes", "expected"),
    [
        ({(1, 3): 1, (3, 1): 1}, ["lost job"]),
        ({(1, 3): 1, (2, 1): 1}, ["wrong outcome"]),
        (WRITES | {(2, 1): 2}, ["repeated write"]),
        (WRITES | {(1, 2): 1}, ["stale acknowledgement", "repeated write"]),
        (WRITES | {(4, 1): 1}, ["stale acknowledgement"]),
    ],
)
def test_missing_or_extra_write_is_reported(writes, expected):
    assert violation_kinds(EVENTS, writes) == expected


def test_only_deliveries_are_checked_while_jobs_remain_queued():
    assert violation_kinds([*EVENTS, JobEvent("delivered", 2, 1)], None) == ["duplicate delivery"]
