"""Blocking transactions on an embedded node, which buffer plain writes on the calling thread."""

import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from typing import Any

import pytest

from aegis_replication import TransactionEnded, sync
from aegis_replication._client.transactions.attempt import Attempt
from aegis_replication.simulation.checkers.linearizability import Operation, check
from tests.support.interruptions import DROPS_COROUTINES, Interrupted, interrupted_at

pytestmark = DROPS_COROUTINES


@pytest.fixture
def db(request: pytest.FixtureRequest) -> Iterator[sync.Database]:
    """A database in memory. The parameter is the number of shards."""
    with sync.open(shards=getattr(request, "param", None), timeout=60) as db:
        db.put("first", "opens the session")
        yield db


@pytest.mark.long
@pytest.mark.parametrize("db", [None, 2], indirect=True)
def test_writes_of_several_threads_are_linearizable(db: Any) -> None:
    clock = count()

    def add_in_transaction(tx: Any) -> int:
        total = int(found.value if (found := tx.get("k")) else 0) + 1
        tx.put("k", str(total))
        return total

    def run(client: int) -> list[Operation]:
        history = []
        for number in range(30):
            called = next(clock)
            total = db.increment("k") if number % 3 else db.transact(add_in_transaction)
            history.append(Operation(str(client), "k", ("increment", 1), called, next(clock), total))
        return history

    with ThreadPoolExecutor(3) as pool:
        histories = [*pool.map(run, range(3)), run(3)]

    assert check(each for history in histories for each in history) is None


@pytest.mark.long
def test_transaction_interrupted_at_any_point_writes_all_or_nothing(db: Any) -> None:
    for point in count():
        with suppress(Interrupted):
            with interrupted_at(point), db.transaction() as tx:
                tx.put("a", str(point))
                tx.delete("gone")
                tx.put("b", str(point))
            break
        db.put("barrier", "")
        a, b = (found and found.value for found in db.get_many(["a", "b"]))
        assert a == b, point

    assert db.get("b").value == b"%d" % point
    assert not db._inner._exchange.calls


def test_plain_writes_of_a_transaction_stay_on_the_calling_thread(db: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(db._thread, "call", lambda work: pytest.fail("a call went to the event loop"))
        tx = db.transaction().__enter__()
        tx.put("k", "v")
        tx.delete("first")
    tx.commit()

    assert [item.key for item in db.scan()] == [b"k"]


def test_plain_put_replaces_an_earlier_put_with_a_ttl(db: Any) -> None:
    with db.transaction() as tx:
        tx.put("k", "expiring", ttl=3600)
        tx.put("k", "permanent")

    assert db.ttl("k") == float("inf")


def races_with_commit(db: Any) -> Iterator[tuple[bool, bool]]:
    """Commit at each line of a put, as another thread could. Yield whether the put returned, and whether it applied."""
    for point in count():
        tx, lines, has_returned = db.transaction(), count(), False
        tx.put("other", "v")

        def trace(frame: Any, *_: object, tx: Any = tx, lines: Any = lines, point: int = point) -> Callable[..., Any]:
            if frame.f_globals["__name__"] == Attempt.__module__ and next(lines) == point:
                tx.commit()
            return trace

        previous = sys.gettrace()
        sys.settrace(trace)
        with suppress(TransactionEnded):
            try:
                tx.put(f"key/{point}", "v")
                has_returned = True
            finally:
                sys.settrace(previous)
        if next(lines) <= point:
            return
        yield has_returned, db.get(f"key/{point}") is not None


@pytest.mark.long
def test_put_that_races_with_a_commit_is_applied_or_raises(db: Any) -> None:
    assert set(races_with_commit(db)) == {(True, True), (False, False)}


@pytest.mark.long
def test_mutant_that_never_confines_writes_to_the_loop_loses_a_put(db: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Attempt, "_is_confined", property(lambda _: False, lambda *_: None), raising=False)

    assert (True, False) in set(races_with_commit(db))
