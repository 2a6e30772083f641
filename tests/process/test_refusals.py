"""A node refuses unsafe starts with a one-line error, and survives garbage on its ports."""

import signal
import socket
import subprocess
import sys
from itertools import takewhile
from random import Random

import pytest

from aegis_replication._tools.harness.processes import Connection, LocalProcesses, ask_status
from aegis_replication.errors import Refused
from aegis_replication.log import SnapshotMeta
from aegis_replication.storage.files import RealFiles
from aegis_replication.storage.snapshots import FileSnapshots
from tests.process.copies import ORIGINAL
from tests.support import variants
from tests.support.free_ports import NOBODY
from tests.support.waiting import start_all

pytestmark = pytest.mark.usefixtures("small_segments")

HUNG_SECONDS = 60.0
PORTS = ("--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0")
ALONE = ("--peers", f"n1={NOBODY}")  # its own address, to which nobody connects


def aegis(*words: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return ORIGINAL.run(*words, text=True, timeout=HUNG_SECONDS, **environment)


def start_node(*words: str) -> subprocess.CompletedProcess[str]:
    """Run a node that is expected to exit, on ports that the system chooses."""
    return aegis("node", "start", *PORTS, *words)


@pytest.fixture
def single(cluster_of):
    """A single-node cluster."""
    cluster = cluster_of(count=1)
    cluster.start_and_wait()
    return cluster.nodes["n1"]


def test_second_process_on_a_data_directory_is_refused(single):
    ran = start_node("--name", "n1", "--data", str(single.directory))

    assert ran.returncode == 1
    assert f"process {single.pid}" in ran.stderr
    assert ran.stderr.count("\n") == 1
    assert ask_status(single.client_address, timeout=HUNG_SECONDS)["node"] == "n1"


@pytest.mark.long
@pytest.mark.parametrize(
    ("words", "names"),
    [
        (["--name", "n1", "--cluster", "other"], ("cluster other", "cluster tests")),
        (["--name", "n2"], ("n2", "n1")),
    ],
)
def test_directory_of_another_cluster_or_node_is_refused(single, words, names):
    single.terminate()

    ran = start_node("--data", str(single.directory), *words)

    assert ran.returncode == 1
    assert all(name in ran.stderr for name in names)
    assert ran.stderr.count("\n") == 1


@pytest.mark.long
@pytest.mark.usefixtures("all_nodes_copied")
def test_snapshot_of_another_cluster_is_refused(tmp_path):
    with LocalProcesses(tmp_path, count=1) as cluster:
        cluster.start()
        cluster.wait_leader()
        node = cluster.nodes["n1"]
        node.terminate()
        snapshots = FileSnapshots(RealFiles(), str(node.directory / "snapshots"), cluster="elsewhere")
        writer = snapshots.create(1, SnapshotMeta(1, 99, 0, b"", 0))
        writer.write(b"state")
        writer.finish()

        ran = start_node("--name", "n1", "--data", str(node.directory))
        (node.directory / "snapshots" / "1-1-99.snap").unlink()
        cluster.start()

        assert ran.returncode == 1
        assert "belongs to cluster 'elsewhere', but this directory to cluster 'aegis': it was not used" in ran.stderr
        assert ran.stderr.count("\n") == 1
        assert cluster.wait_leader() == "n1", "without the strange file it goes on"


def test_client_of_another_cluster_is_refused(single):
    with pytest.raises(Refused, match="other"):
        Connection(single.client_address, cluster="other")


def test_port_in_use_gives_a_one_line_error(single, tmp_path):
    words = ("--name", "n1", "--data", str(tmp_path / "new"), *ALONE)

    ran = aegis("node", "start", *words, "--listen", single.client_address, "--peer-listen", "127.0.0.1:0")

    assert ran.returncode == 2
    assert single.client_address in ran.stderr
    assert ran.stderr.count("\n") == 1


@pytest.mark.long
def test_node_refuses_to_start_with_assertions_disabled(tmp_path):
    start = [sys.executable, "-O", "-m", "aegis_replication.cli.main", "node", "start", *PORTS]

    ran = subprocess.run(
        [*start, "--name", "n1", "--data", str(tmp_path / "n1")],
        capture_output=True,
        text=True,
        timeout=HUNG_SECONDS,
        check=False,
    )

    assert ran.returncode == 2
    assert "-O" in ran.stderr
    assert not (tmp_path / "n1").exists()


def test_data_path_that_is_a_file_is_rejected(tmp_path):
    (tmp_path / "file").write_text("not a directory")

    ran = start_node("--name", "n1", "--data", str(tmp_path / "file"))

    assert ran.returncode == 1
    assert str(tmp_path / "file") in ran.stderr
    assert ran.stderr.count("\n") == 1


@pytest.mark.long
def test_node_with_data_in_memory_warns_and_does_not_claim_durability(tmp_path):
    command = [sys.executable, "-m", "aegis_replication.cli.main", "node", "start", *PORTS, *ALONE, "--data", "memory"]
    with subprocess.Popen([*command, "--name", "n1"], cwd=tmp_path, stderr=subprocess.PIPE, text=True) as node:
        lines = [*takewhile(lambda line: "leader" not in line, node.stderr)]
        node.terminate()
        text = "".join(lines) + node.communicate(timeout=HUNG_SECONDS)[1]

    assert "'memory' keeps nothing on disk" in text
    assert "its data is discarded" in text


def test_sigterm_stops_a_node_with_exit_code_0_and_a_final_log_line(single):
    assert single.terminate() == 0
    assert "stopped; everything acknowledged is on disk" in single.log_tail()


def test_ctrl_c_stops_a_node_with_exit_code_0(single):
    assert single.process is not None
    single.process.send_signal(signal.SIGINT)

    assert single.process.wait(HUNG_SECONDS) == 0


def test_damaged_log_is_reported_and_left_unchanged(single):
    marker = "a value that is easy to find"
    assert aegis("kv", "put", "key", marker, AEGIS_ENDPOINTS=single.client_address).returncode == 0
    single.terminate()
    segment = next(path for path in (single.directory / "log").iterdir() if marker.encode() in path.read_bytes())
    data = bytearray(segment.read_bytes())
    at = data.index(marker.encode())
    data[at - 120 : at] = bytes(120)  # with the entry's head, so that nobody can say which one it was
    segment.write_bytes(data)
    damaged = segment.read_bytes()

    ran = start_node("--name", "n1", "--data", str(single.directory))

    assert ran.returncode == 1
    assert f"{segment}: damaged at byte" in ran.stderr
    assert ran.stderr.count("\n") == 1
    assert segment.read_bytes() == damaged


@pytest.mark.long
def test_node_survives_garbage_on_its_ports(single):
    for address in (single.client_address, single.peer_address):
        host, _, port = address.rpartition(":")
        for nonsense in (b"GET / HTTP/1.1\r\n\r\n", b"\xff" * 64, b"\0" * 64, Random(1).randbytes(64)):
            with socket.create_connection((host, int(port)), timeout=HUNG_SECONDS) as stranger:
                stranger.sendall(nonsense)
                stranger.settimeout(HUNG_SECONDS)
                try:
                    while stranger.recv(4096):
                        pass
                except ConnectionResetError:
                    pass

    assert ask_status(single.client_address, timeout=HUNG_SECONDS)["groups"]["1"]["role"] == "leader"


def test_full_disk_at_startup_gives_a_one_line_error(tmp_path):
    """The system's limit on the size of files stands in for a full disk."""
    start = f"exec {sys.executable} -m aegis_replication.cli.main node start --name n1 --data {tmp_path}/n1"

    ran = subprocess.run(
        ["bash", "-c", f"ulimit -f 1024; {start} {' '.join(PORTS + ALONE)}"],
        capture_output=True,
        text=True,
        timeout=HUNG_SECONDS,
        check=False,
    )

    assert ran.returncode == 1
    assert f"{tmp_path}/n1" in ran.stderr
    assert ran.stderr.count("\n") == 1


@variants.quick("failing-disk,aside")
@pytest.mark.parametrize("changed", ["failing-disk", "failing-disk,aside"])
def test_disk_failure_stops_only_that_node_with_a_clear_error(cluster_of, changed):
    cluster = cluster_of(changed=changed)
    leader = cluster.nodes[start_all(cluster)]
    endpoints = {"AEGIS_ENDPOINTS": cluster.endpoints, "AEGIS_TIMEOUT": str(HUNG_SECONDS)}
    assert aegis("kv", "put", "before", "1", **endpoints).returncode == 0

    leader.directory.with_name(f"fail-{leader.node}").touch()
    during = aegis("kv", "put", "during", "2", **endpoints)
    assert leader.process is not None
    code = leader.process.wait(HUNG_SECONDS)

    assert code == 1
    assert f"aegis: {leader.node} stopped after a failure (DiskFailed)" in leader.log_tail()
    assert "Traceback" not in leader.log_path.read_text()
    assert during.returncode == 0, during.stderr
    assert aegis("kv", "get", "before", **endpoints).stdout == "1\n"
    assert aegis("kv", "get", "during", **endpoints).stdout == "2\n"
