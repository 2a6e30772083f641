"""An upgrade of SQLite leaves all replicas equal, with two real versions."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

import aegis_replication as aegis
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.shard.catalog import Sharding
from tests.external.sqlite_upgrade import prices
from tests.external.sqlite_upgrade.prices import Compute, Price
from tests.support.sqlite_clusters import tables_in
from tests.support.waiting import HUNG_SECONDS

NEWER = {"LD_PRELOAD": str(Path(__file__).parents[3] / "build/sqlite/lib/libsqlite3.so")}  # from the Makefile
ROWS = 1000


def version_with(environment):
    program = [sys.executable, "-c", "import sqlite3; print(sqlite3.sqlite_version)"]
    return subprocess.check_output(program, env=os.environ | environment, text=True).strip()


def run_aegis(cluster, *words):
    program = [sys.executable, "-m", "aegis_replication", *words, "--endpoints", cluster.endpoints]
    done = subprocess.run(program, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def write_prices(cluster, first):
    """Write rows, and return what the nodes' SQLite computes for one amount."""

    async def write():
        async with aegis.connect(cluster.url, timeout=HUNG_SECONDS) as db:
            await asyncio.gather(
                *(db.call(Price(str(each), each / 100 + 0.005)) for each in range(first, first + ROWS))
            )
            return await db.query_all(Compute(2.675))

    return asyncio.run(write())


def read_prices(directory, group):
    """Return the rows of one replica in the directory of a stopped node."""
    return tuple(tables_in(directory / f"machines/{group}/engine-state/engine.db")["prices"])


@pytest.mark.parametrize("shards", [None, 4])
def test_node_that_joins_after_an_upgrade_has_the_same_rows(shards, tmp_path, request):
    old, new = version_with({}), version_with(NEWER)
    options = "--state-machine", f"{prices.__name__}:Prices"
    cluster = LocalProcesses(tmp_path, options=options, sharding=shards and Sharding(shard_count=shards))
    request.addfinalizer(cluster.kill_all)
    cluster.start_and_wait()
    computed = write_prices(cluster, 0)
    cluster.wait_caught_up()

    run_aegis(cluster, "snapshot", "take")
    notes = []
    for name, node in cluster.nodes.items():
        node.terminate()
        node.environment |= NEWER
        cluster.start_and_wait()
        cluster.wait_answering(name)
        cluster.wait_caught_up()
        notes.append(new in run_aegis(cluster, "status"))
    if write_prices(cluster, ROWS) == computed:
        pytest.skip(f"SQLite {old} and {new} compute the same values: use a Python with a version before 3.43")
    cluster.add("n4").start()
    cluster.wait_answering("n4")
    # The placements say which files to read: a replica that has moved away is deleted only some time after the move.
    holders = {row.id: row.voters for row in cluster.wait_at_rest().shards} if shards else {1: [*cluster.nodes]}
    cluster.wait_caught_up()
    for node in cluster.nodes.values():
        node.terminate()

    copies = [[read_prices(tmp_path / name, group) for name in names] for group, names in holders.items()]
    assert any("n4" in names for names in holders.values())
    assert sum(len(rows) for each in copies for rows in each) == 2 * ROWS * (3 if shards else 4)
    assert all(len({*each}) == 1 for each in copies)
    assert notes == [True, True, False]
