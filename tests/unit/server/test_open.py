"""Tests of `open`: in memory, durable, on its own thread, and as one of several voters."""

import asyncio
import errno
import os
import threading
import time
import urllib.request
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import aegis_replication as aegis
from aegis_replication._core.replica.intake import COMMAND_BYTES_MAX
from aegis_replication._server.local import Database
from aegis_replication.errors import (
    ConfigError,
    DirectoryInUse,
    InvalidArgument,
    StorageError,
    Unavailable,
    WrongIdentity,
)
from aegis_replication.storage.directory import DirectoryStorage
from aegis_replication.storage.segments import SEGMENT_BYTES, SegmentFiles
from tests.support import steady_time, variants
from tests.support.free_ports import addresses

pytestmark = pytest.mark.usefixtures("small_segments")


class Counter(aegis.StateMachine):
    total: int = 0

    @aegis.command
    def add(self, count: int) -> int:
        self.total += count
        return self.total


async def test_database_without_a_path_does_not_persist() -> None:
    async with aegis.open() as db:
        await db.put("k", "v")

    async with aegis.open() as db:
        assert await db.get("k") is None


async def test_database_with_a_path_persists_acknowledged_writes(tmp_path: Path) -> None:
    async with aegis.open(tmp_path / "made" / "for me") as db:
        await asyncio.gather(*(db.put(f"k{number}", "v") for number in range(50)))

    async with aegis.open(tmp_path / "made" / "for me") as db:
        assert await db.count() == 50
        assert await db.put("k0", "w") == 51


async def test_embedded_node_serves_http_probes_and_metrics() -> None:
    pytest.importorskip("h11", reason="the extra http is not installed")

    def ask(path: str) -> str:
        with urllib.request.urlopen(f"http://{address}{path}", timeout=60.0) as answer:
            return answer.read().decode()

    async with aegis.open(http=addresses(1)[0]) as db:
        await db.put("k", "v")
        address = db.http_address
        ready = await asyncio.to_thread(ask, "/readyz?verbose")
        metrics = await asyncio.to_thread(ask, "/metrics")

    assert ready.endswith("readyz check passed\n")
    assert 'aegis_raft_is_leader{group="1"} 1.0' in metrics
    assert db.http_address == ""
    with pytest.raises(OSError, match="refused"):
        await asyncio.to_thread(ask, "/livez")


@pytest.mark.long
async def test_http_address_in_use_fails_start_and_releases_the_directory(tmp_path: Path) -> None:
    pytest.importorskip("h11", reason="the extra http is not installed")
    async with aegis.open(http="127.0.0.1:0") as other:
        with pytest.raises(ConfigError, match=other.http_address):
            await aegis.open(tmp_path, http=other.http_address).start()

    async with aegis.open(tmp_path) as db:
        assert await db.put("k", "v") == 1


async def test_two_in_memory_databases_are_independent(caplog: pytest.LogCaptureFixture) -> None:
    async with aegis.open() as one, aegis.open() as other:
        await one.put("k", "v")

        assert await other.get("k") is None
        assert "replaced another node" not in caplog.text


@pytest.mark.long
async def test_custom_state_machine_persists_across_reopen(tmp_path: Path) -> None:
    async with aegis.open(tmp_path, state_machine=Counter) as db:
        assert await db.call(Counter.add, 2) == 2

    async with aegis.open(tmp_path, state_machine=Counter) as db:
        assert await db.machine(Counter).add(3) == 5


async def test_open_rejects_a_directory_in_use(tmp_path: Path) -> None:
    async with aegis.open(tmp_path) as db:
        with pytest.raises(DirectoryInUse, match="in use by process"):
            await aegis.open(tmp_path).start()

        assert await db.put("k", "v") == 1


@pytest.mark.parametrize(
    ("path", "error", "text"),
    [
        ("file", StorageError, "file is a file, or has a file as a parent: give the path of a directory"),
        ("file/data", StorageError, "data is a file, or has a file as a parent: give the path of a directory"),
        pytest.param(
            "link",
            StorageError,
            "or a broken symbolic link: mount its volume",
            marks=pytest.mark.posix("creating a symbolic link needs a privilege"),
        ),
        ("", ConfigError, "path = '': give a directory"),
        (b"data", ConfigError, "give a directory as str or Path"),
    ],
)
async def test_open_rejects_a_path_that_is_not_a_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: Any, error: type[Exception], text: str
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").write_text("mine")
    if path == "link":
        (tmp_path / "link").symlink_to(tmp_path / "unmounted" / "data")
    before = sorted(os.listdir(tmp_path))

    with pytest.raises(error, match=text):
        await aegis.open(path).start()

    assert sorted(os.listdir(tmp_path)) == before


async def test_closed_database_cannot_be_restarted(tmp_path: Path) -> None:
    async with aegis.open(tmp_path) as db:
        pass

    with pytest.raises(ConfigError, match="is closed: call open"):
        await db.start()


async def test_another_nodes_directory_is_refused(tmp_path: Path) -> None:
    async with aegis.open(tmp_path):
        pass

    with pytest.raises(WrongIdentity, match="belongs to node n1"):
        await aegis.open(tmp_path, node_id="n2").start()
    with pytest.raises(WrongIdentity, match="cluster aegis"):
        await aegis.open(tmp_path, cluster="other").start()


@pytest.mark.long
async def test_failed_start_releases_the_directory(tmp_path: Path) -> None:
    async with aegis.open(tmp_path) as db:
        await db.put("k", "v")

    with pytest.raises(WrongIdentity, match="belongs to node n1"):
        await aegis.open(tmp_path, node_id="n2").start()

    async with aegis.open(tmp_path) as db:
        assert await db.count() == 1


@pytest.mark.long
@pytest.mark.parametrize("is_closed_later", [False, True])
def test_directory_and_ports_left_open_by_a_closed_loop_can_be_reopened(tmp_path: Path, is_closed_later: bool) -> None:
    peer_address, listen = addresses(2)

    def database() -> aegis.Database:
        return aegis.open(tmp_path, peers={"n1": peer_address}, listen=listen, http="127.0.0.1:0", timeout=60.0)

    async def begin() -> aegis.Database:
        db = await database().start()
        await db.put("k", "v")
        return db

    async def go_on() -> int:
        async with database() as db:
            return await db.count()

    left = asyncio.run(begin())
    if is_closed_later:
        asyncio.run(left.close())

    assert asyncio.run(go_on()) == 1
    asyncio.run(left.close())


async def test_call_before_start_raises_unavailable() -> None:
    db = aegis.open()

    with pytest.raises(Unavailable, match="isn't started: use it in `async with"):
        await db.put("k", "v")

    async with db:
        await db.put("k", "v")


async def test_call_after_close_raises_unavailable() -> None:
    async with aegis.open() as db:
        pass

    with pytest.raises(Unavailable, match="closed"):
        await db.put("k", "v")


# --- a thread of its own --------------------------------------------------------------------------------------------


async def test_own_thread_keeps_leadership_while_the_callers_loop_is_blocked() -> None:
    async with aegis.open(own_thread=True) as db:
        await db.increment("n")
        node = db.node
        turns, term = node.turns, node.replica().raft.term

        while node.turns < turns + 20:  # its heartbeats go on, whatever this loop does
            time.sleep(0.01)  # noqa: ASYNC251

        assert await db.increment("n") == 2
        assert node.replica().raft.term == term


async def test_own_thread_handles_requests_on_the_nodes_thread() -> None:
    async with aegis.open(own_thread=True) as db:
        node, threads = db.node, set()
        handle = node.on_requests
        node.on_requests = lambda *arguments: (  # type: ignore[method-assign]
            threads.add(threading.current_thread().name) or handle(*arguments)  # type: ignore[func-returns-value]
        )

        await asyncio.gather(*(db.increment("n") for _ in range(10)))

        assert threads == {"aegis-n1"}


@pytest.mark.long
async def test_own_thread_serves_thousands_of_concurrent_calls(tmp_path: Path) -> None:
    async with aegis.open(tmp_path, own_thread=True) as db:
        totals = await asyncio.gather(*(db.increment("n") for _ in range(3000)))

        assert sorted(totals) == [*range(1, 3001)]
        assert [item.key async for item in db.scan()] == [b"n"]


async def test_close_ends_the_nodes_thread(tmp_path: Path) -> None:
    async with aegis.open(tmp_path, own_thread=True):
        assert "aegis-n1" in {thread.name for thread in threading.enumerate()}

    assert "aegis-n1" not in {thread.name for thread in threading.enumerate()}


@pytest.mark.long
async def test_arguments_of_a_call_may_exceed_a_log_segment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Scale(aegis.StateMachine):
        @aegis.command
        def weigh(self, load: bytes) -> int:
            return len(load)

    monkeypatch.setitem(DirectoryStorage.open.__kwdefaults__, "segment_bytes", SEGMENT_BYTES)
    (config := tmp_path / "aegis.toml").write_text("limits.value_bytes = 8388608")

    async with aegis.open(tmp_path / "effects", state_machine=Scale, config=config) as db:  # no argument is logged
        assert await db.machine(Scale).weigh(bytes(COMMAND_BYTES_MAX), timeout=60) == COMMAND_BYTES_MAX


async def test_start_that_cannot_open_its_log_says_why_and_releases_the_directory(tmp_path: Path) -> None:
    with (
        patch.object(SegmentFiles, "open", side_effect=OSError(errno.ENOENT, "removed meanwhile")),
        pytest.raises(StorageError, match="removed meanwhile"),
    ):
        await aegis.open(tmp_path).start()

    async with aegis.open(tmp_path) as again:
        assert await again.increment("n") == 1


async def test_conversion_to_memory_lasts_if_the_store_is_a_link(tmp_path: Path) -> None:
    data = tmp_path / "data"
    async with aegis.open(data, store="disk") as db:
        await db.increment("n")
    (data / "store").symlink_to((data / "store").rename(tmp_path / "volume"))

    async with aegis.open(data, store="memory") as db:
        await db.increment("n")

    async with aegis.open(data) as db:
        assert (db.node.storage.stats().store, await db.increment("n")) == ("memory", 3)


@variants.quick("3")
@pytest.mark.parametrize("turns", [1, 3, 10, 100])
async def test_cancelled_start_releases_the_directory(tmp_path: Path, turns: int) -> None:
    """This holds at any point, even if the node has just started on its thread when the caller stops waiting."""
    db = aegis.open(tmp_path, own_thread=True)
    starting = asyncio.create_task(db.start())
    for _ in range(turns):
        await asyncio.sleep(0)
    starting.cancel()
    await asyncio.gather(starting, return_exceptions=True)
    await db.close()

    async with aegis.open(tmp_path) as again:
        assert await again.increment("n") == 1


@pytest.mark.long
@pytest.mark.parametrize("own_thread", [False, True])
def test_database_can_be_closed_after_its_event_loop_has_ended(tmp_path: Path, own_thread: bool) -> None:
    db = aegis.open(tmp_path, own_thread=own_thread)

    async def first() -> None:
        await db.start()
        await db.put("k", "v")

    async def again() -> aegis.KeyValue | None:
        async with aegis.open(tmp_path) as other:
            return await other.get("k")

    asyncio.run(first())
    asyncio.run(db.close())
    found = asyncio.run(again())

    assert found is not None
    assert found.value == b"v"


async def test_failed_start_on_own_thread_raises_and_ends_the_thread(tmp_path: Path) -> None:
    async with aegis.open(tmp_path):
        with pytest.raises(DirectoryInUse):
            await aegis.open(tmp_path, own_thread=True).start()

    assert "aegis-n1" not in {thread.name for thread in threading.enumerate()}


@pytest.fixture
def stalls_count(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the event loop's clock go on while the loop is blocked."""
    monkeypatch.setattr(steady_time, "WORK_SECONDS_MAX", 0.3)


@pytest.mark.usefixtures("stalls_count")
async def test_single_node_counts_event_loop_stalls_without_an_election_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with aegis.open(heartbeat_interval=20) as db:
        await db.put("k", "v")

        while not db.node.slow_turns:
            time.sleep(0.3)  # noqa: ASYNC251
            await asyncio.sleep(0.001)

        assert "an election may follow" not in caplog.text


@pytest.mark.long
@pytest.mark.usefixtures("stalls_count")
async def test_event_loop_stall_is_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with aegis.LocalCluster(3) as cluster:
        await cluster.client().put("k", "v")
        nodes = cluster.nodes.values()

        while min(node.slow_turns for node in nodes) < 3 or "an election may follow" not in caplog.text:
            time.sleep(0.3)  # noqa: ASYNC251
            await asyncio.sleep(0.001)

        warnings = [record.getMessage() for record in caplog.records if "an election may follow" in record.getMessage()]
        assert 1 <= len(warnings) <= 3
        assert len(set(warnings)) == len(warnings)
        assert "Move blocking code to a thread" in warnings[0]


# --- one voter of several -------------------------------------------------------------------------------------------


async def opened(databases: list[Database]) -> list[Database]:
    for database in databases:
        await database.start()
    return databases


async def closed(databases: list[Database]) -> None:
    for database in databases:
        await database.close()


@pytest.mark.long
async def test_nodes_in_one_process_connect_by_cluster_name() -> None:
    databases = await opened([aegis.open(node_id=each, peers=[1, 2, 3], cluster="by name") for each in (1, 2, 3)])

    totals = [await each.increment("n") for each in databases]

    assert totals == [1, 2, 3]
    await closed(databases)


@pytest.mark.long
async def test_nodes_on_their_own_threads_connect_by_cluster_name() -> None:
    databases = await opened(
        [aegis.open(node_id=each, peers=[1, 2, 3], cluster="threads", own_thread=True) for each in (1, 2, 3)]
    )

    totals = [await each.increment("n", timeout=60) for each in databases]

    assert totals == [1, 2, 3]
    await closed(databases)


@pytest.mark.long
async def test_networked_voters_serve_embedded_and_remote_clients(tmp_path: Path) -> None:
    *peers, one, two, three = addresses(6)
    databases = await opened(
        [
            aegis.open(tmp_path / str(each), node_id=each, peers=dict(zip((1, 2, 3), peers)), listen=listen)
            for each, listen in ((1, one), (2, two), (3, three))
        ]
    )

    totals = [await each.increment("n", timeout=60) for each in databases]
    async with aegis.connect(f"aegis://{one},{two},{three}") as client:
        totals.append(await client.increment("n", timeout=60))

    assert totals == [1, 2, 3, 4]
    await closed(databases)


async def test_timeout_error_reports_that_the_node_knows_no_leader() -> None:
    async with aegis.open(peers=["n1", "n2"], cluster="half") as db:
        with pytest.raises(Unavailable, match=r"timed out; .*n1 knows no leader"):
            await db.get("k", timeout=1)


@variants.quick(
    "options0-ConfigError-listen is required",
    "options1-ConfigError-no address for n1",
    "options3-ConfigError-http = '0.0.0.0:7490'.*insecure=True",
    "options5-ConfigError-text5",
    "options6-ConfigError-text6",
    "options9-ConfigError-must exceed heartbeat_interval",
    "options10-InvalidArgument-is not a state machine",
)
@pytest.mark.parametrize(
    ("options", "error", "text"),
    [
        ({"peers": {"n1": "127.0.0.1:1", "n2": "127.0.0.1:2"}}, ConfigError, "listen is required"),
        ({"peers": {"n2": "127.0.0.1:2"}, "listen": "127.0.0.1:3"}, ConfigError, "no address for n1"),
        ({"listen": "0.0.0.0:7480"}, ConfigError, "could connect without TLS.*insecure=True"),
        ({"http": "0.0.0.0:7490"}, ConfigError, "http = '0.0.0.0:7490'.*insecure=True"),
        ({"peers": {"n1": "10.0.0.1:1"}, "listen": "127.0.0.1:2"}, ConfigError, r"peers\['n1'\] = '10.0.0.1:1'"),
        (
            {"peers": {"n1": "0.0.0.0:1", "n2": "127.0.0.1:2"}, "listen": "127.0.0.1:3"},
            ConfigError,
            (
                r"peers\['n1'\] = '0.0.0.0:1': others can't connect to a wildcard address: advertise a reachable one "
                r"with peer_advertise"
            ),
        ),
        (
            {"peers": {"n1": "127.0.0.1:1", "n2": "127.0.0.1:2"}, "listen": "0.0.0.0:3"},
            ConfigError,
            (
                "listen = '0.0.0.0:3': others can't connect to a wildcard address: advertise a reachable one with "
                "advertise"
            ),
        ),
        (
            {"peers": {"n1": "10.0.0.1:1"}, "joins": True, "listen": "10.0.0.1:0", "advertise": "n1:0"},
            ConfigError,
            "advertise = 'n1:0': others can't connect",
        ),
        ({"node_id": "a/b"}, InvalidArgument, "is not a name"),
        ({"election_timeout": (10, 20)}, ConfigError, "must exceed heartbeat_interval"),
        ({"state_machine": 5}, InvalidArgument, "is not a state machine"),
        ({"timeout": 0}, InvalidArgument, "timeout = 0"),
    ],
)
async def test_invalid_options_raise_a_descriptive_error(
    options: dict[str, Any], error: type[Exception], text: str
) -> None:
    with pytest.raises(error, match=text):
        await aegis.open(**options).start()


@pytest.mark.long
async def test_members_report_their_advertised_addresses(tmp_path: Path) -> None:
    """All nodes listen on one host, and two advertise another name for it, as nodes in containers do."""
    first, second, third, *clients = addresses(6)
    peers = {"n1": first.replace("127.0.0.1", "localhost"), "n2": second, "n3": third}
    options: dict[str, Any] = {
        "n1": {"listen": clients[0].replace("127.0.0.1", "0.0.0.0"), "advertise": clients[0], "peer_listen": first},
        "n2": {"listen": "127.0.0.1:0", "peer_advertise": second.replace("127.0.0.1", "localhost")},
        "n3": {"listen": clients[2]},
    }
    databases = await opened(
        [
            aegis.open("memory", node_id=name, peers=peers, insecure=True, timeout=60, **more)
            for name, more in options.items()
        ]
    )

    totals = [await each.increment("n") for each in databases]
    told = {name: db.node.status() for name, db in zip(options, databases, strict=True)}

    assert totals == [1, 2, 3]
    assert told["n1"]["client_address"] == clients[0]
    assert told["n1"]["peer_address"] == peers["n1"]
    assert (
        told["n2"]["client_address"] == databases[1].node.client_ports[1].address
    )  # the port that the system has chosen
    assert told["n2"]["peer_address"] == second.replace("127.0.0.1", "localhost")
    await closed(databases)


@pytest.mark.long
async def test_insecure_public_address_logs_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    async with aegis.open(listen="0.0.0.0:0", insecure=True):
        pass

    assert "insecure: listen = '0.0.0.0:0'" in caplog.text
