"""The runbook "Empty a full cluster" of docs/how-to/overload.md, on small volumes and under a memory limit.

The environment variable AEGIS_TEST_FULL_ROUNDS sets how often each cluster is filled.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import count
from random import Random

import pytest

from aegis_replication import sync
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.errors import DeadlineExceeded, DiskFull, OutcomeUnknown, Overloaded, Unavailable
from aegis_replication.shard.catalog import Sharding
from tests.support import variants

pytestmark = [pytest.mark.long, pytest.mark.timeout(0)]

ROUNDS = int(os.environ.get("AEGIS_TEST_FULL_ROUNDS", "2"))
MIB = 1024 * 1024
VOLUME_MIB = MEMORY_MIB = int(os.environ.get("AEGIS_TEST_FULL_MIB", "200"))
VALUE_BYTES, BATCH_KEYS = 16 * 1024, 32
HUNG_SECONDS = 60.0
REFUSED_SECONDS = 3.0  # for which a write is tried. A cluster that is still making room then is filled further later.


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as opened:
        yield opened


def mount_volumes(cluster: LocalProcesses, stack: ExitStack) -> None:
    """Give each node a small file system, or skip the test."""
    for node in cluster.nodes.values():
        volume, node.directory = node.directory, node.directory / "data"
        volume.mkdir(parents=True)
        command = ["mount", "-t", "tmpfs", "-o", f"size={VOLUME_MIB}m", "tmpfs", volume]
        if sys.platform != "linux" or subprocess.run(command, capture_output=True, check=False).returncode:
            pytest.skip("mounting a file system isn't allowed here")
        stack.callback(subprocess.run, ["umount", volume], check=True)


def aegis(cluster: LocalProcesses, *words: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "aegis_replication.cli.main", *map(str, words)]
    environment = os.environ | {"AEGIS_ENDPOINTS": cluster.endpoints}
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=HUNG_SECONDS, check=False)


def items_of(batch: int) -> dict[str, bytes]:
    """Return the keys of one batch, which share a shard, and their incompressible values."""
    random = Random(batch)
    return {f"k/{{{batch}}}/{number}": random.randbytes(VALUE_BYTES) for number in range(BATCH_KEYS)}


def write(database: sync.Client, batch: int, timeout: float) -> None:
    writes = database.batch()
    for key, value in items_of(batch).items():
        writes.put(key, value)
    writes.commit(timeout=timeout)


def fill(database: sync.Client, numbers: Iterator[int], stored: list[int]) -> str:
    """Write batches until one is refused for lack of room, add the others to `stored`, and return the refusal."""
    batch = next(numbers)
    while True:
        try:
            write(database, batch, REFUSED_SECONDS)
        except DiskFull as error:
            return str(error)
        except DeadlineExceeded, OutcomeUnknown, Overloaded, Unavailable:  # a busy machine
            continue
        stored.append(batch)
        batch = next(numbers)


@pytest.mark.parametrize(
    ("limit", "store", "shards"),
    [
        ("disk", "memory", 0),
        ("disk", "disk", 4),
        ("memory", "memory", 0),
        *variants.long(("disk", "disk", 0), ("disk", "memory", 4), ("memory", "memory", 4)),
    ],
)
def test_full_cluster_is_restarted_backed_up_and_half_emptied_and_then_takes_writes(
    tmp_path, stack, limit, store, shards
):
    cluster = LocalProcesses(
        tmp_path,
        store=store,
        sharding=Sharding(shard_count=shards) if shards else None,
        environment={"AEGIS_LIMITS__MEMORY_BYTES": str(MEMORY_MIB * MIB)} if limit == "memory" else {},
    )
    if limit == "disk":
        mount_volumes(cluster, stack)
    stack.enter_context(cluster).start_and_wait()
    database = stack.enter_context(sync.connect(cluster.endpoints, timeout=HUNG_SECONDS))
    numbers, stored = count(), []
    for round_ in range(ROUNDS):
        refusal = fill(database, numbers, stored)
        resident_mib = max(node.resident_bytes() for node in cluster.nodes.values()) // MIB
        print(f"full at {len(stored) * BATCH_KEYS * VALUE_BYTES // MIB} MiB of values, {resident_mib} MiB resident")
        assert f"the {limit} is full" in refusal
        assert "reads and deletes are still served" in refusal
        assert not any(report.disk.full for report in cluster.reports(timeout=HUNG_SECONDS).values())

        if limit == "disk" or round_ % 2:  # a restart would hide memory that deletes don't give back
            cluster.kill_all()
            cluster.start_and_wait()
        backup = aegis(cluster, "backup", tmp_path / "backup", "--force")
        assert backup.returncode == 0, backup.stderr
        half = len(stored) // 2
        deletion = aegis(cluster, "kv", "del", "--prefix", f"k/{{{stored[0]}}}/")
        assert deletion.returncode == 0, deletion.stderr
        for batch in stored[1:half]:
            assert database.delete_range(prefix=f"k/{{{batch}}}/") == BATCH_KEYS
        stored[:] = [*stored[half:], next(numbers)]
        write(database, stored[-1], HUNG_SECONDS)

        for batch in stored:
            items = items_of(batch)
            assert [item and item.value for item in database.get_many(items)] == [*items.values()]
        assert all(node.is_running for node in cluster.nodes.values())
