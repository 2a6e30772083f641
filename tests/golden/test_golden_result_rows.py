"""The session rows of entry format 16, in which a large result has its own row."""

import json
from pathlib import Path

from tests.support.large_results import apply, opened, opening, repeat

STORED = json.loads(Path(__file__).with_name("result-rows-16.json").read_text())
ROWS = {bytes.fromhex(key): bytes.fromhex(row) for key, row in STORED.items()}


def test_the_stored_rows_answer_retries():
    assert apply(opened(ROWS), repeat(1, "x"), repeat(2, "x")) == ["a" * 1022, "b" * 1021]


def test_the_same_commands_write_the_stored_rows():
    apply(machine := opened(), opening(), repeat(1, "a", 1022), repeat(2, "b", 1021))

    assert machine.own.rows == ROWS
