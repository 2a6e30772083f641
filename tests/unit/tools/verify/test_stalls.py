"""Tests of stall reports: which faults were active, and whether a connected majority existed."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from aegis_replication._tools.verify import stalls
from aegis_replication._tools.verify.history import History, Record
from aegis_replication._tools.verify.stalls import (
    ClusterCondition,
    Stall,
    StallMonitor,
    explain_longest_stall,
    has_majority,
)
from aegis_replication.errors import Unavailable

MS = 1_000_000
KILL, PAUSE, CUT = "kill one n1 at 1.0 s", "pause n2 at 2.0 s", "partition isolated n3 at 5.0 s"


def answered(client: str, *moments_ms: int) -> list[Record]:
    """Reads of one client, each called 1 ms before its answer."""
    return [Record(client, "k", "get", (at - 1) * MS, "ok", at * MS) for at in moments_ms]


def test_time_without_active_clients_is_not_a_stall() -> None:
    history = History([*answered("c1", 10, 20, 60), *answered("c2", 15, 70), *answered("c0", 9000, 9001)])

    assert history.stalls() == [
        (10 * MS, 15 * MS),
        (15 * MS, 20 * MS),
        (20 * MS, 60 * MS),
        (60 * MS, 70 * MS),
        (8999 * MS, 9000 * MS),
        (9000 * MS, 9001 * MS),
    ]
    assert history.longest_stall_ms() == 40.0


def test_longest_stall_lists_overlapping_faults() -> None:
    moments = [
        ClusterCondition(0, True),
        ClusterCondition(100 * MS, True, (KILL,)),
        ClusterCondition(200 * MS, False, (KILL, PAUSE)),
        ClusterCondition(700 * MS, True, (PAUSE,)),
        ClusterCondition(900 * MS, True),
        ClusterCondition(2000 * MS, True, (CUT,)),
    ]

    told = explain_longest_stall([(150 * MS, 1000 * MS), (2000 * MS, 2400 * MS)], moments)

    assert told == Stall(ms=850.0, faults=(KILL, PAUSE), had_majority=False, with_majority_ms=400.0)


def test_stall_reports_that_a_majority_was_available() -> None:
    moments = [ClusterCondition(0, False), ClusterCondition(100 * MS, True, (CUT,)), ClusterCondition(150 * MS, True)]

    assert explain_longest_stall([(110 * MS, 310 * MS)], moments) == Stall(200.0, (CUT,), True, 200.0)


def test_a_run_without_answers_has_no_stall() -> None:
    assert explain_longest_stall([], [ClusterCondition(0, True)]) == Stall()


@pytest.mark.parametrize(
    ("alive", "silent", "expected"),
    [
        ("abcde", "", True),
        ("abc", "", True),
        ("ab", "", False),
        ("abc", "ca", False),  # one way is enough: who can't answer can't vote
        ("abcd", "ca", True),  # a, b, d
        ("abcde", "ac ad bd be ce", False),  # a ring: everybody reaches two others, but no three reach each other
    ],
)
def test_majority_must_be_alive_and_fully_connected(alive: str, silent: str, expected: bool) -> None:
    links = {(link[0], link[1]) for link in silent.split()}

    assert has_majority("abcde", alive, lambda source, target: (source, target) in links) is expected


async def test_node_is_available_from_first_reply_until_killed_paused_or_wiped(monkeypatch) -> None:
    answers: set[str] = set()

    def ask(address: str, *, timeout: float) -> dict[str, Any]:
        if address not in answers:
            raise Unavailable(address)
        return {}

    monkeypatch.setattr(stalls, "ask_status", ask)
    node = SimpleNamespace(is_running=True, pid=7, client_address="n1")
    watch = StallMonitor(SimpleNamespace(nodes={"n1": node}, url_of=lambda node: node.client_address))  # type: ignore[arg-type]

    async def is_there() -> bool:
        """Return whether the node counts as available, once all status requests have finished."""
        watch.record_condition(0)
        await asyncio.gather(*watch.pending_probes)
        watch.record_condition(0)
        return watch.conditions[-1].has_majority

    assert not await is_there()
    answers.add("n1")
    assert await is_there()
    for harmed, what in ((watch.paused_pids, 7), (watch.wiped_nodes, "n1")):
        harmed[what] += 1
        assert not await is_there()
        harmed[what] -= 1
        assert await is_there()
    answers.clear()
    node.pid = 8  # killed and started again
    assert not await is_there()
    node.is_running = False
    answers.add("n1")
    assert not await is_there()
