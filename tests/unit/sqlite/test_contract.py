"""SQLiteEngine supplies the methods of an engine's contract. These tests use the engines' real threads, or no node."""

from contextlib import closing

from aegis_replication import sync
from aegis_replication.testing import check_machine
from tests.support.sqlite_votes import Count, Ranking, SplittableVotes, Vote, Votes


def test_engine_with_a_schema_handlers_and_its_own_splits_passes_the_check():
    commands = [*map(Vote, "aba"), Vote("c", -1), Vote("c", 2**63)]

    check_machine(SplittableVotes, commands, [Ranking(), *map(Count, "abc")])


def test_blocking_program_finds_its_rows_after_a_restart(tmp_path, small_segments):
    with sync.open(tmp_path, state_machine=Votes, timeout=60) as db:
        assert [db.call(Vote(name)) for name in ("tea", "mate", "tea")] == [1, 1, 2]

    with sync.open(tmp_path, state_machine=Votes, timeout=60) as db:
        assert db.query(Ranking()) == [("tea", 2), ("mate", 1)]


def save(engine, changes):
    engine.begin()
    engine.save_metadata(changes)
    engine.commit()


def test_checkpoint_is_copied_later_without_the_commits_in_between(tmp_path):
    for name in "live", "copy":
        (tmp_path / name).mkdir()
    with closing(Votes()) as engine:
        engine.open(tmp_path / "live")
        save(engine, {b"a": b"before"})

        copy = engine.checkpoint(tmp_path / "copy")
        save(engine, {b"a": None, b"b": b"after"})
        copy()

        assert engine.load_metadata() == {b"b": b"after"}
    with closing(Votes()) as engine:
        engine.open(tmp_path / "copy")
        assert engine.load_metadata() == {b"a": b"before"}


def test_files_shrink_when_they_exceed_the_data_by_8_mib(tmp_path):
    def size():
        return sum(path.stat().st_size for path in tmp_path.iterdir())

    with closing(Votes()) as engine:
        engine.open(tmp_path)
        save(engine, {b"large": bytes(9 * 2**20)})
        assert size() > 9 * 2**20

        save(engine, {b"large": None})

        assert size() < 2**20
