"""The rows of large results in a transactional engine's metadata, through restarts, restores and splits."""

import pytest

import aegis_replication as aegis
from tests.support.splitting import DurableLedger, Fill, Migrate, Summarize

NAMES = [f"account-{number:03}" for number in range(400)]


class Watched(DurableLedger):
    engines = None

    def open(self, directory):
        super().open(directory)
        self.engines[self.replica.shard] = self


@pytest.fixture
def result_rows(monkeypatch):
    """A function that returns how many rows of results each replica has."""
    monkeypatch.setattr(Watched, "engines", engines := {})
    return lambda: [sum(key.startswith(b"results/") for key in each.load_metadata()) for each in engines.values()]


@pytest.mark.long
@pytest.mark.parametrize("is_backup", [False, True])
async def test_an_engine_continues_with_an_unconfirmed_large_result(is_backup, result_rows, tmp_path):
    async with aegis.open(path := tmp_path / "data", state_machine=Watched) as db:
        await db.call(Fill(NAMES))
        await db.call(Migrate())
        assert result_rows() == [1]
        await db.backup(tmp_path / "backup")
    if is_backup:
        await aegis.restore(tmp_path / "backup", path := tmp_path / "restored", cluster="new")

    async with aegis.open(path, state_machine=Watched) as db:
        assert result_rows() == [0 if is_backup else 1]
        assert (await db.call(Migrate())).version == 2


@pytest.mark.long
async def test_the_new_half_of_a_split_keeps_no_result_of_its_parent(result_rows, tmp_path):
    shards = aegis.Sharding("range", shard_count=1, replication_factor=1)
    async with aegis.open(tmp_path, state_machine=Watched, shards=shards) as db:
        await db.call_all(Fill(NAMES))
        await db.call_all(Migrate())
        assert result_rows() == [1]

        await aegis.Cluster(db).split(*Watched.engines, at=NAMES[200])
        await db.query_all(Summarize())

        assert result_rows() == [1, 0]
    async with aegis.open(tmp_path, state_machine=Watched) as db:
        assert [each.version for each in await db.call_all(Migrate())] == [2, 2]
