"""The checker of the append workload accepts serial histories and rejects known anomalies."""

import asyncio
from random import Random

import pytest

from aegis_replication._tools.verify import append
from aegis_replication._tools.verify.append import (
    AppendClient,
    AppendLists,
    ListRead,
    TransactionAttempt,
    find_anomalies,
)
from tests.support.served_group_lab import story


def tx(id, reads=(), appends=(), *, ended=99, outcome="committed"):
    return TransactionAttempt(id, ended, outcome, [ListRead(*each) for each in reads], [*appends])


BAD = {
    "phantom": ("cycle", [tx(1, [(0, 0)], [0]), tx(2, [(0, 0)], [0])], {0: [1, 2]}),
    "write skew": ("cycle", [tx(1, [(1, 0)], [0]), tx(2, [(0, 0)], [1])], {0: [1], 1: [2]}),
    "torn read": ("cycle", [tx(1, [], [0, 1]), tx(2, [(0, 1), (1, 0)])], {0: [1], 1: [1]}),
    "stale read": ("cycle", [tx(1, [], [0], ended=2), tx(3, [(0, 0)])], {0: [1]}),
    "lost": ("lost", [tx(1, [], [0])], {}),
    "half committed": ("lost", [tx(1, [], [0, 1], outcome="unknown")], {0: [1]}),
    "aborted": ("aborted", [tx(1, [], [0], outcome="aborted")], {0: [1]}),
    "twice": ("duplicate", [tx(1, [], [0])], {0: [1, 1]}),
    "gap": ("wrong read", [tx(1, [], [0]), tx(2, [], [0]), tx(3, [(0, 1, (2,))])], {0: [1, 2]}),
}


def test_known_bad_histories_are_rejected():
    for name, (kind, history, final) in BAD.items():
        assert "".join(find_anomalies(history, final)).startswith(kind), name


@pytest.mark.parametrize("final", [{}, {0: [1]}])
def test_transaction_with_unknown_outcome_may_commit_late_or_never(final):
    assert not find_anomalies([tx(1, [], [0], ended=2, outcome="unknown"), tx(3, [(0, 0)])], final)


@story
async def test_concurrent_appends_are_serializable(cluster, db):
    lists, final = AppendLists(2), {}
    await asyncio.gather(*(AppendClient(lists, db, Random(seed)).run_one() for seed in range(12)))

    async for item in db.scan():
        final.setdefault(int(item.key.split(b"/")[1]), []).append(int(item.value))

    assert sum(each.outcome == "committed" for each in lists.history) == 12
    assert not find_anomalies(lists.history, final)


def test_checker_without_dependency_edges_misses_known_anomalies(monkeypatch):
    monkeypatch.setattr(append, "_dependencies", lambda committed, final: ())

    with pytest.raises(AssertionError, match="phantom"):
        test_known_bad_histories_are_rejected()
