"""An indexed collection returns what a table in SQLite returns, after any history of calls."""

from collections import Counter
from pathlib import Path
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication.cluster import Cluster
from tests.support.index_histories import KEYS, History
from tests.support.index_mutants import SEQUENTIAL
from tests.support.variants import long
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

SHARDS: dict[str, Any] = {"none": None, "hash": 3, "range": aegis.Sharding(strategy="range", replication_factor=1)}
KEY_TYPES = [*KEYS]
# A history waits for minutes, in which a sole node's heartbeats would only cost time.
CALM: dict[str, Any] = {"heartbeat_interval": 500, "election_timeout": (1500, 3000)}


async def compare(shards: str, seeds: range, steps: int, **options: Any) -> Counter[str]:
    """Run a history for each seed on one new node, and return the situations that occurred."""
    seen = Counter[str]()
    async with aegis.LocalCluster(1, shards=SHARDS[shards], seed=seeds[0], **CALM, **options) as cluster:
        db = cluster.client()
        db._random.seed(seeds[0])
        for seed in seeds:
            history = History(db, seed, KEY_TYPES[seed % len(KEY_TYPES)])
            if shards == "range":
                await split_collection(db, history)
            await history.run(steps)
            seen += history.seen
    return seen


async def split_collection(db: aegis.Client, history: History) -> None:
    """Put a shard boundary between the records of a history."""
    key = history.users.key(history.keys[len(history.keys) // 2])
    await Cluster(db).split(await db.shard_of(key), at=key)


@pytest.mark.parametrize(
    ("shards", "seeds"),
    [("none", range(2)), *long(("none", range(2, 5)), ("hash", range(5, 7)), ("range", range(8, 10)))],
)
def test_short_histories_match_sqlite(shards: str, seeds: range) -> None:
    seen = run(compare(shards, seeds, 120))

    assert {"commit", "violation", "next page"} <= seen.keys()


@pytest.mark.long
@pytest.mark.parametrize(("shards", "store"), [("none", "disk"), ("hash", "memory"), ("range", "disk")])
@pytest.mark.usefixtures("small_segments")
def test_long_histories_match_sqlite(shards: str, store: str, tmp_path: Path) -> None:
    first = 100 + 10 * [*SHARDS].index(shards) + 5 * (store == "disk")
    options = {"store": store, "directory": tmp_path} if store == "disk" else {}

    seen = run(compare(shards, range(first, first + 5), 250, **options))

    assert {"commit", "violation", "next page", "build", "duplicates in a build"} <= seen.keys()


@pytest.mark.long
def test_histories_that_detect_the_mutants_pass_without_them() -> None:
    assert run(compare("none", range(12), 250))["commit"]


@pytest.mark.long
@pytest.mark.parametrize("name", SEQUENTIAL)
def test_histories_detect_the_mutant(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*SEQUENTIAL[name])

    with pytest.raises((AssertionError, pytest.fail.Exception, aegis.UniqueViolation)):
        run(compare("none", range(12), 250))
