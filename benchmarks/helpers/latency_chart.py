"""A chart of the longest calls over time, as SVG with a logarithmic axis of latency."""

from collections.abc import Mapping, Sequence
from math import log10

from helpers.growth_plot import COLORS, text

WIDTH, HEIGHT = 820, 330
LEFT, RIGHT, TOP, BOTTOM = 70, 110, 60, 50
INTERVALS = 120
LEVELS = {0.001: "1 ms", 0.01: "10 ms", 0.1: "100 ms", 1: "1 s", 10: "10 s", 100: "100 s"}


def draw(title: str, calls: Mapping[str, Sequence[tuple[float, float]]], marks: Mapping[str, float]) -> str:
    """Return an SVG document. `calls` has the start and duration of each call by kind, and `marks` names moments."""
    end = max(start for each in calls.values() for start, _ in each)
    low, high = log10(min(LEVELS)), log10(max(LEVELS))

    def across(moment: float) -> float:
        return LEFT + moment / end * (WIDTH - LEFT - RIGHT)

    def up(seconds: float) -> float:
        return HEIGHT - BOTTOM - (min(max(log10(seconds), low), high) - low) / (high - low) * (HEIGHT - TOP - BOTTOM)

    axis = f"seconds; each point is the longest call that began within {end / INTERVALS:.1f} s"
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" font-family="sans-serif">',
        f'<rect width="{WIDTH}" height="{HEIGHT}" fill="white"/>',
        text(LEFT, 26, title, size=16),
        text(across(end / 2), HEIGHT - 10, axis, anchor="middle"),
        *(text(across(end * n / 5), HEIGHT - BOTTOM + 18, f"{end * n / 5:.0f}", anchor="middle") for n in range(6)),
    ]
    for seconds, label in LEVELS.items():
        parts.append(f'<path d="M{LEFT} {up(seconds):.1f}H{WIDTH - RIGHT}" stroke="#ddd"/>')
        parts.append(text(LEFT - 8, up(seconds) + 4, label, anchor="end"))
    for row, (label, moment) in enumerate(marks.items()):  # in two rows, since marks may be close
        parts.append(f'<path d="M{across(moment):.1f} {TOP}V{HEIGHT - BOTTOM}" stroke="#ddd"/>')
        parts.append(text(across(moment), TOP - 6 - 12 * (row % 2), label, anchor="middle", size=11))
    for row, (kind, each) in enumerate(calls.items()):
        longest: dict[int, float] = {}
        for start, seconds in each:
            interval = round(start / end * INTERVALS)
            longest[interval] = max(seconds, longest.get(interval, 0))
        path = " ".join(f"{across(end * at / INTERVALS):.0f},{up(longest[at]):.0f}" for at in sorted(longest))
        parts.append(f'<polyline points="{path}" fill="none" stroke="{COLORS[row]}" stroke-width="1.5"/>')
        parts.append(text(WIDTH - RIGHT + 16, TOP + 20 + 18 * row, kind, color=COLORS[row]))
    return "\n".join([*parts, "</svg>", ""])
