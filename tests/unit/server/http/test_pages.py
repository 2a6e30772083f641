"""Tests of the HTTP endpoints for liveness, readiness, status and versions."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
import pytest_asyncio

from aegis_replication import __version__
from aegis_replication._base.ids import DATA_GROUP
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.follower import Follower
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.protocol.wire import Hello
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication._server.assembly import make_http_port
from aegis_replication._server.http.answer import HttpResponse, Request
from aegis_replication._server.http.pages import pages
from aegis_replication._server.node import Node, NodeOptions
from aegis_replication._server.node.probes import (
    FLUSH_SECONDS_MAX,
    TIMER_OVERDUE_SECONDS_MAX,
    Readiness,
    liveness_checks,
)
from aegis_replication.errors import ConfigError, DiskFailed
from aegis_replication.state_machine.sessions import SessionMachine
from aegis_replication.storage.base import Identity
from aegis_replication.storage.memory import MemoryStorage
from aegis_replication.transport.memory import MemoryNetwork
from tests.support import variants


def make_node() -> Node:
    """Return a single voter that hasn't been started."""
    return Node(
        NodeOptions(config=RaftConfig("n1"), cluster="tests", peer_info=PeerInfo(client_address="10.0.0.1:7480")),
        storage=MemoryStorage(Identity("tests", "n1", 1)),
        peers=MemoryNetwork().transport(Hello("peer", 2, 2, cluster="tests", node="n1"), []),
        client_ports=[],
        machines={DATA_GROUP: SessionMachine(KeyValueMachine())},
        random=Random(1),
    )


@pytest_asyncio.fixture
async def node() -> AsyncIterator[Node]:
    """A leader that has applied its first entry."""
    made = make_node()
    await made.start()
    for _ in range(60_000):
        if not any(made.readiness().values()):
            break
        await asyncio.sleep(0.001)
    yield made
    await made.stop()


def as_page(request: Request) -> HttpResponse:
    return HttpResponse(200, b"{}")


def ask(node: Node, path: str) -> tuple[int, Any]:
    answer = pages(node, as_page)[path](Request(path=path))
    return answer.status, json.loads(answer.body)


def ask_verbose(node: Node, path: str) -> tuple[int, list[str]]:
    answer = pages(node, as_page)[path](Request(path=path, query="verbose"))
    assert answer.content_type.startswith("text/plain")
    return answer.status, answer.body.decode().splitlines()


async def test_unstarted_node_is_alive_but_not_ready() -> None:
    node = make_node()

    assert ask(node, "/livez") == (200, {"node": "n1", "alive": True, "reasons": {}})
    assert ask(node, "/v1/status") == (503, {"error": "n1 has not started yet: try again shortly"})
    assert ask(node, "/readyz") == (
        503,
        {"node": "n1", "ready": False, "reasons": {"running": "has not started yet"}},
    )


async def test_readyz_fails_with_a_reason_while_draining_and_after_stop(node: Node) -> None:
    before = ask(node, "/readyz")
    draining = asyncio.ensure_future(node.drain(timeout=0.0))
    await asyncio.sleep(0)
    during = ask(node, "/readyz")
    await draining
    await node.stop()
    after = ask(node, "/readyz")

    assert before == (200, {"node": "n1", "ready": True, "reasons": {}})
    assert (during[0], during[1]["reasons"]) == (503, {"draining": "is draining and will stop soon"})
    assert (after[0], after[1]["reasons"]) == (503, {"running": "has stopped"})


async def test_failure_without_a_message_is_reported_by_its_type(node: Node, caplog: pytest.LogCaptureFixture) -> None:
    node.abort(MemoryError())

    assert ask(node, "/livez")[1]["reasons"]["failed"].startswith("stopped after a failure: MemoryError")
    assert "stopped after a failure: MemoryError()" in caplog.text


async def test_livez_fails_with_the_reason_after_a_node_failure(node: Node) -> None:
    node.abort(DiskFailed("n1.log: the disk refused a write"))

    assert ask(node, "/livez") == (
        503,
        {
            "node": "n1",
            "alive": False,
            "reasons": {"failed": "stopped after a failure: n1.log: the disk refused a write"},
        },
    )
    assert ask(node, "/readyz")[0] == 503


async def test_verbose_probes_list_each_check(node: Node) -> None:
    """The format is that of the Kubernetes components for `?verbose`."""
    alive, ready = ask_verbose(node, "/livez"), ask_verbose(node, "/readyz")
    draining = asyncio.ensure_future(node.drain(timeout=0.0))
    await asyncio.sleep(0)
    status, lines = ask_verbose(node, "/readyz")
    await draining

    assert alive == (200, ["[+]failed ok", "[+]turn ok", "[+]disk ok", "livez check passed"])
    checks = ("running", "progress", "loading", "draining", "member", "leader", "applied", "failed", "turn", "disk")
    assert ready == (200, [*(f"[+]{name} ok" for name in checks), "readyz check passed"])
    assert (status, lines[3], lines[-1]) == (
        *(503, "[-]draining failed: is draining and will stop soon", "readyz check failed"),
    )


@variants.quick("-False")
@pytest.mark.parametrize(("query", "is_text"), [("verbose", True), ("a=b&verbose=1", True), ("", False), ("x", False)])
async def test_livez_returns_plain_text_only_with_verbose(node: Node, query: str, is_text: bool) -> None:
    answer = pages(node, as_page)["/livez"](Request(path="/livez", query=query))

    assert answer.content_type.startswith("text/plain") is is_text


async def test_status_endpoint_reports_leader_role_and_applied_index(node: Node) -> None:
    status, said = ask(node, "/v1/status")

    [row] = said["nodes"]
    assert (status, said["leader"], said["healthy"], said["troubles"]) == (200, "n1", True, [])
    assert (row["node"], row["role"], row["address"]) == ("n1", "leader", "10.0.0.1:7480")
    assert row["applied_index"] == node.replica().applied >= 1


async def test_version_endpoint_reports_package_protocol_and_format_versions(node: Node) -> None:
    _, said = ask(node, "/version")

    assert said["aegis"] == __version__
    assert {"python", "protocol_lowest", "protocol_highest", "frame_format"} <= said.keys()


@pytest.mark.parametrize(
    ("overdue", "flush", "checks"),
    [
        (0.0, 0.0, []),
        (TIMER_OVERDUE_SECONDS_MAX, FLUSH_SECONDS_MAX, []),
        (11.0, 0.0, ["turn"]),
        (11.0, 31.0, ["turn", "disk"]),
    ],
)
def test_liveness_fails_when_a_timer_or_flush_is_overdue(overdue: float, flush: float, checks: list[str]) -> None:
    found = liveness_checks(failure=None, overdue_seconds=overdue, flush_seconds=flush)

    assert [name for name, why in found.items() if why] == checks
    assert [*found] == ["failed", "turn", "disk"]


class FollowersLog:
    """A stand-in for the parts of a replica that the readiness check reads."""

    def __init__(self) -> None:
        self.group, self.applied = 1, 0
        self.terms = {0: 0, **dict.fromkeys(range(1, 11), 1), **dict.fromkeys(range(11, 21), 2)}
        self.raft = SimpleNamespace(
            node="n1",
            role="follower",
            term=2,
            leader="n2",
            configuration=SimpleNamespace(members=frozenset(("n1", "n2"))),
            current_role=None,
            log=SimpleNamespace(committed=0, term_at=self.terms.get),
        )


def test_follower_is_ready_after_applying_the_leaders_commit_index() -> None:
    """The commit index is only known once an entry of the leader's own term is committed (Raft §5.4.2)."""
    replica, readiness, seen = FollowersLog(), Readiness(), []

    for committed, applied in ((0, 0), (10, 10), (15, 10), (18, 14), (18, 15), (20, 15)):
        replica.raft.log.committed, replica.applied = committed, applied
        seen.append(readiness.check_replica(replica)["applied"] or "ready")
    replica.raft.leader = None

    assert [each.partition(" of ")[0] for each in seen] == [
        *["does not know the commit index"] * 2,
        *["has applied 10", "has applied 14"],
        *["ready"] * 2,
    ]
    assert [*readiness.check_replica(replica)] == ["member", "leader"]
    replica.raft.configuration.members = frozenset(("n2",))
    assert [*readiness.check_replica(replica)] == ["member"]


def test_follower_restarted_in_the_same_term_is_not_ready_until_caught_up() -> None:
    """The leader is unchanged, so the follower's last entry has the current term although it isn't the newest."""
    replica, readiness = FollowersLog(), Readiness()
    replica.raft.current_role = Follower.__new__(Follower)
    replica.raft.current_role.told_commit = 18
    replica.raft.log.committed = replica.applied = 12

    behind = readiness.check_replica(replica)["applied"]
    replica.applied = 18

    assert behind.startswith("has applied 12 of 18")
    assert readiness.check_replica(replica)["applied"] == ""


@pytest.mark.parametrize("missing", ["h11"])
def test_missing_http_extra_raises_config_error_with_install_hint(
    missing: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Only the module whose import fails: any other would be imported again, and its copy would outlive the test.
    monkeypatch.delitem(sys.modules, "aegis_replication._server.http.port", raising=False)
    monkeypatch.setitem(sys.modules, missing, None)
    with pytest.raises(ConfigError, match=rf"{missing} is not installed: .*'aegis-replication\[http\]'"):
        make_http_port(make_node(), "127.0.0.1:7482")
