"""Tests of the demo's parts: the durability check, the leader monitor, progress output and the cluster directory."""

import asyncio
import json
import os
import socket
import stat
import sys
import threading
import unicodedata
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from aegis_replication._core.protocol.status import parse_status
from aegis_replication._server.local import LocalCluster
from aegis_replication._tools.bench import failover
from aegis_replication._tools.demo import playground
from aegis_replication._tools.demo.check import CheckResult, _count_lost
from aegis_replication._tools.demo.cluster import demo_cluster
from aegis_replication._tools.demo.control import (
    ControlServer,
    expand_demo_addresses,
    read_state,
    runtime_directory,
    send_control_request,
)
from aegis_replication._tools.demo.leader_monitor import LeaderMonitor
from aegis_replication._tools.demo.progress import Progress
from aegis_replication._tools.demo.records import unicode_records
from aegis_replication._tools.harness import processes
from aegis_replication._tools.harness.processes import LocalProcesses, free_ports
from aegis_replication.errors import AegisError, ConfigError, InvalidArgument, Unavailable
from tests.support.waiting import HUNG_SECONDS

GOOD = CheckResult(records=2, acknowledged=2, replicas_equal=True)


@pytest.mark.skipif(sys.platform != "linux", reason="nothing keeps a port free elsewhere")
def test_free_ports_reserves_port_until_node_binds_it():
    (port,) = free_ports(1)

    with socket.socket() as stranger, pytest.raises(OSError, match="in use"):
        stranger.bind(("127.0.0.1", port))
    with socket.socket() as node:
        node.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        node.bind(("127.0.0.1", port))
        node.listen()


@pytest.mark.long
def test_unicode_records_cover_every_named_character():
    records = dict(unicode_records())

    assert len(records) == sum(unicodedata.name(chr(point), None) is not None for point in range(0x110000))
    assert json.loads(records[b"U+00BD"]) == {
        "name": "VULGAR FRACTION ONE HALF",
        "category": "No",
        "numeric": 0.5,
        "decomposition": "<fraction> 0031 2044 0032",
    }
    assert json.loads(records[b"U+1F600"])["numeric"] is None


@pytest.mark.parametrize(
    "change",
    [
        {"records": 0, "acknowledged": 0},
        {"acknowledged": 1},
        {"lost": 1},
        {"lost_after_restart": 1},
        {"replicas_equal": False},
    ],
    ids=str,
)
def test_durability_check_fails_on_any_violation(change):
    bad = msgspec.structs.replace(GOOD, **change)

    assert GOOD.holds
    assert not bad.holds
    assert list(bad.failures()) or not bad.records


async def test_lost_count_includes_only_acknowledged_missing_or_changed_records():
    records = [(b"a", b"1"), (b"b", b"2"), (b"c", b"3"), (b"d", b"4")]
    progress = Progress(write=lambda line: None)
    async with LocalCluster(1) as cluster:
        database = cluster.client()
        await database.put(b"a", b"1")
        await database.put(b"b", b"another")

        lost = await _count_lost(database, records, {b"a", b"b", b"c"}, progress, "reading")

    assert lost == 2


class FakeProcess:
    def __init__(self, pid: int) -> None:
        self.pid = pid


class FakeNode:
    def __init__(self, pid: int) -> None:
        self.process = FakeProcess(pid)


class FakeCluster:
    def __init__(self) -> None:
        self.nodes = {"n1": FakeNode(1), "n2": FakeNode(2)}
        self.answers = {}

    def reports(self):
        return {name: parse_status(answer) for name, answer in self.answers.items() if answer}


def answer(role: str, term: int, flushes: int = 0) -> dict[str, object]:
    return {"groups": {"1": {"role": role, "term": term}}, "disk": {"flushes": flushes}}


def test_leader_monitor_reports_each_term_once_with_its_downtime():
    cluster, now, seen = FakeCluster(), [100.0], []
    watch = LeaderMonitor(cluster, seen.append, clock=lambda: now[0])

    for at, answers in [
        (100.5, {"n1": answer("leader", 2), "n2": answer("follower", 2)}),
        (100.6, {"n1": answer("leader", 2), "n2": answer("follower", 2)}),
        (100.9, {"n1": None, "n2": answer("candidate", 3)}),
        (101.0, {"n1": None, "n2": answer("leader", 3)}),
        (101.1, {"n1": answer("leader", 2), "n2": None}),  # a deposed leader that doesn't know it yet
    ]:
        now[0], cluster.answers = at, answers
        watch.poll_once()

    assert [(each.node, each.term, round(each.at_s, 3)) for each in seen] == [("n1", 2, 0.5), ("n2", 3, 1.0)]
    assert seen[0].silent_ms is None
    assert seen[1].silent_ms == pytest.approx(400.0)


def test_wait_leader_retries_if_leader_has_already_stepped_down():
    cluster, roles = FakeCluster(), iter([answer("follower", 2), answer("leader", 3)])
    cluster.wait_leader = lambda: cluster.answers.update(n1=next(roles))
    watch = LeaderMonitor(cluster)

    assert watch.wait_leader().term == 3
    watch.stop()  # as after a start that failed: its thread never ran


async def test_playground_probe_counts_lost_writes(monkeypatch):
    database = AsyncMock(**{"get.return_value": None, "increment.side_effect": [1, 2, 1, EOFError]})
    monkeypatch.setattr(playground, "connect", lambda _, tls: nullcontext(database))
    demo = playground.Playground(Mock(), print, print)

    with pytest.raises(EOFError):
        await demo._run_probe()

    assert demo._lost_writes == 2


def test_flushes_of_killed_processes_are_counted_too():
    cluster = FakeCluster()
    watch = LeaderMonitor(cluster)

    cluster.answers = {"n1": answer("leader", 2, flushes=10), "n2": answer("follower", 2, flushes=7)}
    watch.poll_once()
    cluster.nodes["n1"] = FakeNode(3)
    cluster.answers = {"n1": answer("follower", 3, flushes=2), "n2": answer("leader", 3, flushes=9)}
    watch.poll_once()

    assert watch.flushes == 10 + 2 + 9


def test_plain_progress_prints_rate_limited_ten_percent_steps():
    said, now = [], [0.0]
    progress = Progress(write=said.append, clock=lambda: now[0])

    progress.begin("loading", 1000)
    for at, done in [(0.1, 100), (0.6, 200), (0.7, 300), (1.3, 400), (1.4, 1000)]:
        now[0] = at
        progress.update(done)
    progress.end()

    assert said == [
        "loading: 200 of 1,000 (20 %), 333/s",
        "loading: 400 of 1,000 (40 %), 308/s",
        "loading: 1,000 in 1.4 s, 714/s",
    ]


@pytest.fixture
def no_other_demo(monkeypatch):
    """Treat all ports as free, because the demo of another test may start at any moment."""
    monkeypatch.setattr("aegis_replication._tools.demo.cluster._is_free", lambda port: True)


@pytest.mark.usefixtures("no_other_demo")
def test_demo_directory_keeps_its_ports_and_rejects_mismatches(tmp_path):
    first = demo_cluster(tmp_path / "demo", nodes=3)
    again = demo_cluster(tmp_path / "demo", nodes=3)
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "file").touch()

    assert again.endpoints == first.endpoints
    assert len(set(first.endpoints.split(","))) == 3
    with pytest.raises(ConfigError, match="holds a demo of 3 nodes"):
        demo_cluster(tmp_path / "demo", nodes=5)
    with pytest.raises(ConfigError, match="not created by a demo"):
        demo_cluster(tmp_path / "other", nodes=3)
    with pytest.raises(InvalidArgument, match="--nodes 2"):
        demo_cluster(tmp_path / "new", nodes=2)


@pytest.mark.usefixtures("no_other_demo")
def test_demo_http_port_is_client_port_plus_two(tmp_path):
    without = demo_cluster(tmp_path / "demo", nodes=3)
    with_ports = demo_cluster(tmp_path / "demo", nodes=3, http=True)

    for name, node in with_ports.nodes.items():
        host, _, port = node.client_address.rpartition(":")
        assert node.http_address == f"{host}:{int(port) + 2}"
        assert node.command()[node.command().index("--http") + 1] == node.http_address
        assert "--http" not in without.nodes[name].command()


# --- how a second terminal finds it ---------------------------------------------------------------------------------


@pytest.fixture
def runtime(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    return runtime_directory()


@pytest.mark.posix("checks a mode")
def test_runtime_directory_must_be_private_to_the_user(runtime):
    assert stat.S_IMODE(runtime.stat().st_mode) == 0o700
    runtime.chmod(0o777)
    with pytest.raises(ConfigError, match="can be written by others"):
        runtime_directory()


async def test_running_demo_serves_control_requests_and_excludes_second_demo(runtime):
    async def handler(request):
        if request.get("node") == "n9":
            raise ConfigError("no node 'n9': the nodes are")
        return {"said": f"{request['do']} {request['node']}"}

    control, second = ControlServer(runtime, handler), ControlServer(runtime, handler)
    await control.open({"nodes": {"n1": "127.0.0.1:7480", "n2": "127.0.0.1:7490"}})
    try:
        answer = await asyncio.to_thread(send_control_request, {"do": "kill", "node": "n1"})
        with pytest.raises(AegisError, match="no node 'n9': the nodes are"):
            await asyncio.to_thread(send_control_request, {"do": "kill", "node": "n9"})
        with pytest.raises(ConfigError, match=f"process {os.getpid()}"):
            await second.open({})
        await second.close()
        state = read_state(runtime)
        found, other = expand_demo_addresses("127.0.0.1:7480"), expand_demo_addresses("127.0.0.1:9")
    finally:
        await control.close()

    assert answer == {"said": "kill n1"}
    assert state["pid"] == os.getpid()
    assert found == ["127.0.0.1:7480", "127.0.0.1:7490"]
    assert other == ["127.0.0.1:9"]
    assert expand_demo_addresses("127.0.0.1:7480") == ["127.0.0.1:7480"]
    assert read_state(runtime) == {}
    with pytest.raises(Unavailable, match="no demo is running"):
        send_control_request({"do": "kill", "node": "n1"})


class StartedNodes(LocalProcesses):
    """Three fake running nodes. n1 was restarted, and returns `answers` one by one."""

    def __init__(self, directory, *answers, running=("n1", "n2", "n3")):
        super().__init__(directory)
        self.answers = iter(answers)
        for name, node in self.nodes.items():
            node.process = Process(None if name in running else -9)

    def status(self, asked=None, *, timeout=2.0):
        return {"n1": next(self.answers)}


class Process:
    def __init__(self, code):
        self.code = code

    def poll(self):
        return self.code


def following(leader):
    return {"groups": {"1": {"leader": leader}}}


@pytest.fixture
def no_pause(monkeypatch):
    monkeypatch.setattr(processes, "_poll_until_timeout", lambda timeout: iter(range(3)))


class SlowNodes(StartedNodes):
    """Fake nodes on a clock that only the polls advance. They answer after a minute, in the given role."""

    def __init__(self, directory, monkeypatch, role):
        super().__init__(directory)
        self.now, self.role = 0, role
        monkeypatch.setattr(processes, "_poll_until_timeout", self.poll)

    def poll(self, timeout):
        for _ in range(int(timeout)):
            yield
            self.now += 1

    def status(self, asked=None, *, timeout=2.0):
        return {"n1": {"groups": {"1": {"role": self.role}}} if self.now >= 60 else None}


def test_start_and_wait_waits_for_processes_that_start_slowly(tmp_path, monkeypatch):
    cluster = SlowNodes(tmp_path, monkeypatch, "leader")

    cluster.start_and_wait()

    assert cluster.now == 60


def test_restarted_node_gets_as_long_to_answer_as_at_its_first_start(tmp_path, monkeypatch):
    cluster = SlowNodes(tmp_path, monkeypatch, "leader")
    cluster.status = lambda *_, **__: {"n1": following("n2") if cluster.now >= 100 else None}

    assert cluster.wait_answering("n1") == "n2"


async def test_failover_benchmark_waits_for_processes_that_start_slowly(tmp_path, monkeypatch):
    cluster = SlowNodes(tmp_path, monkeypatch, "leader")
    cluster.kill_all = Mock()
    monkeypatch.setattr(failover, "LocalProcesses", lambda *_, **__: cluster)
    monkeypatch.setattr(failover, "connect", Mock(side_effect=EOFError))

    with pytest.raises(EOFError):
        await failover.run_failover(failover.FailoverBench(), tmp_path, print)

    assert cluster.now == 60


async def test_signal_ends_a_demo_whose_nodes_hang_at_their_start(tmp_path, monkeypatch):
    handlers, is_polling, timeouts = [], threading.Event(), []

    def hang():
        for _ in processes._poll_until_timeout(HUNG_SECONDS, pause=0.001):
            is_polling.set()
        timeouts.append(HUNG_SECONDS)

    cluster = Mock(nodes={}, start_and_wait=hang)
    monkeypatch.setattr(playground, "add_signal_handler", lambda loop, number, handler: handlers.append(handler))
    monkeypatch.setattr(playground, "runtime_directory", lambda: tmp_path)
    monkeypatch.setattr(playground, "ControlServer", lambda *_: AsyncMock())
    running = asyncio.create_task(playground.Playground(cluster, print, print).run())
    await asyncio.to_thread(is_polling.wait, HUNG_SECONDS)

    handlers[0]()
    await running

    assert not timeouts
    cluster.kill_all.assert_called_once()


def test_wait_leader_says_that_all_nodes_have_exited(tmp_path, monkeypatch):
    cluster = SlowNodes(tmp_path, monkeypatch, "follower")
    for node in cluster.nodes.values():
        node.process = Process(1)

    with pytest.raises(Unavailable, match="all nodes have exited"):
        cluster.wait_leader()


def test_start_and_wait_allows_30_seconds_for_the_election_once_the_nodes_answer(tmp_path, monkeypatch):
    cluster = SlowNodes(tmp_path, monkeypatch, "follower")

    with pytest.raises(Unavailable, match="no leader within 30 s"):
        cluster.start_and_wait()

    assert cluster.now == 90


def test_wait_answering_returns_once_node_follows_a_leader(no_pause, tmp_path):
    assert StartedNodes(tmp_path, None, following(None), following("n2")).wait_answering("n1") == "n2"
    assert StartedNodes(tmp_path, None, following(None), running=["n1"]).wait_answering("n1") is None


def test_wait_answering_reports_why_a_node_failed_to_start(no_pause, tmp_path):
    (tmp_path / "n1.log").write_text("aegis: the disk failed\n")

    with pytest.raises(Unavailable, match="n1 has exited") as caught:
        StartedNodes(tmp_path, running=["n2", "n3"]).wait_answering("n1")
    assert caught.value.__notes__ == ["the log of n1 ends with:", "  aegis: the disk failed"]
    with pytest.raises(Unavailable, match="n1 didn't respond after 120 s"):
        StartedNodes(tmp_path, None, None, None).wait_answering("n1")
    with pytest.raises(Unavailable, match="n1 responds, but follows no leader after 120 s"):
        StartedNodes(tmp_path, *[following(None)] * 3).wait_answering("n1")


def test_demo_uses_requested_port_or_reports_the_conflict(tmp_path, monkeypatch):
    monkeypatch.setattr("aegis_replication._tools.demo.cluster._is_free", lambda port: port != 9112)

    cluster = demo_cluster(tmp_path / "a", nodes=3, port=9000)

    assert cluster.endpoints == "127.0.0.1:9000,127.0.0.1:9010,127.0.0.1:9020"
    with pytest.raises(ConfigError, match="holds a demo on port 9000"):
        demo_cluster(tmp_path / "a", nodes=3, port=9200)
    with pytest.raises(ConfigError, match="needs port 9112"):
        demo_cluster(tmp_path / "b", nodes=3, port=9100)
