"""Check that the queries in docs/how-to/monitoring.md use only a node's metrics."""

import re
from pathlib import Path

from aegis_replication._server.observability.metrics import METRICS

PAGE = (Path(__file__).parents[2] / "docs" / "how-to" / "monitoring.md").read_text(encoding="utf-8")


def test_example_queries_use_only_existing_metrics() -> None:
    series = {each.name for each in METRICS} | {
        f"{each.name}_{end}" for each in METRICS if each.kind == "histogram" for end in ("bucket", "sum", "count")
    }

    named = set(re.findall(r"^\|.*\b(aegis_\w+)", PAGE, re.MULTILINE))

    assert len(named) > 3
    assert not named - series
