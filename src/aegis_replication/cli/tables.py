"""Lay out rows of printable text as aligned columns. The tables of rich take 50 times as long for each row."""

import re
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import accumulate, zip_longest
from typing import Final, NamedTuple

PADDED_WIDTH_MAX: Final = 200
"""A wider cell doesn't widen its column, or one huge value would be paid for with spaces in every row."""

FOLDED_WIDTH_MIN: Final = 26
"""Rather than fold a column to less, a table continues below. A number of 64 bits, a date or an address fits in."""

_MARGIN: Final = " "
_GAP: Final = "  "
# Each character in turn, with the selector that may follow it and turn a narrow symbol into a wide emoji.
_CHARACTERS: Final = re.compile("(?=(.\N{VARIATION SELECTOR-16}?))", re.DOTALL)


class _Column(NamedTuple):
    """The cells of a column, its title included."""

    cells: Sequence[str]
    widths: list[int]
    widest: int
    is_numeric: bool


def table_lines(rows: Sequence[Sequence[str]], titles: Sequence[str] | None, screen_width: int | None) -> Iterator[str]:
    """Yield the lines of a table, each with its line break. Below `titles`, columns of numbers are aligned right.

    Without a `screen_width`, each row is one line. With it, wide cells are folded, and the columns that still don't fit
    follow as further tables, each of which repeats the first column.
    """
    columns = []
    for cells in zip(*([titles, *rows] if titles else rows), strict=True):
        widths = [*map(_width, cells)]
        columns.append(_Column(cells, widths, max(widths), bool(titles and rows) and all(map(_is_number, cells[1:]))))
    if screen_width is None:
        padded = [max([width for width in each.widths if width <= PADDED_WIDTH_MAX], default=0) for each in columns]
        yield from _aligned(columns, padded)
        return
    for number, part in enumerate(_parts(columns, screen_width)):
        yield from ["\n"] if number else []
        widths = _fitted([column.widest for column in part], _room(part, screen_width))
        yield from _aligned(_folded(part, widths), widths)


def _aligned(columns: Sequence[_Column], widths: Sequence[int]) -> Iterator[str]:
    """Yield a line for each row, with each cell padded to the width of its column."""
    padded = []
    for column, width in zip(columns, widths, strict=True):
        pad = str.rjust if column.is_numeric else str.ljust
        padded.append([pad(cell, width - own + len(cell)) for cell, own in zip(column.cells, column.widths)])
    for cells in zip(*padded):
        yield f"{_MARGIN}{_GAP.join(cells).rstrip()}\n"


def _parts(columns: Sequence[_Column], screen_width: int) -> list[list[_Column]]:
    """Divide the columns into tables that fit the screen. Each has the first column, and at least one more."""
    parts = [[*columns[:2]]] if columns else []
    for column in columns[2:]:
        longer = [*parts[-1], column]
        if sum(min(each.widest, FOLDED_WIDTH_MIN) for each in longer) <= _room(longer, screen_width):
            parts[-1] = longer
        else:
            parts.append([columns[0], column])
    return parts


def _room(columns: Sequence[_Column], screen_width: int) -> int:
    """Return the width that is left for cells. The last position stays free, because some terminals wrap there."""
    return screen_width - len(_MARGIN) - len(_GAP) * (len(columns) - 1) - 1


def _fitted(widths: Sequence[int], room: int) -> list[int]:
    """Return `widths`, with the largest reduced equally until the sum fits `room`."""
    limit = bisect_right(range(1, room + 1), room, key=lambda limit: sum(min(width, limit) for width in widths))
    return [min(width, max(limit, 2)) for width in widths]  # one character may need 2


def _folded(columns: Sequence[_Column], widths: Sequence[int]) -> Sequence[_Column]:
    """Return the columns with further rows for the cells that exceed `widths`."""
    if all(column.widest <= width for column, width in zip(columns, widths, strict=True)):
        return columns
    lines: list[tuple[str, ...]] = []
    for row in zip(*[column.cells for column in columns]):
        lines += zip_longest(*map(_fold, row, widths), fillvalue="")
    return [
        _Column(cells, [*map(_width, cells)], width, column.is_numeric)
        for column, cells, width in zip(columns, zip(*lines), widths, strict=True)
    ]


def _fold(text: str, width: int) -> list[str]:
    """Break `text` into lines of at most `width`, at spaces where there are any."""
    edges = range(len(text) + 1) if text.isascii() else [*accumulate(_character_widths(text), initial=0)]
    lines, start = [], 0
    while edges[-1] - edges[start] > width:
        end = bisect_right(edges, edges[start] + width, start) - 1
        space = text.rfind(" ", start + 1, end + 1)
        lines.append(text[start : end if space < 0 else space])
        start = end if space < 0 else space + 1
    return [*lines, text[start:]]


def _width(text: str) -> int:
    """Return the number of positions that `text` takes in a terminal."""
    return len(text) if text.isascii() else sum(_character_widths(text))


def _character_widths(text: str) -> Iterator[int]:
    """Yield the width of each character. That of a mark or selector is 0, so no fold parts it from its base."""
    return map(_character_width, _CHARACTERS.findall(text))


@cache
def _character_width(character: str) -> int:
    from rich.cells import cell_len  # most tables are ASCII, and start faster without it

    return cell_len(character)


def _is_number(text: str) -> bool:
    return text == "-" or text.replace(",", "").replace(".", "", 1).isdigit()
