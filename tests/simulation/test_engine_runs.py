"""Storage engines under the simulator's random delays and faults."""

import pytest

from aegis_replication.simulation import run


@pytest.mark.long
@pytest.mark.parametrize(
    ("scenario", "seed"),
    [("engine", 0), ("engine-shards", 5), ("engine-shards", 2), ("engine", 7)],
    ids=["plain", "transactional-shards", "plain-readers-shards", "transactional-readers"],
)
def test_each_kind_of_engine_keeps_the_invariants(scenario: str, seed: int) -> None:
    report = run(seed, scenario=scenario)

    assert report.is_good, "\n\n".join(map(str, report.failures))


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 2, 3], ids=["transactional", "plain-readers", "transactional-readers"])
def test_transactions_of_engines_are_strictly_serializable(seed: int) -> None:
    report = run(seed, scenario="engine-transactions")

    assert report.is_good, "\n\n".join(map(str, report.failures))
    assert report.transactions
