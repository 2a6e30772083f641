"""The stored note `engine.db-seal` keeps its meaning and its text."""

import os
import shutil
from pathlib import Path

import pytest

from aegis_replication.sqlite._seal import HeaderDamaged, broken_seal, seal

GOLDEN = Path(__file__).with_name("engine-seal-1")
APPLIED, TIME_NS = 1009, 1_790_000_000 * 10**9
CONTENT = bytes(range(256)) * 16


def write(path: Path, content: bytes, time_ns: int) -> Path:
    path.write_bytes(content)
    os.utime(path, ns=(time_ns, time_ns))
    return path


@pytest.fixture
def database(tmp_path):
    """The path of a database, beside which the stored seal lies."""
    os.utime(shutil.copy(GOLDEN, tmp_path / "engine.db-seal"), ns=(TIME_NS, TIME_NS))
    return tmp_path / "engine.db"


@pytest.mark.parametrize(
    ("content", "time_ns", "broken_at"),
    [(CONTENT, TIME_NS, None), (CONTENT, TIME_NS + 1000, APPLIED), (2 * CONTENT, TIME_NS, APPLIED)],
    ids=["unchanged", "later", "longer"],
)
def test_stored_seal_is_broken_by_another_time_or_size(database, content, time_ns, broken_at):
    assert broken_seal(write(database, content, time_ns)) == broken_at


def test_stored_seal_shows_a_damaged_header(database):
    with pytest.raises(HeaderDamaged):
        broken_seal(write(database, b"\xff" + CONTENT[1:], TIME_NS))


def test_new_seal_has_the_stored_text(tmp_path):
    seal(write(tmp_path / "engine.db", CONTENT, TIME_NS + 1_000_000), APPLIED)

    assert (tmp_path / "engine.db-seal").read_text() == GOLDEN.read_text()
