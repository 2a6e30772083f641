"""Tests of the metrics endpoint: both Prometheus formats, and the names of the metrics."""

import re
from collections.abc import Iterator

import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_open_metrics
from prometheus_client.parser import text_string_to_metric_families as parse_text

from aegis_replication._base.histogram import Histogram
from aegis_replication._server.http.answer import Request
from aegis_replication._server.http.metrics import OPEN_METRICS, PROMETHEUS_CONTENT_TYPE, metrics_page
from aegis_replication._server.observability.metrics import METRICS, Metric, MetricSample
from tests.support import variants


def figures() -> Iterator[MetricSample]:
    """Return one sample of every metric, with label values that need escaping."""
    for metric in METRICS:
        value: float | Histogram = 7
        if metric.kind == "histogram":
            value = Histogram((0.1, 1.0))
            for seconds in (0.05, 0.1, 0.5, 3.0):
                value.observe(seconds)
        yield MetricSample(metric.name, value, tuple(f'{label} "\\\n' for label in metric.labels))


@pytest.mark.parametrize(
    ("accept", "content_type", "parse"),
    [
        ("", PROMETHEUS_CONTENT_TYPE, parse_text),
        ("text/plain;version=1.0.0\r\nX: y", PROMETHEUS_CONTENT_TYPE, parse_text),
        ("application/openmetrics-text;version=1.0.0,text/plain;q=0.5", OPEN_METRICS, parse_open_metrics),
        ("application/openmetrics-text;version=nonsense", OPEN_METRICS, parse_open_metrics),
    ],
)
def test_prometheus_parses_every_metric_with_its_type_and_labels(accept: str, content_type: str, parse) -> None:
    answer = metrics_page([figures])(Request(accept=accept))

    families = {family.name: family for family in parse(answer.body.decode())}
    assert (answer.status, answer.content_type) == (200, content_type)
    for metric in METRICS:
        family = families[metric.name.removesuffix("_total")]
        assert family.type == metric.kind
        assert family.documentation == metric.about
        assert parse is parse_text or family.unit == metric.unit
        samples = {(each.name, each.labels.get("le")): each for each in family.samples}
        if metric.kind == "histogram":
            buckets = {le: sample.value for (_, le), sample in samples.items() if le}
            assert buckets == {"0.1": 2, "1.0": 3, "+Inf": 4}
            assert samples[f"{metric.name}_sum", None].value == pytest.approx(3.65)
            assert samples[f"{metric.name}_count", None].value == 4
        else:
            assert samples[metric.name, None].value == 7
            assert samples[metric.name, None].labels == {label: f'{label} "\\\n' for label in metric.labels}


def test_process_metrics_are_exported() -> None:
    served = metrics_page([])(Request()).body.decode()

    assert "process_resident_memory_bytes" in served
    assert "aegis_" not in served


def test_sample_of_an_undeclared_metric_fails_an_assertion() -> None:
    with pytest.raises(AssertionError, match="samples of unknown metrics: aegis_nonsense"):
        metrics_page([lambda: [MetricSample("aegis_nonsense", 1)]])(Request())


def test_scrapes_are_not_cached() -> None:
    """Each scrape reads the sources, so no copy of a counter can become stale."""
    now = [MetricSample("aegis_raft_term", 1, ("1",))]
    page = metrics_page([lambda: now])

    first = page(Request()).body.decode()
    now[:] = [MetricSample("aegis_raft_term", 2, ("2",))]
    second = page(Request()).body.decode()

    assert 'aegis_raft_term{group="1"} 1.0' in first
    assert 'aegis_raft_term{group="2"} 2.0' in second
    assert 'group="1"' not in second


@variants.quick("aegis_raft_proposal_duration_seconds")
@pytest.mark.parametrize("metric", METRICS, ids=lambda metric: metric.name)
def test_metric_names_follow_prometheus_conventions(metric: Metric) -> None:
    assert re.fullmatch(r"aegis_[a-z][a-z0-9_]*[a-z]", metric.name)
    assert metric.name.endswith("_total") == (metric.kind == "counter")
    assert metric.kind != "histogram" or metric.unit == "seconds"
    assert not re.search(r"_(ms|kb|mb|percent|count|sum|bucket)$", metric.name), "base units, and no reserved endings"
    assert not {"key", "client", "value", "address"} & set(metric.labels), "such labels have no bound"


def test_metric_names_are_unique() -> None:
    names = [metric.name for metric in METRICS]

    assert len(names) == len(set(names))
