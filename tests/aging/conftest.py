"""The table of what the repetitions have changed, which `make aging` prints."""

import os


def pytest_terminal_summary(terminalreporter) -> None:
    """Print one row for each operation and store, if the number of repetitions was given."""
    reports = [*terminalreporter.getreports("passed"), *terminalreporter.getreports("failed")]
    rows = sorted((value for report in reports for key, value in report.user_properties if key == "aging"), key=str)
    if not rows or "REPETITIONS" not in os.environ:
        return
    columns = ["operation", "store", "times", *rows[0][-1]]
    table = [columns, ["---"] * len(columns)]
    for *case, before, after in rows:
        changes = (f"{old:,}" + (f" {after[key] - old:+,}" if after[key] != old else "") for key, old in before.items())
        table.append([*case, *changes])
    for cells in table:
        terminalreporter.write_line(f"| {' | '.join(map(str, cells))} |")
