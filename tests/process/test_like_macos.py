"""Nodes and commands work without the calls that only Linux has, on the branches for macOS (see like_macos/)."""

import json
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from aegis_replication import sync
from tests.support.disk_extra import needs_rocksdict
from tests.support.waiting import HUNG_SECONDS, start_all

pytestmark = [pytest.mark.linux, pytest.mark.usefixtures("small_segments")]

AEGIS = (sys.executable, "-m", "aegis_replication.cli.main")
# Prints the socket option that holds the idle time before the first keepalive probe.
KEEPALIVE = """
import asyncio, socket
from aegis_replication.transport.sockets import tune_socket

async def main():
    with socket.create_server(("127.0.0.1", 0)) as server:
        _, writer = await asyncio.open_connection(*server.getsockname())
        tune_socket(writer.transport, dead_seconds=14)
        print(writer.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPALIVE))

asyncio.run(main())
"""


@pytest.fixture(autouse=True)
def full_flushes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Make new processes see macOS. Return the file that lists the programs that called F_FULLFSYNC."""
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).with_name("like_macos")))
    monkeypatch.setenv("FULL_FLUSHES", str(tmp_path / "full-flushes"))
    monkeypatch.setenv("AEGIS_TRANSPORT__KIND", "tcp")
    return tmp_path / "full-flushes"


def output_of(*command: str | Path) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=HUNG_SECONDS).stdout


@pytest.mark.parametrize(
    ("store", "count"),
    [
        ("memory", 1),
        pytest.param("memory", 3, marks=pytest.mark.long),
        pytest.param("disk", 3, marks=[pytest.mark.long, needs_rocksdict]),
    ],
)
def test_nodes_flush_fully_and_keep_writes_through_a_kill(cluster_of, full_flushes, monkeypatch, store, count):
    monkeypatch.setenv("AEGIS_STORAGE__STORE", store)
    monkeypatch.setenv("AEGIS_RAFT__SNAPSHOT_LOG_BYTES", "65536")
    cluster = cluster_of(changed="aside", count=count, prefix=("env",))  # with a prefix, nodes aren't forked
    items = {b"%02d" % number: bytes([number]) * 5000 for number in range(40)}
    start_all(cluster)
    with sync.connect(cluster.url, timeout=HUNG_SECONDS) as db:
        for key, value in items.items():
            db.put(key, value)

        cluster.kill_all()
        cluster.start()

        assert {item.key: item.value for item in db.scan()} == items
    assert set(full_flushes.read_text().split()) == {"launch_node.py", "flush_helper.py"}


@pytest.mark.long
def test_lock_command_passes_a_signal_to_descendants_and_releases_the_lock(cluster_of, monkeypatch):
    cluster = cluster_of(count=1, prefix=("env",))
    start_all(cluster)
    monkeypatch.setenv("AEGIS_ENDPOINTS", cluster.url)
    monkeypatch.setenv("AEGIS_TIMEOUT", "60")
    script = "(echo started; exec sleep 600) & wait"
    command = [*AEGIS, "lock", "job", "--ttl", "600", "--", "sh", "-c", script]
    with (
        sync.connect(cluster.url, timeout=HUNG_SECONDS) as db,
        subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, process_group=0) as job,
    ):
        try:
            assert job.stdout.readline() == b"started\n"
            with pytest.raises(sync.NotAcquired), db.lock("job", timeout=0):
                pass
        finally:
            job.terminate()

        job.communicate(timeout=HUNG_SECONDS)  # the pipe stays open as long as `sleep` runs
        assert job.returncode == -signal.SIGTERM
        with db.lock("job", timeout=HUNG_SECONDS) as held:
            assert held.is_valid


def test_node_raises_the_default_limit_of_open_files(cluster_of):
    cluster = cluster_of(count=1, prefix=("sh", "-c", 'ulimit -Sn 256 && exec "$@"', "sh"))
    start_all(cluster)

    with ExitStack() as stack:
        for _ in range(70):  # 256 files allow 64 connections
            assert stack.enter_context(sync.connect(cluster.url, timeout=HUNG_SECONDS)).get("key") is None


def test_idle_connections_are_probed():
    assert output_of(sys.executable, "-c", KEEPALIVE) == "7\n"


@pytest.mark.long
def test_benchmark_measures_local_nodes():
    flags = ["--local", "1", "--clients", "4", "--seconds", "1", "--allow-memory", "--output", "json"]

    result = json.loads(output_of(*AEGIS, "bench", "kv", *flags))

    assert result["operations"] > 0
    assert result["resident_bytes"] > 0
