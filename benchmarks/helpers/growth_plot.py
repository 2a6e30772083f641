"""Line plots of cost against size, as SVG with two logarithmic axes."""

from html import escape
from math import ceil, floor, log10

WIDTH, HEIGHT = 820, 460
LEFT, RIGHT, TOP, BOTTOM = 70, 250, 50, 60
# The palette of Okabe and Ito, for readers with color blindness.
COLORS = ["#0072B2", "#E69F00", "#009E73", "#D55E00", "#CC79A7", "#56B4E9", "#000000", "#8C8C00", "#888888"]

Series = dict[str, list[tuple[int, float]]]


def draw(title: str, x_label: str, y_label: str, series: Series) -> str:
    """Return an SVG document. `series` maps each name to its (size, cost) pairs, which must be above 0."""
    xs = [x for points in series.values() for x, _ in points]
    ys = [y for points in series.values() for _, y in points]
    x_range, y_range = (log10(min(xs)), log10(max(xs))), (floor(log10(min(ys))), ceil(log10(max(ys))))

    def across(x: float) -> float:
        return LEFT + (log10(x) - x_range[0]) / (x_range[1] - x_range[0] or 1) * (WIDTH - LEFT - RIGHT)

    def up(y: float) -> float:
        return HEIGHT - BOTTOM - (log10(y) - y_range[0]) / (y_range[1] - y_range[0] or 1) * (HEIGHT - TOP - BOTTOM)

    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" font-family="sans-serif">',
        f'<rect width="{WIDTH}" height="{HEIGHT}" fill="white"/>',
        text(LEFT, 28, title, size=16),
        text((LEFT + WIDTH - RIGHT) / 2, HEIGHT - 16, x_label, anchor="middle"),
        text(LEFT, TOP - 8, y_label),
    ]
    for x in _ticks(*x_range):
        parts.append(_line(across(x), TOP, across(x), HEIGHT - BOTTOM))
        parts.append(text(across(x), HEIGHT - BOTTOM + 18, f"{x:,.0f}", anchor="middle"))
    for y in _ticks(*y_range):
        parts.append(_line(LEFT, up(y), WIDTH - RIGHT, up(y)))
        parts.append(text(LEFT - 8, up(y) + 4, f"{y:,.0f}", anchor="end"))
    labels_at: list[float] = []
    by_end = sorted(enumerate(series.items()), key=lambda item: -item[1][1][-1][1])
    for index, (name, points) in by_end:
        color = COLORS[index % len(COLORS)]
        path = " ".join(f"{across(x):.1f},{up(y):.1f}" for x, y in points)
        parts.append(f'<polyline points="{path}" fill="none" stroke="{color}" stroke-width="2"/>')
        parts += [f'<circle cx="{across(x):.1f}" cy="{up(y):.1f}" r="3" fill="{color}"/>' for x, y in points]
        # Labels in the order of the lines' ends, never on top of each other.
        at = max(up(points[-1][1]) + 4, labels_at[-1] + 17 if labels_at else 0)
        labels_at.append(at)
        parts.append(text(WIDTH - RIGHT + 10, at, name, color=color))
    return "\n".join([*parts, "</svg>", ""])


def _ticks(low: float, high: float) -> list[float]:
    """Return the round values between 10**low and 10**high. A range of at most two decades gets finer steps."""
    factors = (1, 2, 5) if high - low <= 2 else (1,)
    values = [factor * 10.0**power for power in range(floor(low), ceil(high) + 1) for factor in factors]
    return [value for value in values if low <= log10(value) <= high]


def text(
    x: float,
    y: float,
    content: str,
    *,
    anchor: str = "start",
    size: int = 13,
    color: str = "#222",
    is_bold: bool = False,
) -> str:
    """Return an SVG text element."""
    style = f'text-anchor="{anchor}" font-size="{size}" fill="{color}"' + (' font-weight="bold"' if is_bold else "")
    return f'<text x="{x:.1f}" y="{y:.1f}" {style}>{escape(content, quote=False)}</text>'


def _line(x1: float, y1: float, x2: float, y2: float) -> str:
    return f'<line x1="{x1:.1f}" y1="{y1:.1f}" x2="{x2:.1f}" y2="{y2:.1f}" stroke="#ddd"/>'
