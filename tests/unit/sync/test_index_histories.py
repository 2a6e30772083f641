"""An indexed collection of the blocking API returns what a table in SQLite returns."""

import pytest

from aegis_replication import sync
from tests.support.index_histories import History
from tests.support.variants import long


@pytest.mark.parametrize(("shards", "seed", "steps"), [(None, 1, 40), *long((None, 2, 300), (3, 3, 300))])
def test_blocking_histories_match_sqlite(shards: int | None, seed: int, steps: int) -> None:
    with sync.LocalCluster(1, shards=shards) as cluster:
        history = History(cluster.client(), seed, tuple[str, int], has_virtual_time=False)

        with pytest.raises(StopIteration):
            history.run(steps).send(None)  # with blocking calls, the coroutine never waits

    assert history.seen["violation"]
