"""The metrics page, in the Prometheus text format or as OpenMetrics."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from math import inf
from typing import Final, TypeAlias

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.exposition import generate_latest
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric as Family
from prometheus_client.openmetrics.exposition import generate_latest as generate_open_metrics
from prometheus_client.registry import Collector

from aegis_replication._base.histogram import Histogram
from aegis_replication._server.http.answer import HttpResponse, Page, Request
from aegis_replication._server.observability.metrics import METRICS, Metric, MetricSample

PROMETHEUS_CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
OPEN_METRICS: Final = "application/openmetrics-text; version=1.0.0; charset=utf-8"

Source: TypeAlias = Callable[[], Iterable[MetricSample]]
"""A function that returns current metric samples."""


def metrics_page(sources: Sequence[Source]) -> Page:
    """Return the page with the samples of all `sources` and the process metrics."""
    registry = CollectorRegistry()
    registry.register(_Collector(sources))
    ProcessCollector(registry=registry)

    def page(request: Request) -> HttpResponse:
        """Return the metrics in the format that the caller asks for."""
        if "application/openmetrics-text" in request.accept:
            return HttpResponse(200, generate_open_metrics(registry), OPEN_METRICS)  # type: ignore[no-untyped-call]
        return HttpResponse(200, generate_latest(registry), PROMETHEUS_CONTENT_TYPE)

    return page


class _Collector(Collector):
    """A Prometheus collector that yields metrics in the order of METRICS, without caching."""

    def __init__(self, sources: Sequence[Source]) -> None:
        self._sources = sources

    def collect(self) -> Iterator[Family]:
        """Ask all sources, and yield a family for each metric that they know."""
        found: dict[str, list[MetricSample]] = {}
        for source in self._sources:
            for sample in source():
                found.setdefault(sample.name, []).append(sample)
        for metric in METRICS:
            samples = found.pop(metric.name, None)
            if samples:
                yield _metric_family(metric, samples)
        assert not found, f"samples of unknown metrics: {', '.join(found)}"


def _metric_family(metric: Metric, samples: Iterable[MetricSample]) -> Family:
    """Return the samples of one metric as a Prometheus metric family."""
    name, about, labels, unit = metric.name, metric.about, metric.labels, metric.unit
    if metric.kind == "histogram":
        histogram = HistogramMetricFamily(name, about, labels=labels, unit=unit)
        for sample in samples:
            value = sample.value
            assert isinstance(value, Histogram), f"{name}: {value!r} is no histogram"
            buckets = [("+Inf" if bound == inf else repr(bound), float(count)) for bound, count in value.cumulative()]
            histogram.add_metric(sample.labels, buckets, value.total)
        return histogram
    make = GaugeMetricFamily if metric.kind == "gauge" else CounterMetricFamily
    family = make(name, about, labels=labels, unit=unit)
    for sample in samples:
        assert not isinstance(sample.value, Histogram), f"{name}: a histogram is no {metric.kind}"
        family.add_metric(sample.labels, float(sample.value))
    return family
