"""Simulated splits of a storage engine, and the checker of their answers."""

import pytest

from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation import run
from aegis_replication.simulation._engine_splits.history import History, Rows


@pytest.mark.long
@pytest.mark.parametrize("seed", [3, 4, 11], ids=["transactional-hash", "plain-range", "online"])
def test_run_splits_shards_and_reroutes_calls(seed: int) -> None:
    report = run(seed, scenario="engine-splits")

    assert report.is_good, "\n\n".join(map(str, report.failures))
    assert report.splits
    assert report.faults["call_rerouted"]


@pytest.mark.long
@pytest.mark.parametrize("counter", ["batch_divided_again", "misrouted_refused"])
def test_some_run_reaches_the_situation(counter: str) -> None:
    assert any(run(seed, scenario="engine-splits").faults[counter] for seed in range(8))


@pytest.mark.parametrize(
    ("rows", "invariant"),
    [
        ({}, "each answer is exact"),
        ({"a": (1,)}, "each answer is exact"),
        ({"a": (0, 0)}, "each call takes effect once"),
        ({"a": (0, 2)}, "an aborted call has no effect"),
        ({"a": (0, 3)}, "a misrouted request is never applied"),
        ({"a": (0,), "c": ()}, "a shard shows only its keys"),
        ({"a": (0,)}, "transactions are atomic"),
        ({"a": (0, 1), "b": (1, 0)}, "transactions fit one order"),
    ],
)
def test_history_names_the_invariant_that_an_answer_breaks(rows: Rows, invariant: str) -> None:
    history = History()
    first, _, aborted = (history.new_call("ab", is_atomic=True) for _ in range(3))
    history.on_aborted(aborted)
    history.new_misrouted_call()
    history.on_written(first, {"a": (first,)}, {"a": 0}, "a write")

    def check() -> None:
        history.on_read(rows, history.lengths("ab"), "a scan")
        history.check_transactions()

    with pytest.raises(InvariantBroken, match=invariant):
        check()
