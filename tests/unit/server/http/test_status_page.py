"""The server's side of the status page. tests/external/browser runs the page itself."""

import asyncio
import json
from types import SimpleNamespace

import msgspec
import pytest

from aegis_replication._core.auth.rights import Rights
from aegis_replication._core.auth.rules import digest_of
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.management import NodeRow, ShardOverview, ShardRow
from aegis_replication._core.protocol.status import parse_status
from aegis_replication._server.http.answer import Request, json_response
from aegis_replication._server.http.port import HttpPort
from aegis_replication._server.http.status_page import monitor as monitor_module
from aegis_replication._server.http.status_page.document import document
from aegis_replication._server.http.status_page.links import NodeLinks
from aegis_replication._server.http.status_page.monitor import (
    IDLE_TIMEOUT_SECONDS,
    SHARDS_MAX,
    STATE_CACHE_SECONDS,
    ClusterMonitor,
    page_state,
)
from aegis_replication._server.observability.activity import Report, Sample
from aegis_replication._server.observability.diagnosis import Diagnosis
from aegis_replication.errors import InvalidArgument, Unavailable
from aegis_replication.shard.catalog import Sharding
from tests.support import virtual_time

NODES = ("n1", "n2", "n3")


class FakeCluster:
    """Three nodes that n2 leads. Acts as the node n1 and as its dialer."""

    id, has_started, failure = "n1", True, ""

    def __init__(self):
        self.addresses = {node: f"{node}:7480" for node in NODES}
        self.dead, self.hung, self.open = set(), set(), set()
        self.dials, self.requests = [], []

    def status_report(self, *, with_activity=False):
        return parse_status(self.status("n1"))

    def status(self, node):
        group = {"role": "leader" if node == "n2" else "follower", "term": 1, "leader": "n2", "voters": NODES}
        return {
            "node": node,
            "cluster": "tests",
            "client_address": self.addresses[node],
            "addresses": self.addresses,
            "connected_peers": sorted({*NODES} - self.dead - {node}),
            "groups": {"1": group},
        }

    def liveness(self):
        return {"failed": self.failure}

    def shard_overview(self):
        return None

    def sample_activity(self):
        pass

    async def dial(self, address, *, timeout, on_replies, on_lost):
        node = address.partition(":")[0]
        self.dials.append(node)
        if node in self.dead:
            raise Unavailable(f"{address} can't be reached")

        def send(packet):
            kind, _, number = wire.REQUEST_HEAD.unpack_from(packet, wire.LENGTH.size)
            self.requests.append((node, kind, packet[wire.LENGTH.size + wire.REQUEST_HEAD.size :]))
            if node not in self.hung:
                body = msgspec.msgpack.encode(self.status(node) if kind == wire.STATUS else "user")
                on_replies([wire.encode_reply(number, wire.OK, body)[wire.LENGTH.size :]])

        self.open.add(node)
        hello = SimpleNamespace(features=0)
        return SimpleNamespace(hello=hello, send=send, close=lambda: self.open.remove(node))


def state_of(cluster, *, needs_token=False):
    monitor = ClusterMonitor(cluster, cluster, lambda: needs_token)
    return json.loads(virtual_time.run(monitor.state(Request(token=b"secret"))).body)


def test_viewers_share_peer_connections_which_close_when_idle():
    cluster = FakeCluster()
    monitor = ClusterMonitor(cluster, cluster, lambda: False)

    async def view():
        running = asyncio.create_task(monitor.run())
        await asyncio.sleep(IDLE_TIMEOUT_SECONDS)
        assert not cluster.dials
        for _ in range(3):
            await asyncio.gather(*(monitor.state(Request()) for _ in range(20)))
            await asyncio.sleep(2 * STATE_CACHE_SECONDS)
        assert cluster.open == {"n2", "n3"}
        await asyncio.sleep(2 * IDLE_TIMEOUT_SECONDS)
        assert not cluster.open
        running.cancel()

    virtual_time.run(view())

    assert (cluster.dials, len(cluster.requests)) == (["n2", "n3"], 6)


@pytest.mark.parametrize("fault", ["dead", "hung"])
def test_unreachable_node_is_reported_with_suggested_commands(fault):
    cluster = FakeCluster()
    getattr(cluster, fault).add("n3")

    state = state_of(cluster)

    [problem] = state["problems"]
    assert [row["role"] for row in state["nodes"]] == ["follower", "leader", "unreachable"]
    assert problem["text"].startswith("n3: n3:7480 ")
    assert problem["remedies"][-1]["command"] == "aegis node remove n3"
    assert cluster.open == {"n2"}


@pytest.mark.parametrize("needs_token", [False, True])
def test_viewer_token_is_forwarded_only_if_the_node_lacks_credentials(needs_token):
    cluster = FakeCluster()

    state = state_of(cluster, needs_token=needs_token)

    assert (("n2", wire.LOGIN, b"secret") in cluster.requests) == needs_token
    assert "secret" not in json.dumps(state) + repr(Request(token=b"secret"))


@pytest.mark.parametrize(
    ("status", "error", "text"),
    [
        (wire.INVALID, InvalidArgument, "why"),
        (wire.DROPPED, Unavailable, "is busy"),
        (None, Unavailable, "was lost: why"),
    ],
)
def test_refused_or_lost_request_to_a_peer_raises_the_reason(status, error, text):
    async def dial(address, *, timeout, on_replies, on_lost):
        def send(packet):
            if status is not None:
                on_replies([wire.encode_reply(1, status, msgspec.msgpack.encode("why"))[wire.LENGTH.size :]])
            on_lost("why")

        return SimpleNamespace(send=send, close=lambda: None)

    with pytest.raises(error, match=text):
        virtual_time.run(NodeLinks(SimpleNamespace(dial=dial)).ask("n2", wire.STATUS, b"", b""))


def test_charts_sum_the_activity_of_the_nodes_that_report_it(monkeypatch):
    monkeypatch.setattr(monitor_module, "time", SimpleNamespace(time=lambda: 1001))
    cluster, activity = FakeCluster(), msgspec.to_builtins(Report(500, [Sample(499, 3.0, 5.0, [])], 0))
    cluster.status = lambda node: FakeCluster.status(cluster, node) | ({} if node == "n3" else {"activity": activity})

    point = state_of(cluster)["activity"][-1]

    assert (point["writes_per_second"], point["requests_per_second"], point["missing"]) == (6, 10, ["n3"])


def test_leader_of_the_catalog_shows_the_shards_without_calling_itself():
    def status(node):
        group = {"role": "leader" if node == "n1" else "follower", "term": 1, "leader": "n1", "voters": NODES}
        return FakeCluster.status(cluster, node) | {"groups": {"0": group}}

    cluster, shards = FakeCluster(), (ShardRow(2, NODES, NODES, "n1", 1, 1),)
    cluster.status = status
    cluster.shard_overview = lambda: ShardOverview(1, Sharding(), shards, (), (), (), (), 0.0, 0, 0, ())

    assert (state_of(cluster)["shards"]["count"], cluster.dials) == (1, ["n2", "n3"])


def test_starting_node_says_so_instead_of_showing_a_state():
    cluster = FakeCluster()
    cluster.has_started = False

    assert state_of(cluster) == {"error": "n1 is still starting"}


def test_failed_node_reports_its_failure_instead_of_its_last_state():
    cluster = FakeCluster()
    cluster.failure = "stopped by itself: the disk failed"

    assert state_of(cluster) == {"error": "n1 stopped by itself: the disk failed"}


def test_nodes_without_client_ports_are_not_reported_unreachable():
    cluster = FakeCluster()
    cluster.addresses = dict.fromkeys(NODES, "")

    healthy = state_of(cluster)
    cluster.dead.add("n3")
    degraded = state_of(cluster)

    assert (healthy["leader"], healthy["problems"], cluster.dials) == ("n2", [], [])
    assert healthy["notes"][0].startswith("only n1 is shown")
    assert [problem["text"] for problem in degraded["problems"]] == ["n1 has no connection to n3"]


def test_truncated_shard_list_keeps_the_unhealthy_shards():
    shards = tuple(ShardRow(number, ("n1",), ("n1",), "n1" if number != 900 else None, 1, 1) for number in range(1000))
    nodes = (NodeRow("n1", "up", True, 0.0, "", "", 1000, 999, 0, 0),)
    overview = ShardOverview(1, Sharding(), shards, nodes, (950,), (), (), 0.0, 0, 0, ())

    shown = page_state(FakeCluster().status_report(), Diagnosis("n1", [], True, overview, [], [], []), [])["shards"]

    assert (shown["count"], len(shown["rows"])) == (1000, SHARDS_MAX)
    assert [row["id"] for row in shown["rows"][-2:]] == [900, 950]


async def test_unauthenticated_viewer_gets_401_with_sign_in_form_and_no_state():
    port = HttpPort(
        "n1", {"/ui": lambda request: document(), "/ui/state": lambda _: json_response("n1")}, listen="[::1]:0"
    )
    port.guard = lambda: SimpleNamespace(
        identify=lambda origin, digest: Rights("ada", []) if digest == digest_of(b"right") else None,
        note_stranger=lambda *_: 0.0,
    )
    port.open()

    form = await port.answer(Request(path="/ui"))
    states = [await port.answer(Request(path="/ui/state", token=token)) for token in (b"", b"wrong", b"right")]

    assert (form.status, form.body) == (401, document().body)
    assert dict(form.headers)["Content-Security-Policy"].startswith("default-src 'none'; style-src 'sha256-")
    assert [(state.status, b"n1" in state.body) for state in states] == [(401, False), (401, False), (200, True)]
