"""The metrics page, in the Prometheus text format or as OpenMetrics, and the metrics of a node's ports."""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from math import inf
from typing import Final, TypeAlias

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.exposition import generate_latest
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric as Family
from prometheus_client.openmetrics.exposition import generate_latest as generate_open_metrics
from prometheus_client.registry import Collector

from aegis_replication._base.histogram import Histogram
from aegis_replication._core.auth.rules import digest_of
from aegis_replication._server.http.answer import HttpResponse, Page, Request
from aegis_replication._server.http.port import HttpPort
from aegis_replication._server.node.node import Node
from aegis_replication._server.node.queue_survey import QueueSurvey
from aegis_replication._server.observability.metrics import METRICS, Metric, MetricSample
from aegis_replication.transport.base import Origin
from aegis_replication.transport.keepalive import WatchedProtocol
from aegis_replication.transport.tcp_clients import TcpClientPort
from aegis_replication.transport.tcp_peers import TcpPeerTransport
from aegis_replication.transport.tls import Credentials
from aegis_replication.transport.tls_layer import is_encrypted

PROMETHEUS_CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
OPEN_METRICS: Final = "application/openmetrics-text; version=1.0.0; charset=utf-8"

Source: TypeAlias = Callable[[], Iterable[MetricSample]]
"""A function that returns current metric samples."""


def metrics_page(sources: Sequence[Source]) -> Callable[[Request], HttpResponse]:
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


def node_metrics_page(node: Node, sources: Sequence[Source]) -> Page:
    """Return a page like `metrics_page` that also has the metrics of the node's queues."""
    surveying = asyncio.Lock()  # concurrent scrapes would each add a step to every iteration of the event loop

    async def page(request: Request) -> HttpResponse:
        """Survey the queues, and return all metrics."""
        async with surveying:
            await (survey := QueueSurvey(node)).run()
        origin = Origin(request.address, request.certified, request.subject_error)
        rights = node.guard.identify(origin, request.token and digest_of(request.token)) if node.has_started else None
        queues = partial(survey.samples, lambda prefix: rights is not None and rights.read.has(prefix))
        return metrics_page([*sources, queues])(request)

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


def peer_metrics(peers: TcpPeerTransport) -> Iterator[MetricSample]:
    """Yield metrics of packets to the other nodes, and of their connections that were refused or ended."""
    seen = peers.statistics()
    for peer, queued_bytes in seen.queued_bytes.items():
        yield MetricSample("aegis_peer_queued_bytes", queued_bytes, (peer,))
        yield MetricSample("aegis_peer_round_trip_seconds", seen.round_trips[peer], (peer,))
        yield MetricSample("aegis_peer_packets_sent_total", seen.sent[peer], (peer,))
        for reason in ("unreachable", "full", "too_large"):
            yield MetricSample(
                "aegis_peer_packets_dropped_total", getattr(seen, f"dropped_{reason}")[peer], (peer, reason)
            )
    for reason in ("refused", "garbage", "late"):
        yield MetricSample("aegis_peer_connections_closed_total", getattr(seen, reason), (reason,))
    if peers.credentials:
        yield _plaintext_connections_sample(peers.accepted.values(), "peers")


def client_metrics(port: TcpClientPort) -> Iterator[MetricSample]:
    """Yield metrics of clients' connections."""
    seen = port.statistics()
    yield MetricSample("aegis_door_connections", seen.connections, ("clients",))
    for reason in ("refused", "surplus", "garbage", "late", "stalled"):
        yield MetricSample("aegis_door_connections_closed_total", getattr(seen, reason), ("clients", reason))
    if port.credentials:
        yield _plaintext_connections_sample(port.connections.values(), "clients")


def http_metrics(port: HttpPort) -> Iterator[MetricSample]:
    """Yield metrics of HTTP connections and requests."""
    yield MetricSample("aegis_door_connections", len(port.connections), ("http",))
    yield MetricSample("aegis_door_requests_total", port.requests.total(), ("http",))
    for reason in ("refused", "surplus", "garbage", "late", "stalled"):
        yield MetricSample("aegis_door_connections_closed_total", port.refused[reason], ("http", reason))
    for (path, code), count in sorted(port.requests.items()):
        yield MetricSample("aegis_http_requests_total", count, (path, str(code)))


def tls_metrics(credentials: Credentials) -> Iterator[MetricSample]:
    """Yield metrics of the certificates that a new connection would get."""
    for certificate, expiry in credentials.current().expiries.items():
        yield MetricSample("aegis_tls_expiry_timestamp_seconds", expiry, (certificate,))
    yield MetricSample("aegis_tls_reload_failed", int(bool(credentials.failure)))


def _plaintext_connections_sample(connections: Iterable[WatchedProtocol], door: str) -> MetricSample:
    """Return a sample that counts the connections that a node would refuse if it required TLS."""
    return MetricSample(
        "aegis_tls_plain_connections", sum(not is_encrypted(each.transport) for each in connections), (door,)
    )
