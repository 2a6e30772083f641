"""Check that docs/reference/metrics.md lists exactly a node's metrics, and that its queries use no others."""

import re
from pathlib import Path

from aegis_replication._server.observability.metrics import METRICS

PAGE = (Path(__file__).parents[2] / "docs" / "reference" / "metrics.md").read_text(encoding="utf-8")
ROW = re.compile(r"^\| `(\w+)` \| (gauge|counter|histogram) \| (.*?) ?\| (.+) \|$", re.MULTILINE)


def test_the_page_lists_every_metric_with_its_kind_labels_and_meaning() -> None:
    listed = [row for row in ROW.findall(PAGE) if row[0].startswith("aegis_")]

    assert listed == [
        (each.name, each.kind, ", ".join(f"`{label}`" for label in each.labels), each.about) for each in METRICS
    ]


def test_example_queries_use_only_existing_metrics() -> None:
    series = {each.name for each in METRICS} | {
        f"{each.name}_{end}" for each in METRICS if each.kind == "histogram" for end in ("bucket", "sum", "count")
    }

    named = set(re.findall(r"\baegis_\w+", PAGE.partition("## Example queries")[2]))

    assert len(named) > 3
    assert not named - series
