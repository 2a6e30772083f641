"""The digest of examples/duckdb_engine.py covers all rows, and nothing else."""

import sys
from contextlib import closing
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).parents[3] / "examples"))
from duckdb_engine import DIGEST_ROWS, Drop, DroppingDuckDb


@pytest.fixture
def engine(tmp_path):
    with closing(DroppingDuckDb()) as engine:
        engine.open(tmp_path)
        engine.db.execute("create table t as select range as number from range(?)", [7 * DIGEST_ROWS + 1])
        yield engine


def parts_of(engine):
    parts = [engine.digest()]
    while isinstance(parts[-1], tuple):
        parts.append(engine.digest(parts[-1][1]))
    return parts


@pytest.mark.parametrize("part", [0, 7])
def test_changed_row_changes_only_its_part(engine, part):
    before = parts_of(engine)

    engine.db.execute("update t set number = null where number = ?", [part * DIGEST_ROWS])

    assert [old != new for old, new in zip(before, parts_of(engine), strict=True)] == [n == part for n in range(8)]


def test_rewritten_file_has_the_same_digest(engine):
    before = parts_of(engine)

    engine.db.execute("create table other (n int)")
    engine.drop(Drop("other"))

    assert parts_of(engine) == before
