"""A grid of horizontal bar charts, as SVG."""

from typing import NamedTuple

from helpers.growth_plot import text

LABEL_WIDTH, PANEL_WIDTH, NUMBER_WIDTH, ROW_HEIGHT, MARGIN = 290, 200, 68, 21, 16
HIGHLIGHT_COLOR, PLAIN_COLOR = "#0072B2", "#A8AFB7"


class Bars(NamedTuple):
    """One row of a section: a label, and a value for each column."""

    label: str
    values: list[float]
    is_highlighted: bool


def draw_bars(columns: list[str], sections: dict[str, list[Bars]], notes: list[str]) -> str:
    """Return an SVG document. Each column of each section has its own linear scale, and its highest value is bold."""
    parts, y = [], 0
    lefts = [LABEL_WIDTH + number * PANEL_WIDTH for number in range(len(columns))]
    for title, rows in sections.items():
        y += 34
        parts.append(text(MARGIN, y, title, size=15, is_bold=True))
        parts += [text(left, y, column, is_bold=True) for left, column in zip(lefts, columns)]
        y += 4
        maxima = [max(column) for column in zip(*(row.values for row in rows))]
        for row in rows:
            y += ROW_HEIGHT
            parts.append(text(MARGIN, y, row.label))
            color = HIGHLIGHT_COLOR if row.is_highlighted else PLAIN_COLOR
            for left, value, maximum in zip(lefts, row.values, maxima):
                length = value / maximum * (PANEL_WIDTH - NUMBER_WIDTH)
                parts.append(f'<rect x="{left}" y="{y - 12}" width="{length:.1f}" height="15" fill="{color}"/>')
                parts.append(text(left + length + 5, y, f"{value:,.0f}", size=12, is_bold=value == maximum))
    y += 14
    for note in notes:
        y += 16
        parts.append(text(MARGIN, y, note, size=11, color="#555"))
    width, height = lefts[-1] + PANEL_WIDTH, y + MARGIN
    head = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" font-family="sans-serif">',
        f'<rect width="{width}" height="{height}" fill="white"/>',
    ]
    return "\n".join([*head, *parts, "</svg>", ""])
