"""A `with self.db:` that a suspended generator holds open ends with its handler."""

import gc
import sqlite3
from contextlib import ExitStack, suppress

import pytest

import aegis_replication as aegis
from aegis_replication.sqlite._tape import as_format_16
from tests.support.sqlite_replays import make_replicas, writer_of  # noqa: F401


def block(db):
    with db:
        yield


def block_in_a_stack(db):
    with ExitStack() as stack:
        stack.enter_context(db)
        yield


def add(db, value):
    db.execute("insert into notes values (?)", [value])


def count(db):
    db.execute("insert into notes select count(*) from notes")


def notes_after(replicas, handlers, convert=bytes):
    replicas.replay(convert(replicas.record_run(handlers)[1]))
    return [value for (value,) in writer_of(replicas.engines[2]).own("select v from notes")]


@pytest.mark.parametrize("convert", [bytes, as_format_16])
@pytest.mark.parametrize("error", [aegis.CommandFailed("Refused", ""), KeyError()])
def test_handler_that_raises_beside_an_open_block_is_undone_whole(error, convert, make_replicas):  # noqa: F811
    kept = []

    def refuse(db):
        add(db, "refused")
        kept.append(block(db))
        next(kept[0])
        raise error

    assert notes_after(make_replicas(), [count, refuse, count, lambda _: kept.pop().close(), count], convert) == [
        0,
        1,
        2,
    ]


@pytest.mark.parametrize("suspended", [block, block_in_a_stack])
def test_late_end_of_a_block_leaves_that_of_another_handler_alone(suspended, make_replicas):  # noqa: F811
    kept = []

    def leave_open(db):
        kept.append(suspended(db))
        next(kept[0])
        add(db, "first")

    def collect(db):
        with db:
            add(db, "second")
            kept.pop().close()

    assert notes_after(make_replicas(), [leave_open, collect]) == ["first", "second"]


def test_block_of_a_generator_that_its_own_handler_closes_is_undone(make_replicas):  # noqa: F811
    def handler(db):
        add(db, "kept")
        next(rows := block(db))
        add(db, "undone")
        rows.close()

    assert notes_after(make_replicas(), [handler]) == ["kept"]


@pytest.mark.parametrize("convert", [bytes, as_format_16])
def test_block_is_undone_whole_although_one_within_it_is_open(convert, make_replicas):  # noqa: F811
    def handler(db):
        with suppress(KeyError), db:
            add(db, "undone")
            next(rows := block(db))
            raise KeyError
        add(db, "fallback")
        rows.close()

    assert notes_after(make_replicas(), [handler], convert) == ["fallback"]


@pytest.mark.parametrize("convert", [bytes, as_format_16])
def test_handler_may_release_its_own_savepoint_around_an_open_block(convert, make_replicas):  # noqa: F811
    kept = []

    def handler(db):
        db.execute("savepoint mine")
        kept.append(block(db))
        next(kept[0])
        add(db, "kept")
        db.execute("release mine")

    assert notes_after(make_replicas(), [handler, count], convert) == ["kept", 1]


def exhaust_an_older_generator(db, error):
    next(rows := block(db))
    with db:
        add(db, "half")
        assert [*rows] == []
        raise error


def outlive_the_outer_block(db, error):
    def job():
        with db:
            yield
            add(db, "half")
            raise error

    with db:
        next(steps := job())
    next(steps)


OVERLAPS = [exhaust_an_older_generator, outlive_the_outer_block]


@pytest.mark.parametrize("overlap", OVERLAPS)
def test_handler_is_undone_whole_if_it_catches_the_error_of_a_block_that_has_ended_early(overlap, make_replicas):  # noqa: F811
    def handler(db):
        with suppress(KeyError):
            overlap(db, KeyError())

    (_, error), _ = (replicas := make_replicas()).record(handler)

    assert (type(error), "can't be undone" in str(error)) == (sqlite3.ProgrammingError, True)
    assert notes_after(replicas, [count, handler, count]) == [0, 1]


@pytest.mark.parametrize("overlap", OVERLAPS)
def test_error_of_a_block_that_has_ended_early_reaches_the_caller(overlap, make_replicas):  # noqa: F811
    error = KeyError()

    assert make_replicas().record(lambda db: overlap(db, error))[0] == ("raises", error)


@pytest.mark.parametrize("overlap", OVERLAPS)
def test_outer_block_undoes_one_that_has_ended_early(overlap, make_replicas):  # noqa: F811
    def handler(db):
        with suppress(KeyError), db:
            overlap(db, KeyError())
        add(db, "fallback")

    assert notes_after(make_replicas(), [handler]) == ["fallback"]


@pytest.mark.parametrize("overlap", OVERLAPS)
def test_only_the_failure_of_an_older_block_makes_up_for_one_that_has_ended_early(overlap, make_replicas):  # noqa: F811
    def handler(db):
        with db, suppress(KeyError):
            overlap(db, KeyError())
        with suppress(KeyError), db:
            overlap(db, KeyError())

    (_, error), _ = make_replicas().record(handler)

    assert "can't be undone" in str(error)


def test_end_that_is_pushed_after_its_block_has_begun_undoes_that_block(make_replicas):  # noqa: F811
    def handler(db):
        add(db, "kept")
        with suppress(KeyError), ExitStack() as stack:
            stack.push(db.__enter__())
            add(db, "undone")
            with db:
                add(db, "undone too")
            raise KeyError

    assert notes_after(make_replicas(), [handler]) == ["kept"]


def test_garbage_collector_undoes_nothing(make_replicas):  # noqa: F811
    def handler(db):
        cycle = [block(db)]
        cycle.append(cycle)
        next(cycle[0])
        add(db, "kept")
        del cycle
        gc.collect(0)

    gc.collect(0)  # so that no collection moves the cycle to an older generation
    assert notes_after(make_replicas(), [handler]) == ["kept"]


def test_wrapper_of_the_connection_can_end_a_block(make_replicas):  # noqa: F811
    def handler(db):
        add(db, "kept")
        db.__enter__()
        add(db, "undone")
        db.__exit__(KeyError, KeyError(), None)

    assert notes_after(make_replicas(), [handler]) == ["kept"]


@pytest.mark.parametrize("convert", [bytes, as_format_16])
@pytest.mark.parametrize("texts", [0, 300])
@pytest.mark.parametrize("value", [1, None], ids=["inserted", "refused"])
def test_size_of_a_command_counts_its_blocks_and_caught_errors(value, texts, convert, make_replicas):  # noqa: F811
    def handler(db):
        db.execute("create table strict (v not null)")
        for number in range(texts):
            db.execute(f"delete from notes -- {number}")
        for _ in range(300):
            with suppress(Exception), db, db, db:
                db.execute("insert into strict values (?)", [value])

    leader = (replicas := make_replicas()).engines[1]
    with leader.dry_run():
        db = writer_of(leader)
        size_bytes, changes = db.record(lambda: (replicas.run_recorded(handler), db.accept(0))[1])

    assert len(convert(changes)) < 1.1 * size_bytes
