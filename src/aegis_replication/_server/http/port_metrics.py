"""Metrics from the counters of a node's transports and HTTP port."""

from collections.abc import Iterable, Iterator

from aegis_replication._server.http.port import HttpPort
from aegis_replication._server.observability.metrics import MetricSample
from aegis_replication.transport.keepalive import WatchedProtocol
from aegis_replication.transport.tcp_clients import TcpClientPort
from aegis_replication.transport.tcp_peers import TcpPeerTransport
from aegis_replication.transport.tls import Credentials
from aegis_replication.transport.tls_layer import is_encrypted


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
