"""Real nodes that change from TCP to gRPC, and a program that uses gRPC."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest

from aegis_replication._client.client import connect
from aegis_replication._tools.harness.processes import free_ports
from tests.process.copies import ORIGINAL

pytestmark = pytest.mark.linux

HUNG_SECONDS = 60.0


@pytest.mark.long
@pytest.mark.tcp_only
@pytest.mark.usefixtures("small_segments")
async def test_cluster_changes_from_tcp_to_grpc_node_by_node_under_load(cluster_of, loaded) -> None:
    cluster = cluster_of()
    cluster.start()
    await asyncio.to_thread(cluster.wait_leader)
    options, written = cluster.nodes["n1"].options, {}

    for seed, kind in enumerate(("both", "grpc")):
        async with loaded(cluster, seed) as load:
            for name, node in cluster.nodes.items():
                await load.wait_more(50)
                assert await asyncio.to_thread(node.terminate) == 0
                node.options = [*options, "--transport", kind]
                node.start()
                await asyncio.to_thread(cluster.wait_answering, name, timeout=HUNG_SECONDS)
            await load.wait_more(50)
        written |= load.written
        cluster.transport = "grpc"  # the clients change between the two rounds
        async with connect(cluster.url, timeout=HUNG_SECONDS) as db:
            assert [item.value for item in await db.get_many(list(written))] == list(written.values())
            for task, count in enumerate(load.least):
                assert await db.increment(b"count/%d" % task, -count) == 0
        assert load.troubles == []

    assert not [name for name, node in cluster.nodes.items() if "Traceback" in node.log_path.read_text()]


@pytest.mark.tcp_only
@pytest.mark.usefixtures("small_segments")
def test_commands_work_over_grpc_and_report_a_wrong_url_scheme(cluster_of) -> None:
    cluster = cluster_of(count=1, options=("--transport", "grpc"))
    cluster.transport = "grpc"
    cluster.start()
    cluster.wait_leader(timeout=HUNG_SECONDS)

    put, status, wrong = (
        ORIGINAL.run(*words.split(), "--endpoints", at, "--timeout", "50", timeout=HUNG_SECONDS, text=True)
        for words, at in (("kv put a 1", cluster.url), ("status -o json", cluster.url), ("kv get a", cluster.endpoints))
    )

    assert put.returncode == 0, put.stderr
    assert json.loads(status.stdout)["leader"] == "n1", status.stderr
    assert "connect with grpc://" in wrong.stderr
    assert cluster.stop() == {"n1": 0}


@pytest.mark.long
def test_grpc_program_with_threads_and_forks_exits_cleanly() -> None:
    command = [sys.executable, Path(__file__).with_name("grpc_program.py"), f"127.0.0.1:{free_ports(1)[0]}"]

    ended = subprocess.run(command, capture_output=True, text=True, timeout=2 * HUNG_SECONDS)

    assert (ended.returncode, ended.stderr) == (0, "")
    assert ended.stdout.count("doesn't survive a fork") == 2
    assert ended.stdout.endswith("42 False\n")
