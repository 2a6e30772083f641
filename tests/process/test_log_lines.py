"""Tests of a node's log output: each state change appears once, as JSON, and no key or value appears."""

import asyncio
import contextlib
import json
import os
import subprocess
import sys
from collections import Counter

import pytest

from aegis_replication._client.client import connect
from tests.support.waiting import start_all

pytestmark = pytest.mark.usefixtures("small_segments")

HUNG_SECONDS = 60.0


async def test_each_state_change_is_logged_once_without_keys_or_values(cluster_of):
    cluster = cluster_of(changed="calm", options=("--log-format", "json"))
    leader = await asyncio.to_thread(start_all, cluster)
    async with connect(f"aegis://{cluster.endpoints}", timeout=HUNG_SECONDS) as database:
        await database.put("a-key-nobody-may-see\nlevel=error", b"a-value-nobody-may-see")
        assert cluster.nodes[leader].terminate() == 0
        await database.put("another-key-nobody-may-see", b"a-value-nobody-may-see")
    cluster.stop()

    for name, node in cluster.nodes.items():
        text = node.log_path.read_text()
        lines = [json.loads(line) for line in text.splitlines()]
        roles = Counter((line["term"], line["role"], line["leader"]) for line in lines if "role" in line)
        members = [line for line in lines if "voters" in line]
        said = Counter(line["message"] for line in lines if line["logger"] == "aegis.node")

        assert "nobody-may-see" not in text
        assert all({"time", "level", "logger", "message"} <= line.keys() for line in lines)
        assert all(line.get("node") == name for line in lines), text
        assert roles, text
        assert set(roles.values()) == {1}, text
        assert [line["voters"] for line in members] == ["n1,n2,n3"]
        assert sum(count for message, count in said.items() if "is ready" in message) == 1
        assert said["draining: transferring leadership to other nodes"] == 1
        assert said["stopped; everything acknowledged is on disk"] == 1
    assert "drained: it no longer leads any group" in cluster.nodes[leader].log_path.read_text()


def test_single_node_logs_no_leadership_transfer_on_stop(cluster_of):
    cluster = cluster_of(count=1)
    (node,) = cluster.nodes.values()
    cluster.start()
    cluster.wait_leader()

    assert node.terminate() == 0

    text = node.log_path.read_text()
    assert "stopped; everything acknowledged is on disk" in text
    assert "others" not in text
    assert "leadership transfer did not complete" not in text


@pytest.mark.long
def test_node_serves_and_stops_although_its_log_pipe_is_full(cluster_of):
    """The pipe is full from the first line on, as with a log driver that hangs."""
    cluster = cluster_of(count=1)
    (node,) = cluster.nodes.values()
    reading, pipe = os.pipe()
    os.set_blocking(pipe, False)
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(pipe, bytes(512))
    os.set_blocking(pipe, True)

    node.directory.parent.mkdir()
    node.process = subprocess.Popen(node.command(), stderr=pipe)
    put = subprocess.run(
        [sys.executable, "-m", "aegis_replication.cli.main", "kv", "put", "k", "v", "--timeout", str(HUNG_SECONDS)],
        env={**os.environ, "AEGIS_ENDPOINTS": node.client_address},
        check=False,
    )
    node.process.terminate()

    assert put.returncode == 0
    assert node.process.wait(HUNG_SECONDS) == 0
    os.close(reading)
    os.close(pipe)
