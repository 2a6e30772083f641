"""A simulated link with a bandwidth limit queues packets, and reports congestion, as the TCP transport does."""

import pytest

from aegis_replication._core.consensus.messages import AppendEntries
from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.events import PeerCongested
from aegis_replication.log import NOTHING
from aegis_replication.simulation import Cluster, run
from aegis_replication.simulation.faults.bandwidth import SCALE, Uplink
from tests.support import variants
from tests.support.raft_replicas import entry

MEBIBYTE = 1024 * 1024


class Link:
    """The node a, which sends 1,000 bytes per millisecond, and what its idle peers receive."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.cluster = cluster = Cluster(3)
        self.arrived: list[tuple[str, float]] = []
        self.reports: list[tuple[str, object]] = []
        self._names: dict[bytes, str] = {}
        for node, host in cluster.hosts.items():
            monkeypatch.setattr(host, "send", lambda *_: None)
            monkeypatch.setattr(host, "queue_peer_event", lambda event, node=node: self.reports.append((node, event)))
        monkeypatch.setattr(cluster.network, "send", self._arrive)
        self.uplink = Uplink(cluster, "a", 8)

    def _arrive(self, source: str, target: str, packet: bytes) -> None:
        self.arrived.append((self._names[packet], self.cluster.clock.now_ms))

    def send(self, name: str, size_bytes: int = 0, target: str = "b") -> None:
        """Send an entry that takes about `size_bytes` on the link, or a heartbeat."""
        entries = (entry(1, 1, bytes(size_bytes // SCALE)),) if size_bytes else ()
        packet = wire.encode_message(7, AppendEntries(1, NOTHING, 0, len(self._names), entries))
        self._names[packet] = name
        self.cluster.uplinks["a"](target, packet)


@pytest.fixture
def link(monkeypatch: pytest.MonkeyPatch) -> Link:
    return Link(monkeypatch)


def test_heartbeat_overtakes_only_the_bulk_that_is_not_yet_in_the_socket(link: Link) -> None:
    link.send("large", MEBIBYTE)
    link.send("small", SCALE)
    link.send("heartbeat")

    link.cluster.run(1_100)

    assert [name for name, _ in link.arrived] == ["heartbeat", "large", "small"]
    assert [at_ms for _, at_ms in link.arrived] == pytest.approx([524, 1_049, 1_049], abs=10)


def test_connections_of_a_node_share_its_rate(link: Link) -> None:
    link.send("to b", MEBIBYTE // 4)
    link.send("to c", MEBIBYTE // 4, "c")

    link.cluster.run(600)

    assert dict(link.arrived) == pytest.approx({"to b": 524, "to c": 524}, abs=20)


def test_both_ends_are_told_every_30_ms_while_bytes_trickle(link: Link) -> None:
    link.send("large", MEBIBYTE // 4)

    link.cluster.run(600)

    assert link.reports[2:] == [("b", PeerCongested("a")), ("a", PeerCongested("b"))] * (262 // 30)


def test_burst_is_announced_to_an_idle_peer_and_stalls_its_connection(link: Link) -> None:
    link.send("before", target="c")
    link.send("burst", MEBIBYTE // 8)
    link.send("after", target="c")

    link.cluster.run(600)

    assert dict(link.arrived) == pytest.approx({"before": 0, "burst": 131, "after": 500}, abs=5)
    assert link.reports.count(("c", PeerCongested("a"))) == 1


def test_cut_link_is_reported_only_by_the_senders_own_announcement(link: Link) -> None:
    link.cluster.cut("a", "b")
    link.send("large", MEBIBYTE // 4)

    link.cluster.run(300)

    assert link.reports == [("a", PeerCongested("b"))]


def test_lifting_the_limit_delivers_each_waiting_packet_once(link: Link) -> None:
    link.send("first")
    link.send("large", MEBIBYTE)

    link.uplink.lift()
    link.cluster.run(100)

    assert link.arrived == [("first", 0.0), ("large", 0.0)]


@pytest.mark.parametrize(
    ("scenario", "seed"),
    [("bandwidth", 4), *variants.long(("bandwidth", 6), ("bandwidth-shards", 1), ("bandwidth-shards", 4))],
)
def test_slow_links_cause_no_election_and_carry_little_twice(scenario: str, seed: int) -> None:
    report = run(seed, scenario=scenario)

    assert report.is_good, "\n".join(map(str, report.failures))
    assert report.faults["link_congested"]
