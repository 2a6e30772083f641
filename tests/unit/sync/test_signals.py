"""The exception of a signal handler reaches the caller from any point of a blocking call of an embedded database."""

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from aegis_replication import sync
from tests.support.interruptions import swallowed
from tests.support.variants import long

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")

RUNS: list[threading.Thread] = []


class Prices(sync.StateMachine):
    prices: dict[str, int] = {}  # noqa: RUF012

    @sync.command
    def set(self, name: str, price: int) -> None:
        self.prices[name] = price

    @sync.query
    def of(self, name: str) -> int:
        RUNS.append(threading.current_thread())
        return self.prices[name]

    @sync.query
    def leave(self) -> int:
        raise SystemExit(3)


@dataclass
class Item:
    name: str
    prices: list[float]


class TimeLimitExceeded(Exception):
    """The exception of a task queue's signal handler."""


def increment(tx):
    tx.put("count", str(len(tx.get_many(["count", "k"]))))


CALLS = {
    "get": lambda db: db.get("k"),
    "get_many": lambda db: db.get_many(["k", "l"]),
    "put": lambda db: db.put("l", "v"),
    "put with ttl": lambda db: db.put("l", "v", ttl=600),
    "increment": lambda db: db.increment("n"),
    "batch": lambda db: db.batch().put("l", "v").delete("m").commit(),
    "transact": lambda db: db.transact(increment),
    "scan": lambda db: list(db.scan(prefix="k")),
    "collection put": lambda db: db.collection("items/", Item).put("tea", Item("tea", [1.5])),
    "collection get": lambda db: db.collection("items/", Item).get("tea"),
    "page": lambda db: db.collection("items/", Item).list(),
    "crdt": lambda db: db.crdt("visits", "PNCounter").increment(),
    "query": lambda db: db.machine(Prices).of("tea"),
    "command": lambda db: db.machine(Prices).set("tea", 3),
    "instance": lambda db: db.instance(Prices, "shop").of("tea"),
    "queue": lambda db: db.queue("jobs", int).put(1),
}


@pytest.fixture(scope="module")
def db():
    with sync.open(machines=[Prices], timeout=60) as db:
        db.put("k", "v")
        db.machine(Prices).set("tea", 3)
        db.instance(Prices, "shop").set("tea", 3)
        CALLS["collection put"](db)
        yield db


@pytest.mark.parametrize("kind", [TimeoutError, *long(SystemExit, ValueError, RuntimeError, TimeLimitExceeded)])
@pytest.mark.parametrize("name", CALLS)
def test_exception_of_a_signal_handler_reaches_the_caller_from_any_point(db, name, kind):
    CALLS[name](db)

    assert not swallowed(lambda: CALLS[name](db), kind)


def test_error_of_a_query_is_command_failed_after_at_most_three_runs(db):
    RUNS.clear()

    with pytest.raises(sync.CommandFailed, match="KeyError"):
        db.machine(Prices).of("coffee")

    assert len(RUNS) <= 3


def test_failing_query_runs_at_most_twice_on_a_thread_that_handles_no_signals(db):
    RUNS.clear()

    with ThreadPoolExecutor(1) as thread, pytest.raises(sync.CommandFailed, match="KeyError"):
        thread.submit(db.machine(Prices).of, "coffee").result()

    assert len(RUNS) <= 2


def test_query_that_exits_raises_command_failed(db):
    with pytest.raises(sync.CommandFailed, match="SystemExit"):
        db.machine(Prices).leave()
