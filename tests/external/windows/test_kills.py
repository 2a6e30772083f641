"""A directory keeps every acknowledged write when TerminateProcess ends its process."""

import asyncio
import subprocess
import sys

import pytest

from aegis_replication import sync
from aegis_replication.errors import DirectoryInUse
from tests.support import killed_writer

pytestmark = [pytest.mark.process, pytest.mark.usefixtures("small_segments")]


def write_until_killed(directory, nodes, count, moment):
    """Run the writer, which checks the `count` earlier writes, and return the new count."""
    command = [sys.executable, killed_writer.__file__, directory, str(nodes), str(count), *moment.split()]
    run = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120)
    assert "killing" in run.stdout, run.stderr
    return killed_writer.acknowledged_count(run.stdout)


async def check_each_node(directory, nodes, count):
    async with killed_writer.open_cluster(directory, nodes) as cluster:
        await killed_writer.check(cluster.client(), count)
        replicas = [node.replica() for node in cluster.nodes.values()]
        async with asyncio.timeout(60):
            while len({replica.applied for replica in replicas}) > 1:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        assert len({replica.machine.digest() for replica in replicas}) == 1


@pytest.mark.parametrize(
    ("nodes", "moments"),
    [
        pytest.param(1, ["before .tmp .snap", "after .wal .free", "before .free .wal"], id="snapshots and recycling"),
        pytest.param(3, ["before .part .snap", "after .part .snap"], id="receiving a snapshot"),
    ],
)
def test_kills_lose_no_acknowledged_write(tmp_path, nodes, moments):
    directory, count = tmp_path / "données du 店", 0

    for moment in moments:
        count = write_until_killed(directory, nodes, count, moment)

    asyncio.run(check_each_node(directory, nodes, count))


def test_directory_is_refused_until_its_process_is_killed(tmp_path):
    program = (
        "import os, sys; from aegis_replication import sync; db = sync.open(sys.argv[1]); db.put('a', 'b'); "
        "print(os.getpid(), flush=True); sys.stdin.read()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", program, tmp_path], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        process = int(holder.stdout.readline())
        with pytest.raises(DirectoryInUse, match=f"in use by process {process}:"), sync.open(tmp_path):
            pass
        holder.kill()

    with sync.open(tmp_path) as db:
        assert db.get("a").value == b"b"
