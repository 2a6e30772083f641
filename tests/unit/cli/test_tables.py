"""Tests of the command line's tables: alignment, folding in a terminal, and their cost."""

import errno
import io
import sys
from random import Random

import pytest
from rich.cells import cell_len

from aegis_replication.cli.output import print_record, print_rows
from aegis_replication.cli.tables import PADDED_WIDTH_MAX, table_lines


def table(rows, titles=None, screen_width=None) -> list[str]:
    return "".join(table_lines(rows, titles, screen_width)).splitlines()


def test_numbers_are_aligned_right_and_text_left():
    rows = [["a", "1,200", "x"], ["long", "-", "7"]]

    assert table(rows, ["key", "n", "value"]) == [" key       n  value", " a     1,200  x", " long      -  7"]


def test_table_without_rows_has_only_its_titles():
    assert table([], ["key", "value"]) == table([], ["key", "value"], 80) == [" key  value"]
    assert table([], []) == table([], None, 80) == []


@pytest.mark.parametrize("text", ["日本語", "e\u0301", "🙂", "\u2764\ufe0f", "\u2705\ufe0f", "a\ufe0f", "a…"])
def test_wide_and_combining_characters_stay_aligned(text):
    assert {cell_len(line) for line in table([[text, "|"], ["12345678", "|"]])} == {12}


def test_row_is_one_line_without_a_terminal_and_a_huge_cell_pads_no_other():
    huge = "x" * (PADDED_WIDTH_MAX + 1)

    assert table([[huge, "1"], ["ab", "2"]]) == [f" {huge}  1", " ab  2"]


def test_terminal_folds_the_widest_cells_at_spaces():
    rows = [["reason", "the disk of this node is full"], ["path", "/" + "d" * 24]]

    assert table(rows, None, 30) == [
        " reason  the disk of this",
        "         node is full",
        " path    /" + "d" * 19,
        "         ddddd",
    ]


@pytest.mark.parametrize("character", ["e\u0301", "\u2764\ufe0f", "\u2705\ufe0f"])
def test_fold_keeps_a_mark_or_selector_with_its_base(character):
    lines = table([["a" + character * 9]], None, 6)

    assert sum(line.count(character) for line in lines) == 9
    assert max(map(cell_len, lines)) == 5


def test_columns_that_do_not_fit_a_terminal_follow_below_with_the_first():
    rows = [["n1", "follower", "1,234,567", "192.168.100.200:7480"]]

    assert table(rows, ["node", "role", "commit", "address"], 40) == [
        " node  role         commit",
        " n1    follower  1,234,567",
        "",
        " node  address",
        " n1    192.168.100.200:7480",
    ]


@pytest.mark.parametrize("screen_width", [1, 12, 40, 80, 200])
def test_any_table_fits_a_terminal_and_loses_no_character(screen_width):
    for seed in range(10):
        random = Random(seed)
        lengths = random.choices((0, 3, 30, 150), k=random.randint(1, 9))
        rows = [["k" * 5, *["".join(random.choices("ab 語", k=each)) for each in lengths]] for _ in range(2)]

        lines = table(rows, None, screen_width)

        assert max(map(cell_len, lines)) < max(screen_width, 8), seed
        assert ["".join(lines).count(each) for each in "ab語"] == [str(rows).count(each) for each in "ab語"], seed


@pytest.mark.parametrize("is_terminal", [False, True])
def test_only_a_terminal_limits_the_width(monkeypatch, is_terminal):
    monkeypatch.setenv("COLUMNS", "40")
    monkeypatch.setattr(sys, "stdout", stdout := io.StringIO())
    monkeypatch.setattr(stdout, "isatty", lambda: is_terminal)

    print_record({"key": "v" * 50}, "table")

    assert len(stdout.getvalue().splitlines()) == 1 + is_terminal


def test_control_characters_of_cells_and_titles_are_escaped(capsys):
    print_rows([{"a\x1b": "x\n\u202e", "b": ["\t"]}], "table")

    assert capsys.readouterr().out == " a\\x1b      b\n x\\n\\u202e  \\t\n"


def test_closed_pipe_raises_an_error_that_names_standard_output(monkeypatch):
    class Closed(io.StringIO):
        def write(self, _):
            raise OSError(errno.EPIPE, "Broken pipe")

    monkeypatch.setattr(sys, "stdout", Closed())

    with pytest.raises(BrokenPipeError, match="standard output"):
        print_rows([{"key": "a"}], "table")


def test_long_table_takes_few_writes(monkeypatch):
    writes = []
    monkeypatch.setattr(sys, "stdout", stdout := io.StringIO())
    monkeypatch.setattr(stdout, "write", writes.append)

    print_rows([{"n": number} for number in range(2500)], "table")

    assert (len(writes), "".join(writes).count("\n")) == (3, 2501)
