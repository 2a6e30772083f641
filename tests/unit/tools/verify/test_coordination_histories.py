"""The checkers of the workloads "watch" and "lock" accept correct histories and name what is wrong with others."""

import pytest
from msgspec.structs import replace

from aegis_replication._tools.verify import locks, watch
from aegis_replication._tools.verify.locks import Fenced, Released, Trusted
from aegis_replication._tools.verify.watch import Dropped, Seen, Started, Write
from tests.support import variants

WRITES = [
    Write("a", "1", 1, outcome="ok", returned_ns=2, version=1),
    Write("a", "2", 3, outcome="ok", returned_ns=4, version=2),
    Write("a", None, 20, outcome="ok", returned_ns=21, version=2),
    Write("a", "4", 22, has_ttl=True, outcome="ok", returned_ns=23, version=4),
    Write("b", "6", 24),
    Write("a", "7", 25, outcome="ok", returned_ns=26, version=7),
    Write("b", "never", 27, outcome="failed"),
]
START = Started(10, 11, "")
CHANGES = LISTED, DELETED, PUT, EXPIRED, UNKNOWN, LAST = [
    Seen("put", "a", "2", None, 2, 2, is_initial=True),
    Seen("delete", "a", None, "2", 0, 3),
    Seen("put", "a", "4", None, 4, 4),
    Seen("expire", "a", None, "4", 0, 5),
    Seen("put", "b", "6", None, 6, 6),
    Seen("put", "a", "7", None, 7, 7),
]


def test_valid_watch_histories_are_accepted() -> None:
    events = [START, *CHANGES[:3], Dropped(5), Started(30, 31, ""), replace(LAST, is_initial=True)]

    assert watch.find_violations(WRITES, [START, *CHANGES], is_sharded=False) == []
    assert watch.find_violations(WRITES, events, is_sharded=False) == []
    assert watch.find_violations(WRITES, [START, *CHANGES[:4], LAST, UNKNOWN], is_sharded=True) == []


@variants.quick(
    "events1-gap or repeat", "events4-stale initial key", "events7-uncommitted change", "events8-wrong expiry"
)
@pytest.mark.parametrize(
    ("events", "violation"),
    [
        ([LISTED, PUT], "gap or repeat"),
        ([LISTED, DELETED, DELETED], "gap or repeat"),
        ([LISTED, DELETED, LAST], "missed change: the put of version 4"),
        ([LISTED, replace(PUT, previous="2")], "missed change: the delete of version 2"),
        ([replace(LISTED, value="1", version=1)], "stale initial key"),
        ([Seen("put", "b", "never", None, 8, 8)], "uncommitted change"),
        ([Seen("put", "b", "made up", None, 8, 8)], "uncommitted change"),
        ([LISTED, DELETED, replace(PUT, version=5)], "uncommitted change"),
        ([LISTED, replace(DELETED, kind="expire")], "wrong expiry"),
        ([LISTED, replace(DELETED, revision=2)], "wrong order"),
        ([*CHANGES[:4], LAST, UNKNOWN], "wrong order"),
        ([Dropped(0)], "Compacted"),
    ],
)
def test_invalid_watch_history_is_rejected(events: list, violation: str) -> None:
    found = watch.find_violations(WRITES, [START, *events], is_sharded=False)

    assert any(each.startswith(violation) for each in found), found


def write(token: int, at_ns: int, outcome: str | None, count: int = 0) -> list[Fenced]:
    sent = Fenced("slot", token, at_ns, "sent")
    return [sent] if outcome is None else [sent, replace(sent, outcome=outcome, count=count)]


FIRST = [Trusted("slot", 5, 10, 100), *write(5, 11, "committed", 1)]
SECOND = [Trusted("slot", 9, 200, 300), *write(9, 210, "committed", 2)]


@pytest.mark.parametrize(
    ("first", "second", "count"),
    [
        (FIRST + write(5, 205, "refused"), SECOND, 2),
        (FIRST + write(5, 12, None), SECOND, 3),
        ([Trusted("slot", 5, 10, 250), Released("slot", 5, 150), *FIRST[1:]], SECOND, 2),
        ([Trusted("slot", 5, 250, 250), *write(5, 251, "refused")], [SECOND[0]], 0),  # paused before its first step
        (FIRST, [Trusted("other slot", 9, 50, 300)], 1),
    ],
)
def test_valid_lock_histories_are_accepted(first: list, second: list, count: int) -> None:
    assert locks.find_violations({"a": first, "b": second}, {"slot": count}) == []


@pytest.mark.parametrize(
    ("first", "second", "count", "violation"),
    [
        ([*FIRST, Trusted("slot", 5, 90, 201)], SECOND, 2, "two holders"),
        (FIRST, [Trusted("slot", 4, 200, 300)], 1, "two holders, or a falling token"),
        (FIRST, [Trusted("slot", 5, 200, 300)], 1, "shared token"),
        (FIRST + write(5, 150, "committed", 3), SECOND, 3, "broken fence"),
        (FIRST + write(5, 205, "committed", 2), [SECOND[0]], 2, "broken fence"),
        (FIRST, SECOND, 1, "wrong count"),
        (FIRST + write(5, 205, "refused"), SECOND, 3, "wrong count"),
    ],
)
def test_invalid_lock_histories_are_rejected(first: list, second: list, count: int, violation: str) -> None:
    (found,) = locks.find_violations({"a": first, "b": second}, {"slot": count})

    assert found.startswith(violation)
