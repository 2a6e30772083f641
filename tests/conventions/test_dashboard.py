"""The Grafana dashboard in deploy/ uses only metrics and labels that a node serves."""

import json
import re
from pathlib import Path

from aegis_replication._server.observability.metrics import METRICS

DASHBOARD = json.loads((Path(__file__).parents[2] / "deploy/grafana/aegis.json").read_bytes())
LABELS = {each.name: each.labels for each in METRICS if each.kind != "histogram"}
LABELS |= {f"{each.name}_bucket": (*each.labels, "le") for each in METRICS if each.kind == "histogram"}
# From Prometheus itself, and from the process collector of its client library.
LABELS |= dict.fromkeys(("up", "process_cpu_seconds_total", "process_resident_memory_bytes"), ())


def test_each_query_uses_only_existing_metrics_and_labels():
    targets = [target for panel in DASHBOARD["panels"] for target in panel.get("targets", ())]
    variables = [{"expr": each["query"]} for each in DASHBOARD["templating"]["list"] if each["type"] == "query"]

    assert len(targets) > 20
    for target in targets + variables:
        query = target["expr"]
        metrics = {*re.findall(r"\w+(?=\{)|\b(?:aegis|process)_\w+", query)}
        assert metrics, query
        assert metrics <= LABELS.keys(), query
        known = {"job", "instance"}.union(*(LABELS[name] for name in metrics))
        grouped = {label for group in re.findall(r"\bby \((.*?)\)", query) for label in group.split(", ")}
        assert grouped | {*re.findall(r'(\w+)=~?"', query)} <= known, query
        assert {*re.findall(r"\{\{(\w+)\}\}", target.get("legendFormat", ""))} <= (grouped or known), query
